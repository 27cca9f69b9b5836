//! Predicates on tasks, services and nodes, and constructors for store actions.

use std::time::Duration;

use swarm_proto::actions::update;
use swarm_proto::blocker::Blocker;
use swarm_proto::defaults::{RESTART_DELAYED, WAITS_FOR_SERVICE};
use swarm_proto::network::Driver;
pub use swarm_proto::task_model::{is_live, is_serving, is_wanted};
use swarm_proto::task_state::is_terminal;
use swarm_proto::time::since_epoch;
use swarm_proto::v1::{
    Departure, Node, NodeAvailability, NodeState, Service, StoreAction, Task, TaskSpec, TaskState,
    TaskStatus, TaskStatusUpdate, UpdateStatus, store_action,
};
use swarm_proto::writers::WAITS_FOR_WRITER;
use swarm_store::State;

/// Reason code of a task that gets a node once the previous task of its slot has stopped.
pub const WAITS_FOR_ROOM: &str = "waits-for-room";

/// Whether the task will never run again: it ended, or was stopped before it was assigned.
#[must_use]
pub fn has_ended(task: &Task) -> bool {
    is_terminal(task.state()) || (!is_wanted(task) && task.state() < TaskState::Assigned)
}

/// Whether the task completed, failed or was rejected, as opposed to being shut down.
#[must_use]
pub fn ended_by_itself(task: &Task) -> bool {
    matches!(
        task.state(),
        TaskState::Complete | TaskState::Failed | TaskState::Rejected
    )
}

/// Whether the task has ended by itself, and not because its host went down.
pub(crate) fn ended_by_program(task: &Task) -> bool {
    ended_by_itself(task) && !task.status.iter().any(TaskStatus::is_ended_by_host)
}

/// Returns when the task was created; zero if unknown.
#[must_use]
pub fn created_at(task: &Task) -> Duration {
    let at = task.meta.as_ref().and_then(|meta| meta.created_at.as_ref());
    at.map_or(Duration::ZERO, since_epoch)
}

/// Returns when the task was last written; zero if unknown.
#[must_use]
pub fn updated_at(task: &Task) -> Duration {
    let at = task.meta.as_ref().and_then(|meta| meta.updated_at.as_ref());
    at.map_or(Duration::ZERO, since_epoch)
}

/// Returns how long an ended task ran; `None` if it never did.
#[must_use]
pub fn ran_for(task: &Task) -> Option<Duration> {
    let since = task.running_since.as_ref().map(since_epoch)?;
    Some(updated_at(task).saturating_sub(since))
}

/// Returns how long an ended task served; `None` if it never did.
pub(crate) fn served_for(task: &Task) -> Option<Duration> {
    Some(updated_at(task).saturating_sub(task.serving_since()?))
}

/// Returns the status of the update to the service's current version, if that has begun.
pub(crate) fn current_update(service: &Service) -> Option<&UpdateStatus> {
    service
        .update_status
        .as_ref()
        .filter(|status| status.spec_version == service.spec_version)
}

/// Whether the node is down or disconnected, so that its tasks count as lost.
#[must_use]
pub fn is_lost(node: &Node) -> bool {
    matches!(node.state(), NodeState::Down | NodeState::Disconnected)
}

/// Whether the node's host has announced its shutdown.
#[must_use]
pub fn is_shutting_down(node: &Node) -> bool {
    node.departure() == Departure::Shutdown
}

/// Whether the host of the task's node has announced its shutdown.
pub(crate) fn on_departing_node(state: &State, task: &Task) -> bool {
    state
        .node(&task.node_id)
        .is_some_and(|node| is_shutting_down(node))
}

/// Whether the scheduler has found no node for the task.
pub(crate) fn has_no_place(task: &Task) -> bool {
    let reason = task.reason();
    let held = [RESTART_DELAYED, WAITS_FOR_SERVICE];
    task.node_id.is_empty() && reason.is_some_and(|reason| !held.contains(&reason.code.as_str()))
}

/// Returns the ID of the task for whose exit this one waits on its node, such as to copy its files.
pub(crate) fn awaited_writer(task: &Task) -> Option<&str> {
    let reason = task.reason().filter(|it| it.code == WAITS_FOR_WRITER)?;
    match reason.blocker()? {
        Blocker::Task(id) => Some(id),
        _ => None,
    }
}

/// Whether the scheduler has left the task pending with this reason code.
pub(crate) fn is_pending_with(task: &Task, code: &str) -> bool {
    task.state() == TaskState::Pending && task.reason().is_some_and(|reason| reason.code == code)
}

/// Whether the node is in a rolling drain: its tasks run on until others have replaced them.
pub(crate) fn is_draining_gradually(node: &Node) -> bool {
    node.availability() == NodeAvailability::Drain
        && node.spec.iter().any(|spec| spec.rolling_drain)
}

/// Whether the task's node is removed, down or disconnected.
pub(crate) fn on_lost_node(state: &State, task: &Task) -> bool {
    !task.node_id.is_empty() && state.node(&task.node_id).is_none_or(|node| is_lost(node))
}

/// Whether the task may still be running, and so blocks its successor.
pub(crate) fn occupies(state: &State, task: &Task) -> bool {
    !has_ended(task) && (!on_lost_node(state, task) || keeps_address(state, task))
}

/// Whether the spec gives its slots fixed IP addresses.
pub(crate) fn has_slot_addresses(spec: &TaskSpec) -> bool {
    spec.networks
        .iter()
        .any(|network| network.slot_addresses().next().is_some())
}

/// Whether the task has its slot's fixed IP address on a macvlan network. The task may still
/// respond at that address while its node is marked down, so the address stays taken until the node
/// is removed. On an overlay, the managers decide where an address is routed, so it can be reused
/// at once.
fn keeps_address(state: &State, task: &Task) -> bool {
    let mut networks = task.spec.iter().flat_map(|spec| &spec.networks);
    state.node(&task.node_id).is_some()
        && networks.any(|wanted| {
            wanted.slot_addresses().any(|(slot, _)| slot == task.slot)
                && state
                    .network(&wanted.target)
                    .is_some_and(|network| network.kind() == Driver::Macvlan)
        })
}

/// Returns the action that applies `change` to the task. It omits the spec; the state machine keeps
/// the stored one.
pub(crate) fn changed(task: &Task, change: impl FnOnce(&mut Task)) -> StoreAction {
    let mut task = Task {
        spec: None,
        ..task.clone()
    };
    change(&mut task);
    update(task)
}

/// Sets the task's desired state.
pub(crate) fn desire(task: &Task, wanted: TaskState) -> StoreAction {
    changed(task, |task| task.desire(wanted))
}

/// Ends a task of a removed service. The task gets no more traffic, so it may stop without waiting
/// for load balancers to update.
pub(crate) fn give_up(task: &Task) -> StoreAction {
    update(Task {
        desired_state: TaskState::Remove.into(),
        withdrawn: true,
        spec: None,
        ..task.clone()
    })
}

/// Reports a task's status on behalf of its node.
pub(crate) fn report(task: &Task, status: TaskStatus) -> StoreAction {
    StoreAction::from(store_action::Action::TaskStatus(TaskStatusUpdate {
        task_id: task.id.clone(),
        status: Some(status),
    }))
}
