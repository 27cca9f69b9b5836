//! Determines which tasks are out of date (dirty) with respect to their service's spec, and in
//! which order to replace them.

use std::cell::RefCell;
use std::collections::HashMap;
use swarm_proto::Shared;
use swarm_proto::defaults::UPDATE_PARALLELISM;
use swarm_proto::replace::{same_container, same_host_ports};
use swarm_proto::v1::{MountType, Service, Task, TaskSpec, UpdateConfig, UpdateOrder};

use super::view::has_slot_addresses;

/// Returns the service's update config, its rollback config during a rollback, or the default.
pub(crate) fn config(service: &Service) -> UpdateConfig {
    let spec = service.spec.as_ref();
    let config = spec.and_then(|spec| match service.rolled_back {
        true => spec.rollback,
        false => spec.update,
    });
    config.unwrap_or(UpdateConfig {
        parallelism: UPDATE_PARALLELISM,
        ..UpdateConfig::default()
    })
}

/// Returns the order in which a task is replaced when it moves to another node. Uses the update
/// order if one is configured. Otherwise uses start-first, unless the spec suggests that two tasks
/// of a slot must not run at once.
pub(crate) fn move_order(service: &Service) -> UpdateOrder {
    let spec = service.spec.as_ref();
    if let Some(config) = spec.and_then(|spec| spec.update) {
        return config.order();
    }
    let is_alone = spec
        .and_then(|spec| spec.task.as_ref())
        .is_some_and(|task| {
            let mut mounts = task
                .container
                .iter()
                .flat_map(|container| &container.mounts);
            task.stops_after().is_some()
                || mounts.any(|mount| !mount.read_only && mount.r#type() != MountType::Tmpfs)
                || has_slot_addresses(task)
        });
    if is_alone {
        UpdateOrder::StopFirst
    } else {
        UpdateOrder::StartFirst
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
