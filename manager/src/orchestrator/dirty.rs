//! Determines which tasks are out of date (dirty) with respect to their service's spec, and in
//! which order to replace them.

use std::cell::RefCell;
use std::collections::HashMap;
use std::time::Duration;

use swarm_proto::Shared;
use swarm_proto::data::Backing;
use swarm_proto::defaults::UPDATE_MONITOR;
use swarm_proto::replace::{same_container, same_host_ports};
use swarm_proto::task_model::Kind;
use swarm_proto::template::Input;
use swarm_proto::time::span;
use swarm_proto::v1::{Mount, MountConsistency, MountType, Service, Task, TaskSpec, UpdateOrder};

use super::view::has_slot_addresses;

/// Returns how long a new task is watched for failure.
pub(crate) fn monitor(service: &Service) -> Duration {
    span(service.rollout_config().monitor.as_ref(), UPDATE_MONITOR)
}

/// Returns the order in which `task` is replaced when it moves to another node: the update order if
/// the user has given one, and otherwise that of a failover.
pub(crate) fn move_order(service: &Service, task: &Task) -> UpdateOrder {
    let config = service.spec.as_ref().and_then(|spec| spec.update);
    match config.filter(|config| !config.order_is_default) {
        Some(config) => config.order(),
        None if may_overlap(service, task) => UpdateOrder::StartFirst,
        None => UpdateOrder::StopFirst,
    }
}

/// Whether the task may run beside a successor on another node.
pub(crate) fn may_overlap(service: &Service, task: &Task) -> bool {
    let is_exclusive = |spec: &TaskSpec| has_slot_addresses(spec) || spec.stops_after().is_some();
    let mut specs = task.spec.as_deref().into_iter().chain(service.task_spec());
    task.kind() != Kind::Job
        && !specs.any(is_exclusive)
        && task.written_mounts().all(|mount| is_private(task, mount))
}

/// Whether `mount` has neither the slot's data nor any that a task on another node could write to.
fn is_private(task: &Task, mount: &Mount) -> bool {
    match mount.r#type() {
        MountType::Bind => {
            let facts = task.mount_facts();
            !mount.shared
                && mount.consistency() != MountConsistency::Exclusive
                && [Backing::Local, Backing::Other].contains(&Backing::reported(facts, mount))
                && !mount.is_data_directory(facts)
        }
        _ => mount.depends_on(Input::Task),
    }
}

/// Whether the task must be replaced because it differs from the service's spec.
pub(crate) fn is_dirty(task: &Task, service: &Service, compared: &SpecCache) -> bool {
    if service.stale_tasks.contains(&task.id) {
        return true;
    }
    if task.spec_version == service.spec_version {
        return false;
    }
    let spec = service.spec.as_ref();
    let (Some(old), Some(new)) = (task.spec.as_ref(), spec.and_then(|spec| spec.task.as_ref()))
    else {
        return true;
    };
    // The scheduler reads the placement rules from the task's copy of the spec, so an unassigned
    // task with outdated rules must be replaced.
    if task.node_id.is_empty() && old.placement != new.placement {
        return true;
    }
    let old_ports = task.endpoint.as_ref().and_then(|e| e.spec.as_ref());
    let new_ports = spec.and_then(|spec| spec.endpoint.as_ref());
    !compared.same(old, new)
        || !same_host_ports(
            old_ports.map_or(&[], |e| &e.ports),
            new_ports.map_or(&[], |e| &e.ports),
        )
}

/// A cache of which task specs are equivalent to the newest spec, keyed by memory address. Specs
/// are large and shared between tasks, so each is compared only once per pass.
#[derive(Debug, Default)]
pub(crate) struct SpecCache(RefCell<HashMap<*const TaskSpec, bool>>);

impl SpecCache {
    fn same(&self, old: &Shared<TaskSpec>, new: &Shared<TaskSpec>) -> bool {
        let key: *const TaskSpec = &raw const **old;
        let mut known = self.0.borrow_mut();
        *known
            .entry(key)
            .or_insert_with(|| old.is(new) || same_container(old, new))
    }
}

#[cfg(test)]
mod tests {
    use swarm_proto::v1::{Endpoint, Version};
    use swarm_store::testing::field_changes;

    use super::*;

    #[test]
    fn a_difference_is_marked_exactly_if_it_makes_a_running_task_dirty() {
        // A job gets a new run instead.
        for case in field_changes().iter().filter(|case| !case.new.is_job()) {
            let task = Task {
                node_id: "n1".to_owned(),
                spec: case.old.task.clone(),
                endpoint: Some(Endpoint {
                    spec: case.old.endpoint.clone(),
                    ..Endpoint::default()
                }),
                ..Task::default()
            };
            let service = Service {
                spec: Some(case.new.clone()),
                spec_version: Some(Version { index: 2 }),
                ..Service::default()
            };
            let (field, is_dirty) = (
                &case.field,
                is_dirty(&task, &service, &SpecCache::default()),
            );
            assert_eq!(case.difference().replaces_tasks, is_dirty, "{field}");
            let in_place = [
                ".restart.",
                ".silence.",
                ".pull_",
                ".image_restricted",
                ".constraints",
                ".platforms.",
            ];
            let is_fixed =
                field.starts_with("task.") && !in_place.iter().any(|part| field.contains(part));
            assert_eq!(
                is_dirty,
                is_fixed || field == "endpoint.ports.publish_mode",
                "{field}"
            );
        }
    }
}
