//! Tells a volume move, or a command that waits, whether it may stop a service's tasks now.

use std::sync::Arc;
use std::time::Duration;

use swarm_proto::TaskId;
use swarm_proto::time::{since_epoch, span};
use swarm_proto::v1::service_mode::Mode;
use swarm_proto::v1::{Service, Task};
use swarm_store::State;

use super::members::Absence;
use super::slot::{Pass, Slot};
use super::view::is_serving;
use super::{Decision, budget, global, members, replicated};

/// The reason why tasks may not stop yet.
#[derive(Debug)]
pub(crate) struct Wait {
    pub(crate) message: String,
    /// When to ask again, even if no task has changed.
    pub(crate) until: Option<Duration>,
}

/// Returns the member that keeps the service's other members from stopping, unless it is merely starting.
pub(crate) fn lasting_absence(
    state: &State,
    service: &Arc<Service>,
    now: Duration,
) -> Option<Absence> {
    let (mut decision, mut ids) = (Decision::default(), || TaskId::from(""));
    let mut pass = Pass::new(state, service, now, &mut ids, &mut decision);
    let mut absent = pass.absent_members(&members::group(state, service), |_| false);
    absent.retain(Absence::is_lasting);
    if budget::remaining(&service.rollout_config(), absent.len()) > 0 {
        return None;
    }
    absent.pop()
}

/// Checks that the service's parallelism, delay and failure action allow `tasks` to stop. Tasks that must
/// stop together may exceed the parallelism if no other slot is being replaced. A task that
/// `awaits_move` cannot become healthy first, so its slot does not count.
pub(crate) fn may_stop(
    state: &State,
    service: &Arc<Service>,
    tasks: &[&Task],
    awaits_move: impl Fn(&Task) -> bool,
    now: Duration,
) -> Result<(), Wait> {
    // The pass only classifies the slots. Its actions are discarded.
    let (mut decision, mut ids) = (Decision::default(), || TaskId::from(""));
    let mut pass = Pass::new(state, service, now, &mut ids, &mut decision);
    let slots = match service.mode() {
        Mode::Replicated(mode) => replicated::decide(&mut pass, mode.replicas.unwrap_or(1)),
        Mode::Global(_) => global::decide(&mut pass).0,
        Mode::ReplicatedJob(_) | Mode::GlobalJob(_) => return Ok(()),
    };
    let (own, others): (Vec<&Slot<'_>>, Vec<_>) = slots.iter().partition(|slot| {
        slot.tasks
            .iter()
            .any(|task| tasks.iter().any(|it| it.id == task.id))
    });
    let delay = span(service.rollout_config().delay.as_ref(), Duration::ZERO);
    let moved = others.iter().filter(|slot| slot.tasks.len() > 1);
    let starts = moved
        .filter_map(|slot| slot.clean?.running_since.as_ref())
        .map(since_epoch);
    let due = starts.filter(|at| *at <= now).max().map(|at| at + delay);
    let obstacles = budget::obstacles(&mut pass, others, |pass, slot| {
        // A drained task serves on while its successor waits for the volumes.
        let serves =
            slot.dirty.is_some_and(|task| is_serving(task)) && slot.without_node(state).is_some();
        let waits = slot
            .clean
            .iter()
            .chain(&slot.dirty)
            .any(|task| awaits_move(task));
        !serves
            && !waits
            && (slot.is_in_progress()
                || budget::is_on_probation(pass, slot)
                || slot.dirty.is_some_and(|task| !is_serving(task)))
    });
    let is_own = |task: &Task| tasks.iter().any(|it| it.id == task.id) || awaits_move(task);
    let absent = pass.absent_members(&members::group(state, service), is_own);
    let awaited = absent
        .last()
        .filter(|_| own.len() > budget::remaining(&service.rollout_config(), absent.len()));
    let name = service.name();
    let message = if obstacles.is_paused {
        format!("another task of service {name} is failing")
    } else if obstacles.busy > 0
        && own.len() > budget::remaining(&service.rollout_config(), obstacles.busy)
    {
        format!("another task of service {name} is not healthy yet")
    } else if let Some(absence) = awaited {
        absence.to_string()
    } else if let Some(due) = due.filter(|due| *due > now) {
        pass.decision.wake(due);
        format!("the update delay of service {name} has not passed")
    } else {
        return Ok(());
    };
    Err(Wait {
        message,
        until: pass.decision.wake_at,
    })
}
