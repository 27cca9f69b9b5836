//! Display names of tasks, the rule for each kind of name, and the paths of secrets and configs.
//!
//! Tasks store no name: the CLI, agents and logs all derive the same one.

use crate::v1::{FileReference, ObjectKind, Task};

/// Whether the task only represents a standalone container's network attachment, and runs nothing.
#[must_use]
pub fn is_attachment(task: &Task) -> bool {
    task.service_id.is_empty() && task.container().is_none()
}

/// `web.1` for a slot of a replicated service, `web.<node id>` for a global one, and `web.run` or
/// `web.pre_start-1` for a one-off task.
#[must_use]
pub fn task_short_name(task: &Task) -> String {
    let service = task
        .service_annotations
        .as_ref()
        .map_or(task.service_id.as_str(), |annotations| {
            annotations.name.as_str()
        });
    format!("{service}.{}", task_position(task))
}

/// The part of [`task_short_name`] after the service's name.
#[must_use]
pub fn task_position(task: &Task) -> String {
    match task.hook() {
        Some(hook) => format!("pre_start-{}", hook.number()),
        None if task.is_one_off() => "run".to_owned(),
        None if task.slot == 0 => task.node_id.clone(),
        None => task.slot.to_string(),
    }
}

/// Whether a [`task_short_name`] is that of a one-off task.
#[must_use]
pub fn is_one_off_name(name: &str) -> bool {
    name.rsplit_once('.')
        .is_some_and(|(_, last)| last == "run" || last.starts_with("pre_start-"))
}

/// The short name and the task's ID: `web.1.<task id>`. Never the same for two tasks.
#[must_use]
pub fn task_name(task: &Task) -> String {
    format!("{}.{}", task_short_name(task), task.id)
}

/// Returns the path of a secret or config inside its container.
#[must_use]
pub fn file_path(kind: ObjectKind, file: &FileReference) -> String {
    let target = match file.target.as_str() {
        "" => &file.name,
        target => target,
    };
    match (target.starts_with('/'), kind) {
        (true, _) => target.to_owned(),
        (false, ObjectKind::Secret) => format!("/run/secrets/{target}"),
        (false, _) => format!("/{target}"),
    }
}

/// Whether `name` begins with a letter or digit, and otherwise has only those and `others`.
fn consists_of(name: &str, others: &str) -> bool {
    name.starts_with(|it: char| it.is_ascii_alphanumeric())
        && name
            .chars()
            .all(|it| it.is_ascii_alphanumeric() || others.contains(it))
}

/// Like [`is_service_name`], for a name of any length.
pub(crate) fn is_dns_label(name: &str) -> bool {
    consists_of(name, "-_") && !name.ends_with(['-', '_'])
}

/// Whether `name` is valid for a service or a network.
#[must_use]
pub fn is_service_name(name: &str) -> bool {
    is_dns_label(name) && name.len() <= 63
}

/// Whether `name` is valid for a stack.
#[must_use]
pub fn is_stack_name(name: &str) -> bool {
    consists_of(name, "-_") && name.len() <= 128
}

/// Whether `name` is valid for a secret or a config.
#[must_use]
pub fn is_file_name(name: &str) -> bool {
    consists_of(name, "-_.") && !name.ends_with(['-', '_', '.']) && name.len() <= 64
}

/// Whether `name` is valid for a container or a volume.
#[must_use]
pub fn is_container_name(name: &str) -> bool {
    consists_of(name, "-_.") && (2..=255).contains(&name.len())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::v1::Annotations;

    fn task(slot: u64) -> Task {
        Task {
            id: "t1".to_owned(),
            service_id: "s1".to_owned(),
            service_annotations: Some(
                Annotations {
                    name: "web".to_owned(),
                    ..Default::default()
                }
                .into(),
            ),
            slot,
            node_id: "n1".to_owned(),
            ..Default::default()
        }
    }

    #[test]
    fn replicated_tasks_are_named_by_slot_and_global_ones_by_node() {
        assert_eq!(task_short_name(&task(1)), "web.1");
        assert_eq!(task_name(&task(1)), "web.1.t1");
        assert_eq!(task_short_name(&task(0)), "web.n1");
        assert_eq!(task_name(&task(0)), "web.n1.t1");
    }

    #[test]
    fn a_task_without_annotations_is_named_by_its_service_s_id() {
        let task = Task {
            service_annotations: None,
            ..task(2)
        };
        assert_eq!(task_short_name(&task), "s1.2");
    }
}
