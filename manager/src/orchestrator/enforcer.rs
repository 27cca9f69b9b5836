//! Finds tasks that must leave their nodes.
//!
//! A node loses its tasks when it is drained, down, removed or shutting down, has left, or no
//! longer meets the service's constraints. A task also leaves when its volume moves to another node.

use swarm_proto::v1::{
    Node, NodeAvailability, Placement, RestartCondition, Service, ServiceSpec, Task, TaskState,
};
use swarm_store::State;

use super::node_down::awaits_reboot_until;
use super::view::{is_draining_gradually, is_live, is_lost, is_shutting_down};
use crate::scheduler::constraint::Constraint;
use crate::scheduler::volume_affinity::{Affinity, affinity, stopping_move};

/// Parses the constraints of a service or a task.
pub(crate) fn constraints(placement: Option<&Placement>) -> Vec<Constraint> {
    // Ignore a constraint that does not parse; the scheduler reports it. Validation normally
    // rejects such constraints.
    placement
        .iter()
        .flat_map(|placement| &placement.constraints)
        .filter_map(|text| Constraint::parse(text).ok())
        .collect()
}

/// Parses the constraints of the service's previous spec.
pub(crate) fn previous_constraints(service: &Service) -> Vec<Constraint> {
    let previous = service.previous_spec.as_ref();
    constraints(previous.and_then(|spec| spec.task.as_ref()?.placement.as_ref()))
}

fn placement_of(task: &Task) -> Option<&Placement> {
    task.spec.as_ref()?.placement.as_ref()
}

/// Whether the service has constraints that the task was not created with, and no update has
/// applied them yet. From then on they are enforced at once.
pub(crate) fn has_new_constraints(service: &Service, task: &Task) -> bool {
    let own = placement_of(task).map_or(&[][..], |it| &it.constraints);
    let mut current = service
        .placement()
        .into_iter()
        .flat_map(|it| &it.constraints);
    let mut status = service.update_status.iter();
    task.run == 0
        && current.any(|constraint| !own.contains(constraint))
        && !status.any(|it| it.spec_version == service.spec_version && it.completed_at.is_some())
}

/// Whether only a change of the service's constraints, to `current`, excludes the task's node. A
/// rolling update replaces such a task.
pub(crate) fn is_displaced(
    state: &State,
    service: &Service,
    task: &Task,
    current: &[Constraint],
) -> bool {
    has_new_constraints(service, task)
        && state.node(&task.node_id).is_some_and(|node| {
            let mut still_required = constraints(placement_of(task));
            still_required.retain(|own| current.iter().any(|it| it.as_str() == own.as_str()));
            !meets(node, current) && meets(node, &still_required)
        })
}

/// Whether new placement rules would replace a task that is on an excluded node or has no node yet.
pub(crate) fn displaces_tasks(
    state: &State,
    id: &str,
    old: &ServiceSpec,
    new: &ServiceSpec,
) -> bool {
    let [before, after] = [old, new].map(|spec| spec.task.as_ref()?.placement.as_ref());
    let required = constraints(after);
    let mut tasks = state.tasks_of_service(id).filter(|task| is_live(task));
    before != after
        && !new.is_job()
        && tasks.any(|task| {
            state
                .node(&task.node_id)
                .is_none_or(|node| !meets(node, &required))
        })
}

/// Whether the node may keep tasks with these constraints.
pub(crate) fn may_stay(node: &Node, constraints: &[Constraint]) -> bool {
    node.availability() != NodeAvailability::Drain && is_suitable(node, constraints)
}

/// Like [`may_stay`], ignoring a drain.
fn is_suitable(node: &Node, constraints: &[Constraint]) -> bool {
    !is_lost(node) && !is_shutting_down(node) && meets(node, constraints)
}

/// Whether the node meets all these constraints.
pub(crate) fn meets(node: &Node, constraints: &[Constraint]) -> bool {
    constraints
        .iter()
        .all(|constraint| constraint.matches(node))
}

/// Whether the task may be running on a down node, and could go on there if the node returned.
pub(crate) fn is_stranded(state: &State, task: &Task, constraints: &[Constraint]) -> bool {
    let could_stay = |node: &Node| {
        let is_replica = task.slot > 0 && task.run == 0;
        (node.availability() != NodeAvailability::Drain
            || (is_replica && is_draining_gradually(node)))
            && meets(node, constraints)
    };
    task.desired_state() == TaskState::Running
        && (TaskState::Assigned..=TaskState::Running).contains(&task.state())
        && state
            .node(&task.node_id)
            .is_some_and(|node| is_lost(node) && could_stay(node))
        && !blocks_volume_move(state, task)
}

/// Whether the task is assigned to a node that it must leave.
pub(crate) fn must_leave(state: &State, task: &Task, constraints: &[Constraint]) -> bool {
    !task.node_id.is_empty()
        && state.node(&task.node_id).is_none_or(|node| {
            let is_kept = || is_suitable(node, constraints) && is_kept_by_volumes(state, task);
            !may_stay(node, constraints) && !is_kept()
        })
}

/// Whether the task's volumes keep it on its node during a rolling drain.
pub(crate) fn is_kept_by_volumes(state: &State, task: &Task) -> bool {
    task.recorded_mounts().next().is_some()
        && state
            .node(&task.node_id)
            .is_some_and(|node| is_draining_gradually(node))
        && matches!(affinity(state, task), Affinity::Node(holder)
            if holder.node.id == task.node_id && holder.keeps_during_drain(task))
}

/// Whether the task must stop so that the move of one of its volumes can finish.
pub(crate) fn blocks_volume_move(state: &State, task: &Task) -> bool {
    task.recorded_mounts().next().is_some()
        && is_live(task)
        && task.state() >= TaskState::Assigned
        && stopping_move(state, task, &task.node_id).is_some()
}

/// Whether the task keeps running until a replacement on another node takes over; see
/// [`super::moves`].
pub(crate) fn is_moving(state: &State, task: &Task, constraints: &[Constraint]) -> bool {
    let is_replica = task.slot > 0 && task.run == 0 && task.state() == TaskState::Running;
    is_replica
        && state.node(&task.node_id).is_some_and(|node| {
            let should_move = match node.availability() {
                NodeAvailability::Drain if !is_draining_gradually(node) => false,
                // A task with a local volume stops at once, and its successor follows the volume.
                _ if is_shutting_down(node) => {
                    (task.recorded_mounts().next().is_none()
                        || matches!(affinity(state, task), Affinity::Free | Affinity::Shared(_)))
                        && awaits_reboot_until(state, task).is_none()
                        && task.policy().condition() != RestartCondition::None
                }
                NodeAvailability::Drain => true,
                _ => task.moving,
            };
            should_move && !is_lost(node) && meets(node, constraints)
        })
}
