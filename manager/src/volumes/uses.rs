//! Determines which volumes a service's slots name, and on which nodes they may run.

use swarm_proto::v1::{Mount, Node, Service, Task, TaskState, service_mode};
use swarm_store::State;

use crate::orchestrator::view::created_at;
use crate::scheduler::constraint::Constraint;
use crate::scheduler::platform_fits;

/// Returns the number of the service's slots, or `None` if it has one on each node.
pub(crate) fn slot_count(service: &Service) -> Option<u64> {
    match service.mode() {
        service_mode::Mode::Global(_) | service_mode::Mode::GlobalJob(_) => None,
        service_mode::Mode::Replicated(mode) => Some(mode.replicas.unwrap_or(1)),
        service_mode::Mode::ReplicatedJob(job) => Some(job.total()),
    }
}

/// Returns the task's mounts of the volume `name`, if the task runs on `node`.
pub(crate) fn mounts_of<'a>(
    task: &'a Task,
    node: &'a Node,
    name: &'a str,
) -> impl Iterator<Item = &'a Mount> {
    task.recorded_mounts()
        .filter(move |mount| task.volume_name_on(mount, node).as_deref() == Some(name))
}

/// Returns a test of whether a node meets the task's constraints and platforms.
pub(crate) fn may_run_on(task: &Task) -> impl Fn(&Node) -> bool + use<> {
    let placement = task.spec.as_ref().and_then(|spec| spec.placement.clone());
    let placement = placement.unwrap_or_default();
    let constraints = Constraint::parse_all(&placement.constraints).unwrap_or_default();
    move |node| {
        constraints.iter().all(|one| one.matches(node)) && platform_fits(node, &placement.platforms)
    }
}

/// Returns the slot's running task, or else the last that has run.
pub(crate) fn last_run<'a>(
    state: &'a State,
    service_id: &str,
    slot: u64,
    node_id: &str,
) -> Option<&'a Task> {
    let tasks = state.tasks_of_service(service_id).map(|task| &**task);
    tasks
        .filter(|it| it.slot == slot && (slot != 0 || it.node_id == node_id))
        .filter(|it| it.running_since.is_some() || it.state() == TaskState::Starting)
        .max_by_key(|it| (it.state() == TaskState::Running, created_at(it)))
}
