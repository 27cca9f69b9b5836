//! Small questions about tasks and nodes, and short ways to write actions.

use std::time::Duration;

use swarm_proto::network::Driver;
use swarm_proto::task_state::is_terminal;
use swarm_proto::v1::{
    Node, NodeAvailability, NodeState, Object, ObjectKind, ObjectRef, RemoveObject, StoreAction,
    Task, TaskState, TaskStatus, TaskStatusUpdate, object, store_action,
};
use swarm_store::State;

use crate::clock::since_epoch;

/// Wanted and not ended.
#[must_use]
pub fn is_live(task: &Task) -> bool {
    is_wanted(task) && !is_terminal(task.state())
}

/// The cluster wants it prepared or running.
#[must_use]
pub fn is_wanted(task: &Task) -> bool {
    task.desired_state() <= TaskState::Running
}

/// Nothing of it runs and nothing will: ended, or given up before it had a node.
#[must_use]
pub fn has_ended(task: &Task) -> bool {
    is_terminal(task.state()) || (!is_wanted(task) && task.state() < TaskState::Assigned)
}

/// Ended without being asked to.
#[must_use]
pub fn ended_by_itself(task: &Task) -> bool {
    matches!(
        task.state(),
        TaskState::Complete | TaskState::Failed | TaskState::Rejected
    )
}

/// Runs, and its health check (if any) has passed.
#[must_use]
pub fn is_good(task: &Task) -> bool {
    is_live(task)
        && task.state() == TaskState::Running
        && task.status.as_ref().is_some_and(|status| status.healthy)
}

/// When the task was made; zero if it does not say.
#[must_use]
pub fn created_at(task: &Task) -> Duration {
    let at = task.meta.as_ref().and_then(|meta| meta.created_at.as_ref());
    at.map_or(Duration::ZERO, since_epoch)
}

/// When the task was last written; zero if it does not say.
#[must_use]
pub fn updated_at(task: &Task) -> Duration {
    let at = task.meta.as_ref().and_then(|meta| meta.updated_at.as_ref());
    at.map_or(Duration::ZERO, since_epoch)
}

/// For how long it ran before it ended; `None` if it never did.
pub(crate) fn ran_for(task: &Task) -> Option<Duration> {
    let since = task.running_since.as_ref().map(since_epoch)?;
    Some(updated_at(task).saturating_sub(since))
}

/// The node is silent or has left: what ran there counts as lost.
#[must_use]
pub fn is_lost(node: &Node) -> bool {
    let state = node.status.as_ref().map(|status| status.state());
    matches!(state, Some(NodeState::Down | NodeState::Disconnected))
}

/// The task's node is gone, silent or has left.
pub(crate) fn on_lost_node(state: &State, task: &Task) -> bool {
    !task.node_id.is_empty() && state.node(&task.node_id).is_none_or(|node| is_lost(node))
}

/// What people want of the node.
#[must_use]
pub fn availability(node: &Node) -> NodeAvailability {
    node.spec
        .as_ref()
        .map_or(NodeAvailability::Active, |spec| spec.availability())
}

/// Stands in the way of the next task of its slot: may still run.
pub(crate) fn occupies(state: &State, task: &Task) -> bool {
    !has_ended(task) && (!on_lost_node(state, task) || keeps_address(state, task))
}

/// It has its slot's address on a link of its node. There it may answer although the node is silent, until that is removed.
/// On an overlay the tables say who has an address.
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

fn wrap(action: store_action::Action) -> StoreAction {
    StoreAction {
        action: Some(action),
    }
}

/// Creates the task.
pub(crate) fn create(task: Task) -> StoreAction {
    wrap(store_action::Action::Create(Object {
        object: Some(object::Object::Task(task)),
    }))
}

/// Writes the object; the version in it is the expected one.
pub(crate) fn update(object: object::Object) -> StoreAction {
    wrap(store_action::Action::Update(Object {
        object: Some(object),
    }))
}

/// Wants the task to be in another state. Apply keeps its spec.
pub(crate) fn desire(task: &Task, wanted: TaskState) -> StoreAction {
    update(object::Object::Task(Task {
        desired_state: wanted.into(),
        spec: None,
        ..task.clone()
    }))
}

/// Ends a task of a service that is gone: nobody can ask for it, and it waits for nobody.
pub(crate) fn give_up(task: &Task) -> StoreAction {
    update(object::Object::Task(Task {
        desired_state: TaskState::Remove.into(),
        withdrawn: true,
        spec: None,
        ..task.clone()
    }))
}

/// Deletes the task, if it is still as seen.
pub(crate) fn remove(task: &Task) -> StoreAction {
    let version = task.meta.as_ref().and_then(|meta| meta.version);
    wrap(store_action::Action::Remove(RemoveObject {
        r#ref: Some(ObjectRef {
            kind: ObjectKind::Task.into(),
            id: task.id.clone(),
        }),
        expected_version: version.map_or(0, |version| version.index),
    }))
}

/// Reports a task's state for a node that cannot.
pub(crate) fn report(task: &Task, status: TaskStatus) -> StoreAction {
    wrap(store_action::Action::TaskStatus(TaskStatusUpdate {
        task_id: task.id.clone(),
        status: Some(status),
    }))
}
