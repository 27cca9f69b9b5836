//! The default hostname of a task. Programs such as RabbitMQ store their data under it. Pure.

use std::borrow::Cow;

use crate::id::docker_id;
use crate::v1::{SlotClaim, Task};

/// Number of characters of an ID that make up a default hostname.
const LENGTH: usize = 12;

/// Whether `text` can be a default hostname.
#[must_use]
pub fn is_default(text: &str) -> bool {
    (1..=LENGTH).contains(&text.len()) && text.bytes().all(|it| it.is_ascii_alphanumeric())
}

impl Task {
    /// Returns the hostname that the task has unless its spec sets one.
    #[must_use]
    pub fn default_hostname(&self) -> Cow<'_, str> {
        match self.kept_hostname.as_str() {
            "" if self.named_like_container => docker_id(&self.id)[..LENGTH].to_owned().into(),
            "" => self.id.get(..LENGTH).unwrap_or(&self.id).into(),
            kept => kept.into(),
        }
    }

    /// Returns the default hostname, unless it is the ID of the task's container. A slot must not keep
    /// that one: it would refer to two containers.
    #[must_use]
    pub fn keepable_hostname(&self) -> Option<Cow<'_, str>> {
        let is_id = self.kept_hostname.is_empty() && self.named_like_container;
        (!is_id).then(|| self.default_hostname())
    }

    /// Returns a hostname for the task's slot to keep, which no other task or container has.
    #[must_use]
    pub fn new_hostname(&self) -> String {
        docker_id(&format!("slot of {}", self.id))[..LENGTH].to_owned()
    }
}

impl SlotClaim {
    /// Returns the claim of a copy that gets a new identity. It has no slots, but the same data.
    #[must_use]
    pub fn only_hostnames(self) -> Option<Self> {
        (!self.slot_hostnames.is_empty()).then(|| Self {
            slot_hostnames: self.slot_hostnames,
            ..Self::default()
        })
    }
}
