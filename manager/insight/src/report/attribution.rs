//! Decides what has caused a replica's problem: an earlier finding, or the service itself.

use std::time::Duration;

use swarm_manager::orchestrator::view::{has_ended, is_lost, is_wanted, updated_at};
use swarm_manager::scheduler::volume_affinity::{Affinity, affinity};
use swarm_proto::blocker::Blocker;
use swarm_proto::defaults::{NO_SUITABLE_NODE, WAITS_FOR_SERVICE};
use swarm_proto::time::since_epoch;
use swarm_proto::v1::{Reason, Service, Severity, Task};
use swarm_proto::volume_state::WAITS_FOR_VOLUME;
use swarm_store::State;

use super::code::Code;
use super::findings::{Findings, Handle};
use super::{networks, nodes, objects, volumes};
use crate::display;
use crate::facts::Facts;
use crate::replica::{current, failures, is_running, restarts_in_a_row};
use crate::service_health::Replica;
use crate::view::View;

/// How long a replica may be stopped without a warning, outside of a start or a stop.
const OUTAGE_MAX: Duration = Duration::from_secs(5);
/// How long a task may stay in one step of starting or stopping, such as a pull, without a warning.
const STEP_MAX: Duration = Duration::from_secs(5 * 60);
/// Number of restarts in a row from which a replica is in a crash loop.
const CRASH_LOOP_RESTARTS: u32 = 3;

/// The cause of a replica's problem.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Cause {
    /// The subject of another finding, such as a node that is down.
    External(Handle),
    /// The service itself.
    Own(Code),
}

/// Returns the cause of an unhealthy replica's problem, and how severe the problem is.
pub(super) fn of_replica(
    view: &View<'_>,
    facts: &Facts,
    replica: &Replica<'_>,
    found: &mut Findings,
) -> (Cause, Severity) {
    let state = &replica.state;
    // A crash loop stays an error while its task runs, or an alert on it would never fire.
    let is_restarted_often = |task: &Task| {
        is_running(task) && restarts_in_a_row(task, &replica.tasks) >= CRASH_LOOP_RESTARTS
    };
    let is_looping = state.failed && replica.task().is_some_and(|task| is_restarted_often(task));
    let severity = if state.runs && !is_looping {
        Severity::Warning
    } else {
        Severity::Error
    };
    if state.failed {
        let Some(reboot) = reboot(view.state, facts, replica, found) else {
            return (Cause::Own(Code::of_failure(&state.code)), severity);
        };
        let recovers = current(&replica.tasks).is_some();
        return (
            Cause::External(reboot),
            if recovers {
                Severity::Warning
            } else {
                severity
            },
        );
    }
    let Some(task) = current(&replica.tasks).filter(|_| !state.is_transient()) else {
        return in_transition(view, facts, replica, found);
    };
    let reason = task.reason();
    let node = view.state.node(&task.node_id).filter(|node| is_lost(node));
    let external = node
        .and_then(|node| found.outage(&node.id))
        .or_else(|| address_pool(view.state, reason?, found));
    if let Some(finding) = external {
        let is_planned = node.is_some_and(|node| nodes::is_upgrading(view, node));
        let severity = if is_planned {
            Severity::Warning
        } else {
            severity
        };
        return (Cause::External(finding), severity);
    }
    match state.code.as_str() {
        NO_SUITABLE_NODE => unplaced(view, replica, task, severity, found),
        WAITS_FOR_VOLUME => (Cause::Own(Code::WaitingForVolume), severity),
        code => (Cause::Own(Code::of_failure(code)), severity),
    }
}

/// Returns the finding for the address pool that `reason` refers to, if it does.
pub(super) fn address_pool(state: &State, reason: &Reason, found: &mut Findings) -> Option<Handle> {
    let Blocker::Network(id) = reason.blocker()? else {
        return None;
    };
    let network = state.network(id)?;
    let is_exhausted = reason.code == Code::AddressPoolExhausted.as_str();
    is_exhausted.then(|| networks::exhausted(state, network, found))
}

/// Returns the service that a replica is waiting for because of `depends_on`.
pub(super) fn dependency<'a>(state: &'a State, replica: &Replica<'_>) -> Option<&'a Service> {
    let reason = replica.task()?.reason()?;
    let Blocker::Service(id) = reason.blocker()? else {
        return None;
    };
    let service = state.service(id)?;
    (reason.code == WAITS_FOR_SERVICE).then_some(&**service)
}

/// Attributes a replica that is being created, started, replaced or stopped.
fn in_transition(
    view: &View<'_>,
    facts: &Facts,
    replica: &Replica<'_>,
    found: &Findings,
) -> (Cause, Severity) {
    let task = replica.task();
    let waited = task.map_or(Duration::ZERO, |task| elapsed(view, task));
    // An outage delays the tasks on its node, and is the reason for their replacements.
    let mut recent = replica
        .tasks
        .iter()
        .rev()
        .take(2)
        .filter(|task| !has_ended(task));
    if let Some(outage) = recent.find_map(|task| found.outage(&task.node_id)) {
        return (Cause::External(outage), Severity::Note);
    }
    let is_unscheduled = replica.state.code == "pending" && !is_replacing(view.state, replica);
    let limit = if is_unscheduled { OUTAGE_MAX } else { STEP_MAX };
    // Without a quorum no step can be recorded, and that has its own finding.
    let is_stalled = waited > limit && !replica.state.runs && facts.outdated.is_empty();
    match replica.state.code.as_str() {
        _ if is_stalled => (Cause::Own(Code::Stalled), Severity::Warning),
        WAITS_FOR_SERVICE => (Cause::Own(Code::WaitsForService), Severity::Note),
        _ => (Cause::Own(Code::Starting), Severity::Note),
    }
}

/// Returns how long a task has been in its current state.
fn elapsed(view: &View<'_>, task: &Task) -> Duration {
    // A task that is held back on purpose counts from its earliest start.
    let start = task
        .not_before
        .as_ref()
        .map(since_epoch)
        .unwrap_or_default();
    view.now.saturating_sub(updated_at(task).max(start))
}

/// Whether an earlier task of the replica is still stopping, and holds its ports and reservations.
fn is_replacing(state: &State, replica: &Replica<'_>) -> bool {
    replica.tasks.iter().any(|old| {
        let is_up = state.node(&old.node_id).is_some_and(|node| !is_lost(node));
        !is_wanted(old) && !has_ended(old) && is_up
    })
}

/// Attributes a replica whose `task` the scheduler cannot place.
fn unplaced(
    view: &View<'_>,
    replica: &Replica<'_>,
    task: &Task,
    severity: Severity,
    found: &mut Findings,
) -> (Cause, Severity) {
    let state = view.state;
    let waited = elapsed(view, task);
    let external = match affinity(state, task) {
        Affinity::Waits(_) if is_volume_moving(state, task) => {
            let severity = if waited > OUTAGE_MAX {
                Severity::Warning
            } else {
                Severity::Note
            };
            return (Cause::Own(Code::VolumeMoving), severity);
        }
        Affinity::Waits(_) => volumes::awaited_by(state, task, found),
        Affinity::Node(holder) => {
            let cause = found.node_cause(&holder.node.id);
            if let Some(drained) = cause.filter(|cause| found[*cause].code == Code::Drained) {
                found[drained].advise(nodes::move_advice(state, holder.node));
            }
            cause
        }
        _ if is_replacing(state, replica) => None,
        // A global service's task has its node, so the other nodes do not matter.
        _ if task.slot == 0 => found.node_cause(&task.node_id),
        Affinity::Free | Affinity::Shared(_) => unavailable_node(view, task, found),
    };
    match external {
        Some(finding) => (Cause::External(finding), severity),
        None if is_replacing(state, replica) && waited < STEP_MAX => {
            (Cause::Own(Code::Starting), Severity::Note)
        }
        None => (Cause::Own(Code::NoSuitableNode), severity),
    }
}

fn is_volume_moving(state: &State, task: &Task) -> bool {
    let mut volumes = state.volumes_of_service(task.service_name());
    volumes.any(|volume| state.active_move_of(&volume.id).is_some())
}

/// Returns the finding for a node that could run `task` if it were not down, drained or paused.
pub(super) fn unavailable_node(view: &View<'_>, task: &Task, found: &Findings) -> Option<Handle> {
    let nodes = view.scheduler_with_all_nodes()?.obstacles(task).into_iter();
    let eligible = nodes.filter(|(_, obstacle)| obstacle.is_none());
    let causes = eligible.filter_map(|(node, _)| found.node_cause(&node.id));
    causes.max_by_key(|cause| found[*cause].severity())
}

/// Returns the finding for the reboot that has ended the replica's last task, if one has.
fn reboot(
    state: &State,
    facts: &Facts,
    replica: &Replica<'_>,
    found: &mut Findings,
) -> Option<Handle> {
    let last = *failures(&replica.tasks).first()?;
    let booted_at = facts.host(&last.node_id)?.booted_at?;
    let started = since_epoch(last.running_since.as_ref()?);
    let node = state.node(&last.node_id)?;
    (started..=updated_at(last)).contains(&booted_at).then(|| {
        found.get_or_add((Code::NodeRestarted, node.id.clone()), |found| {
            let at = display::time_of_day(booted_at);
            let text = format!("the host restarted at {at}, which ended its tasks");
            let advice = format!(
                "if the restart was not planned, read the host's log: `ssh root@{} journalctl --boot -1`",
                node.hostname()
            );
            found.add(Code::NodeRestarted, objects::node(node), text, advice)
        })
    })
}
