//! Tells which volumes a slot's next task mounts, and to which it returns.

use swarm_proto::v1::{ClusterVolume, Endpoint, Node, Service, Task};
use swarm_store::State;

use crate::scheduler::filter::Needs;

/// Returns a stand-in for the next task of a slot, with the service's current spec. For a global
/// service, `slot` is 0 and the caller sets the node.
#[must_use]
pub fn next_task(service: &Service, slot: u64) -> Task {
    let spec = service.spec.as_ref();
    let endpoint = spec.and_then(|spec| spec.endpoint.as_ref());
    Task {
        service_id: service.id.clone(),
        service_annotations: spec.and_then(|spec| Some(spec.annotations.clone()?.into())),
        slot,
        binds_directories: true,
        keeps_data: true,
        mount_grants: service.task_grants(),
        spec: spec.and_then(|spec| spec.task.clone()),
        endpoint: endpoint.map(|endpoint| Endpoint {
            ports: endpoint.ports.clone(),
            ..Endpoint::default()
        }),
        ..Task::default()
    }
}

/// Whether the task would mount the volume if it ran on the volume's node.
#[must_use]
pub fn mounts_volume(state: &State, task: &Task, volume: &ClusterVolume) -> bool {
    if task.kept_path(volume).is_some() {
        return true;
    }
    let is_mounted_on = |node: &Node| {
        let mut names = task
            .recorded_mounts()
            .filter_map(|mount| task.volume_name_on(mount, node));
        names.any(|name| name == volume.name())
    };
    match state.node(&volume.node_id) {
        Some(node) => is_mounted_on(node),
        None => is_mounted_on(&volume.former_node()),
    }
}

/// Whether the task's slot returns to the volume.
///
/// That includes a service that was removed and created again. A slot that has only waited for the
/// volume has no service ID in its binding, and its constraints may choose another copy.
#[must_use]
pub fn returns_to(state: &State, task: &Task, volume: &ClusterVolume) -> bool {
    let binding = volume
        .bindings
        .iter()
        .find(|binding| binding.service_name == task.service_name() && binding.slot == task.slot);
    binding
        .is_some_and(|binding| !binding.service_id.is_empty() || !is_excluded(state, task, volume))
        && mounts_volume(state, task, volume)
}

/// Whether the task's constraints exclude the volume's node.
pub(super) fn is_excluded(state: &State, task: &Task, volume: &ClusterVolume) -> bool {
    let constraints = Needs::of(task).constraints;
    state
        .node(&volume.node_id)
        .is_some_and(|node| constraints.iter().any(|rule| !rule.matches(node)))
}
