//! The generic resources that the scheduler has reserved for a task.

use crate::v1::Task;

/// A key in `Task.generic_resources` that is not a resource. With it, the scheduler allows the node
/// to add the CDI devices of the task's named resources; a node does not know the cluster's
/// settings. No node can declare a kind with this name.
pub const DEVICES_ALLOWED: &str = "(devices)";

/// Returns the names in a reservation such as "a,b". A count, such as "2", has none.
pub fn names(reserved: &str) -> impl Iterator<Item = &str> {
    reserved
        .split(',')
        .filter(|name| !name.is_empty() && name.parse::<u64>().is_err())
}

impl Task {
    /// Returns each kind of reserved resource with its comma-separated names or its count.
    pub fn reserved_resources(&self) -> impl Iterator<Item = (&String, &String)> {
        self.generic_resources
            .iter()
            .filter(|(kind, _)| *kind != DEVICES_ALLOWED)
    }

    /// Returns the kind and name of each reserved resource whose CDI device the task may use.
    #[must_use]
    pub fn reserved_devices(&self) -> Vec<(String, String)> {
        if !self.generic_resources.contains_key(DEVICES_ALLOWED) {
            return Vec::new();
        }
        self.reserved_resources()
            .flat_map(|(kind, what)| names(what).map(|name| (kind.clone(), name.to_owned())))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_named_resources_are_devices_and_only_if_allowed() {
        let pair = |kind: &str, what: &str| (kind.to_owned(), what.to_owned());
        let mut task = Task {
            generic_resources: [pair("gpu", "a,b"), pair("ssd", "1")].into(),
            ..Task::default()
        };
        assert_eq!(task.reserved_devices(), []);
        task.generic_resources.extend([pair(DEVICES_ALLOWED, "")]);
        assert_eq!(
            task.reserved_devices(),
            [pair("gpu", "a"), pair("gpu", "b")]
        );
        assert_eq!(task.reserved_resources().count(), 2);
    }
}
