//! The object that a [`Reason`] refers to. Released messages carry it as the text "kind id", which
//! only this module reads and writes.

use std::fmt;

use crate::v1::Reason;

/// What keeps an object from its desired state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Blocker<'a> {
    /// A task, by its ID.
    Task(&'a str),
    /// A service, by its ID.
    Service(&'a str),
    /// A network, by its ID.
    Network(&'a str),
    /// A volume, by its ID or, if a node reports it, by its name.
    Volume(&'a str),
    /// A bind mount, by its target.
    Bind(&'a str),
}

impl fmt::Display for Blocker<'_> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Task(id) => write!(formatter, "task {id}"),
            Self::Service(id) => write!(formatter, "service {id}"),
            Self::Network(id) => write!(formatter, "network {id}"),
            Self::Volume(id) => write!(formatter, "volume {id}"),
            Self::Bind(target) => write!(formatter, "bind {target}"),
        }
    }
}

impl Reason {
    /// Returns the object that the reason refers to, if it has one of a known kind.
    #[must_use]
    pub fn blocker(&self) -> Option<Blocker<'_>> {
        let (kind, id) = self.object.split_once(' ')?;
        match kind {
            "task" => Some(Blocker::Task(id)),
            "service" => Some(Blocker::Service(id)),
            "network" => Some(Blocker::Network(id)),
            "volume" => Some(Blocker::Volume(id)),
            "bind" => Some(Blocker::Bind(id)),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn about(object: &str) -> Reason {
        Reason {
            object: object.to_owned(),
            ..Reason::default()
        }
    }

    #[test]
    fn each_kind_keeps_its_released_text() {
        for (blocker, text) in [
            (Blocker::Task("t1"), "task t1"),
            (Blocker::Service("s1"), "service s1"),
            (Blocker::Network("n1"), "network n1"),
            (Blocker::Volume("data"), "volume data"),
            (Blocker::Bind("/my files"), "bind /my files"),
        ] {
            assert_eq!(blocker.to_string(), text);
            assert_eq!(about(text).blocker(), Some(blocker));
        }
        assert_eq!(about("").blocker(), None);
        assert_eq!(about("node n1").blocker(), None);
    }
}
