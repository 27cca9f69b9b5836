//! The default hostname of a task. Programs such as RabbitMQ store their data under it. Pure.

use crate::v1::{SlotClaim, Task};

/// Number of characters of a task's ID that make up a default hostname.
const LENGTH: usize = 12;

/// Whether `text` can be a default hostname.
#[must_use]
pub fn is_default(text: &str) -> bool {
    (1..=LENGTH).contains(&text.len()) && text.bytes().all(|it| it.is_ascii_alphanumeric())
}

impl Task {
    /// Returns the hostname that the task has unless its spec sets one.
    #[must_use]
    pub fn default_hostname(&self) -> &str {
        match self.kept_hostname.as_str() {
            "" => self.id.get(..LENGTH).unwrap_or(&self.id),
            kept => kept,
        }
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
