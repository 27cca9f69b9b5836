//! Which tasks a service's newest spec would make anew.

use std::cell::RefCell;
use std::collections::HashMap;
use swarm_proto::Shared;
use swarm_proto::defaults::UPDATE_PARALLELISM;
use swarm_proto::replace::{same_container, same_host_ports};
use swarm_proto::v1::{MountType, Service, Task, TaskSpec, UpdateConfig, UpdateOrder};

/// How the service's tasks are replaced: by its way to update, or to go back; or the default one.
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

/// How a task makes way for its like on another node: as in an update, if the service says how that goes. Otherwise the
/// new one starts first, unless there is a sign that two must not run at once.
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
                || task
                    .networks
                    .iter()
                    .any(|network| network.slot_addresses().next().is_some())
        });
    if is_alone {
        UpdateOrder::StopFirst
    } else {
        UpdateOrder::StartFirst
    }
}

/// The task must be replaced, because what runs is not what the service's spec says.
pub(crate) fn is_dirty(task: &Task, service: &Service, compared: &Compared) -> bool {
    if task.spec_version == service.spec_version {
        return false;
    }
    let spec = service.spec.as_ref();
    let (Some(old), Some(new)) = (task.spec.as_ref(), spec.and_then(|spec| spec.task.as_ref()))
    else {
        return true;
    };
    // The scheduler reads the task's own copy until it has a node.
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

/// Which specs ask for the same tasks as the newest one. Each is compared once in a pass: specs are
/// large, and all tasks that were made from the same one share it.
#[derive(Debug, Default)]
pub(crate) struct Compared(RefCell<HashMap<*const TaskSpec, bool>>);

impl Compared {
    fn same(&self, old: &Shared<TaskSpec>, new: &Shared<TaskSpec>) -> bool {
        let key: *const TaskSpec = &raw const **old;
        let mut known = self.0.borrow_mut();
        *known
            .entry(key)
            .or_insert_with(|| old.is(new) || same_container(old, new))
    }
}
