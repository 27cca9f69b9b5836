//! Determines how long a task on a down node keeps its slot (`--on-silence`). Pure.

use std::collections::BTreeMap;
use std::time::Duration;

use swarm_proto::defaults::STOP_GRACE;
use swarm_proto::liveness::{RESTART_MAX, STOP_MARGIN};
use swarm_proto::time::{since_epoch, span};
use swarm_proto::v1::{Departure, Node, NodeAvailability, SilenceAction, Task, TaskState};
use swarm_store::State;

use super::view::{created_at, has_ended, is_live, is_lost, is_shutting_down};

/// Returns the Unix time until which the node is expected to be down for a planned restart.
pub(crate) fn excused_until(node: &Node, task: &Task) -> Duration {
    let until = node
        .spec
        .as_ref()
        .and_then(|spec| spec.excused_until.as_ref());
    // Any write to the node moves `down_since`, which must not renew an excuse that has expired.
    let is_announced = node.departure() == Departure::Restart
        && !task.phase().is_stranded()
        && task.state() >= TaskState::Starting
        && node.availability() != NodeAvailability::Drain;
    let announced = down_since(node).filter(|_| is_announced);
    let announced = announced.map(|since| since + RESTART_MAX);
    until.map(since_epoch).max(announced).unwrap_or_default()
}

/// Returns the Unix time until which a live task on a down node keeps its slot; [`Duration::MAX`]
/// means forever. Returns `None` for any other task, or if that time has passed.
#[must_use]
pub fn kept_until(state: &State, task: &Task, now: Duration) -> Option<Duration> {
    let node = state
        .node(&task.node_id)
        .filter(|node| is_lost(node) && is_live(task))?;
    let until = runs_until(state, task)
        .or_else(|| by_policy(state, node, task))
        .unwrap_or_default()
        .max(excused_until(node, task));
    (until > now).then_some(until)
}

/// Returns the Unix time until which a task may still be running on an unreachable node, if the
/// node stops the task by itself (`--on-silence stop`). Ignores the task's desired state, which the
/// node may not have received. [`swarm_proto::liveness`] explains why this time suffices.
pub(crate) fn runs_until(state: &State, task: &Task) -> Option<Duration> {
    // Use the task's copy of the spec, which the node follows even if the service has changed
    // since.
    let own = task.spec.as_ref()?;
    let after = own
        .stops_after()
        .filter(|_| task.state() >= TaskState::Assigned && !has_ended(task))?;
    let node = state.node(&task.node_id).filter(|node| is_lost(node))?;
    let since = match node.departure() {
        Departure::Restart => down_since(node)? + RESTART_MAX,
        _ => down_since(node)?,
    };
    let grace = own
        .container
        .as_ref()
        .and_then(|container| container.stop_grace_period.as_ref());
    // Allow one stop grace period for draining connections, and one for stopping the program.
    Some(since + after + 2 * span(grace, STOP_GRACE) + STOP_MARGIN)
}

/// Returns the Unix time until which a slot gets no other task after the host of `task` has
/// announced its shutdown, if `--on-silence` delays the replacement.
pub(crate) fn awaits_reboot_until(state: &State, task: &Task) -> Option<Duration> {
    let node = state
        .node(&task.node_id)
        .filter(|node| is_shutting_down(node))?;
    // The delay of `stop` only ensures that the task has ended.
    let stops = task.spec.as_ref()?.stops_after().is_some();
    by_policy(state, node, task).filter(|until| !stops && Some(*until) > down_since(node))
}

/// Returns the node of each slot whose last task was stopped without a replacement, as in a reboot,
/// if `--on-silence` makes the slots wait for their nodes. Their data may be in a bound directory.
pub(crate) fn awaited_nodes<'a>(state: &'a State, new: &Task) -> BTreeMap<u64, &'a str> {
    let policy = new.spec.as_ref().and_then(|spec| spec.silence);
    let waits = policy.is_some_and(|policy| match policy.action() {
        SilenceAction::Keep => true,
        SilenceAction::Replace => !policy.delay().is_zero(),
        SilenceAction::Stop => false,
    });
    if !waits {
        return BTreeMap::new();
    }
    let tasks = state.tasks_of_service(&new.service_id);
    let mut assigned: Vec<_> = tasks.filter(|task| !task.node_id.is_empty()).collect();
    assigned.sort_by_key(|task| created_at(task));
    let last: BTreeMap<u64, _> = assigned.into_iter().map(|task| (task.slot, task)).collect();
    let was_stopped = |task: &Task| {
        task.state() == TaskState::Shutdown || task.status.iter().any(|it| it.is_ended_by_host())
    };
    last.into_iter()
        .filter(|(_, task)| was_stopped(task) && !task.moving)
        .map(|(slot, task)| (slot, task.node_id.as_str()))
        .collect()
}

/// Returns an upper bound of the time at which the node was marked down.
pub(crate) fn down_since(node: &Node) -> Option<Duration> {
    node.meta.as_ref()?.updated_at.as_ref().map(since_epoch)
}

fn by_policy(state: &State, node: &Node, task: &Task) -> Option<Duration> {
    let since = down_since(node).filter(|_| task.state() >= TaskState::Assigned)?;
    let policy = state.service(&task.service_id)?.task_spec()?.silence?;
    match policy.action() {
        _ if node.availability() == NodeAvailability::Drain => None,
        SilenceAction::Keep => Some(Duration::MAX),
        SilenceAction::Replace | SilenceAction::Stop => Some(since + policy.delay()),
    }
}
