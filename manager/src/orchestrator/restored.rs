//! The work that was in progress in a restored backup. It may have ended since, and what it needs may
//! not be back yet, so its failures prove nothing.

use std::collections::BTreeMap;
use std::time::Duration;

use swarm_proto::blocker::Blocker;
use swarm_proto::rollout::{reached, stores};
use swarm_proto::time::{since_epoch, span};
use swarm_proto::v1::service_mode::Mode;
use swarm_proto::v1::{JobRun, RunState, Service, Task, TaskState};
use swarm_store::State;

use super::Decision;
use super::hold::{Hold, is_held};
use super::slot::SlotKey;
use super::view::{ended_by_program, is_live, is_serving, updated_at};

/// How long a service that a job does not name may take to start before the job runs anyway,
/// in addition to the start period of its health check.
const START_MAX: Duration = Duration::from_secs(120);

/// Whether the service's current version has come with a backup. Its update has no failure action.
pub(super) fn is_restored(state: &State, service: &Service) -> bool {
    service
        .spec_version
        .is_some_and(|it| state.was_restored(it.index))
}

/// Whether the task should run, but is on no Ready node.
pub(crate) fn awaits_node(state: &State, task: &Task) -> bool {
    task.desired_state() == TaskState::Running
        && task.state() <= TaskState::Running
        && state.node(&task.node_id).is_none_or(|it| !it.is_ready())
}

/// Holds back an unfinished hook or run of a job until the services that it may need are back.
pub(crate) fn awaited(
    state: &State,
    service: &Service,
    now: Duration,
    decision: &mut Decision,
) -> Option<Hold> {
    let is_unfinished = |run: &JobRun| {
        (run.state() == RunState::Running || is_interrupted(state, service, run))
            && run
                .started_at
                .iter()
                .any(|at| since_epoch(at).as_secs() <= state.restored_at().as_secs())
    };
    let has_work =
        service.pending_hook.is_some() || service.current_run().is_some_and(is_unfinished);
    if !has_work || !is_restored(state, service) {
        return None;
    }
    let is_absent = |other: &&Service| {
        let tasks = || state.tasks_of_service(&other.id);
        // Between two versions, its task is only prepared. A held one may wait for this service.
        let is_due = |task: &Task| is_live(task) && !is_held(task);
        tasks().any(|it| is_due(it)) && !tasks().any(|it| is_serving(it) && !awaits_node(state, it))
    };
    let named = reached(state, service).into_iter().find(is_absent);
    let other = named.or_else(|| {
        let mut absent = stores(state, service).into_iter().filter(is_absent);
        absent.find(|other| is_first_start(state, other, now, decision))
    })?;
    decision.waits_for.push(other.name().to_owned());
    Some(Hold {
        object: Blocker::Service(&other.id).to_string(),
        message: format!("waits for {} to return after the restore", other.name()),
        ..Hold::default()
    })
}

/// Whether a failed run has a slot that no program has ended. A run whose task went with its node
/// counts as failed, until that task is replaced.
fn is_interrupted(state: &State, service: &Service, run: &JobRun) -> bool {
    if run.state() != RunState::Failed {
        return false;
    }
    let mut has_ended: BTreeMap<SlotKey<'_>, bool> = BTreeMap::new();
    for task in state.tasks_of_service(&service.id) {
        if task.run == run.number {
            *has_ended.entry(SlotKey::of(task)).or_default() |= ended_by_program(task);
        }
    }
    let slots_min = match service.mode() {
        Mode::ReplicatedJob(job) => job.total(),
        _ => 1,
    };
    (has_ended.len() as u64) < slots_min || has_ended.values().any(|has_ended| !has_ended)
}

/// Whether the service's first start after the restore may still succeed. If not, the service may
/// itself need the job, as an application needs its migration.
fn is_first_start(
    state: &State,
    service: &Service,
    now: Duration,
    decision: &mut Decision,
) -> bool {
    let restored_at = state.restored_at();
    let tasks = || state.tasks_of_service(&service.id);
    // A rejection may only mean that an image or a volume is not back yet.
    let has_exited = |task: &Task| ended_by_program(task) && task.state() != TaskState::Rejected;
    if tasks().any(|it| has_exited(it) && updated_at(it) > restored_at) {
        return false;
    }
    let started = tasks()
        .filter(|it| is_live(it) && it.state() >= TaskState::Starting && !awaits_node(state, it))
        .map(|it| updated_at(it).max(restored_at));
    let check = service.container().and_then(|it| it.healthcheck.as_ref());
    let start_period = span(
        check.and_then(|it| it.start_period.as_ref()),
        Duration::ZERO,
    );
    let limit = START_MAX.saturating_add(start_period);
    let Some(end) = started.min().map(|at| at.saturating_add(limit)) else {
        return true;
    };
    if now < end {
        decision.wake(end);
    }
    now < end
}
