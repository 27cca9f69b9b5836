//! The messages of `docker events`.

use std::collections::BTreeMap;

use serde::Serialize;
use swarm_proto::v1::{Happening, ObjectKind};

use crate::time::unix_nanos;

/// An event about a swarm object or a node-local one.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct Event {
    #[serde(flatten)]
    pub legacy: Option<LegacyFields>,
    /// The object type, such as "service" or "container".
    #[serde(rename = "Type")]
    pub kind: &'static str,
    /// The action, such as "create", "update" or "remove".
    pub action: String,
    pub actor: Actor,
    /// "swarm", or "local" for node-local objects.
    #[serde(rename = "scope")]
    pub scope: &'static str,
    /// Seconds since the Unix epoch.
    #[serde(rename = "time")]
    pub time: i64,
    /// Nanoseconds since the Unix epoch.
    #[serde(rename = "timeNano")]
    pub time_nano: i64,
}

/// The object that an event is about.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct Actor {
    #[serde(rename = "ID")]
    pub id: String,
    /// The object's name and changed values.
    pub attributes: BTreeMap<String, String>,
}

/// The fields of container and image events that older clients read.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct LegacyFields {
    pub status: String,
    pub id: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub from: Option<String>,
}

impl Event {
    /// Creates an event about a swarm object.
    #[must_use]
    pub fn swarm(kind: &'static str, action: String, actor: Actor, time_nano: i64) -> Self {
        Self {
            legacy: None,
            kind,
            action,
            actor,
            scope: "swarm",
            time: time_nano.div_euclid(1_000_000_000),
            time_nano,
        }
    }

    /// Creates an event about a node-local object.
    #[must_use]
    pub fn local(kind: &'static str, action: String, actor: Actor, time_nano: i64) -> Self {
        Self {
            legacy: matches!(kind, "container" | "image").then(|| LegacyFields {
                status: action.clone(),
                id: actor.id.clone(),
                from: actor.attributes.get("image").cloned(),
            }),
            scope: "local",
            ..Self::swarm(kind, action, actor, time_nano)
        }
    }
}

/// Converts an entry of the manager's journal.
impl From<Happening> for Event {
    fn from(entry: Happening) -> Self {
        let kind = match entry.kind() {
            ObjectKind::Node => "node",
            ObjectKind::Service => "service",
            ObjectKind::Network => "network",
            ObjectKind::Secret => "secret",
            ObjectKind::Config => "config",
            _ => "task",
        };
        let mut attributes = BTreeMap::from([("name".to_owned(), entry.name)]);
        for (key, value) in [("detail", entry.detail), ("node", entry.node)] {
            if !value.is_empty() {
                attributes.insert(key.to_owned(), value);
            }
        }
        let mut action = entry.action;
        if kind == "node" && !["create", "update", "remove"].contains(&action.as_str()) {
            attributes.insert("state.new".to_owned(), action);
            action = "update".to_owned();
        }
        let actor = Actor {
            id: entry.id,
            attributes,
        };
        Self::swarm(kind, action, actor, entry.at.as_ref().map_or(0, unix_nanos))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_state_from_the_journal_is_an_update() {
        let down = Event::from(Happening {
            kind: ObjectKind::Node.into(),
            name: "h1".to_owned(),
            action: "down".to_owned(),
            ..Happening::default()
        });
        assert_eq!((down.kind, down.action.as_str()), ("node", "update"));
        assert_eq!(down.actor.attributes["state.new"], "down");
    }

    #[test]
    fn a_container_event_starts_with_the_legacy_fields() {
        let actor = Actor {
            id: "c1".to_owned(),
            attributes: BTreeMap::from([("image".to_owned(), "nginx".to_owned())]),
        };
        let event = Event::local("container", "start".to_owned(), actor, 1_500_000_000);
        assert_eq!(
            serde_json::to_string(&event).unwrap(),
            concat!(
                r#"{"status":"start","id":"c1","from":"nginx","Type":"container","Action":"start","#,
                r#""Actor":{"ID":"c1","Attributes":{"image":"nginx"}},"#,
                r#""scope":"local","time":1,"timeNano":1500000000}"#
            )
        );
    }
}
