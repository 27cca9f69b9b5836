//! User roles and access scopes. A scope (`--limit`) restricts a user to objects with given labels.

use std::collections::BTreeMap;
use std::fmt;

use crate::v1::{Network, PersonRole, Rights};

impl PersonRole {
    /// The lowercase name, such as "deploy".
    #[must_use]
    pub fn word(self) -> &'static str {
        match self {
            Self::Admin => "admin",
            Self::Deploy => "deploy",
            Self::Read => "read",
        }
    }
}

impl Rights {
    /// Whether these rights include all permissions of `role`. An unknown role includes none.
    #[must_use]
    pub fn include(&self, role: PersonRole) -> bool {
        (0..=role as i32).contains(&self.role)
    }

    /// Whether these rights are limited to objects with certain labels.
    #[must_use]
    pub fn are_limited(&self) -> bool {
        !self.labels.is_empty()
    }

    /// Whether an object with these labels is within the user's access scope.
    #[must_use]
    pub fn cover(&self, labels: &BTreeMap<String, String>) -> bool {
        covers(&self.labels, labels)
    }

    /// Whether the network is within the user's access scope. All users see the ingress network.
    #[must_use]
    pub fn see_network(&self, network: &Network) -> bool {
        !self.are_limited()
            || network.is(|spec| {
                spec.ingress
                    || spec
                        .annotations
                        .iter()
                        .any(|named| self.cover(&named.labels))
            })
    }
}

/// Whether `labels` contains every key and value in `limits`.
pub(crate) fn covers(limits: &BTreeMap<String, String>, labels: &BTreeMap<String, String>) -> bool {
    limits
        .iter()
        .all(|(key, value)| labels.get(key) == Some(value))
}

/// Formats the rights as in "deploy, limited to team=shop".
impl fmt::Display for Rights {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.role().word())?;
        for (at, (key, value)) in self.labels.iter().enumerate() {
            let before = if at == 0 { ", limited to" } else { " and" };
            write!(f, "{before} {key}={value}")?;
        }
        Ok(())
    }
}
