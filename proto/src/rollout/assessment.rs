//! The result of an assessment, and how several results combine.

use std::time::Duration;

use super::model::has_failed;
use crate::task_state;
use crate::v1::{Task, TaskState, UpdateState, UpdateStatus};

/// How far a service or a slot is, from best to worst.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Phase {
    /// It runs what was deployed, or has completed.
    #[default]
    Done,
    /// A later request has changed or removed it.
    Superseded,
    /// It runs, but not yet for its monitor period.
    Verifying,
    /// It waits for its turn, a dependency, a node or a restart.
    Waiting,
    /// A first attempt is under way on a node.
    Starting,
    /// It keeps failing, but is still retried.
    Failing,
    /// It has failed for good.
    Failed,
}

/// The assessment of a service or a slot. Times count from the Unix epoch.
#[derive(Clone, Debug, Default)]
pub struct Assessment {
    /// How far it is.
    pub phase: Phase,
    /// A description for users.
    pub text: String,
    /// The task whose log may explain a failure or a delay; empty if there is none.
    pub task_id: String,
    /// When the phase changes even if no object does.
    pub due: Option<Duration>,
    /// When it last failed if it is failing, and otherwise when it began to run.
    pub(super) at: Duration,
    /// Whether a service that it needs fails too.
    pub(super) is_consequence: bool,
    /// These two are as in [`crate::v1::ServiceAssessment`].
    pub(super) ready_slots: u64,
    pub(super) failed_tasks: Vec<String>,
}

impl Assessment {
    pub(super) fn new(phase: Phase, text: &str, task_id: &str) -> Self {
        Self {
            phase,
            text: text.to_owned(),
            task_id: task_id.to_owned(),
            ..Self::default()
        }
    }

    pub(super) fn of_task(phase: Phase, task: &Task) -> Self {
        let error = task.status.as_ref().map(|status| status.err.as_str());
        let reason = task
            .reason()
            .filter(|_| task.state() < TaskState::Running && !task.reports_bound_volume());
        let text = error
            .filter(|error| !error.is_empty())
            .or(reason.map(|reason| reason.message.as_str()))
            .or(task.port_wait())
            .unwrap_or(task_state::name(task.state()));
        Self::new(phase, text, &task.id)
    }

    pub(super) fn of_failed_update(status: &UpdateStatus, tasks: &[&Task]) -> Self {
        let id = status.failed_task().unwrap_or_default();
        let message = match status.state() {
            UpdateState::RollbackCompleted if !status.rollback_cause.is_empty() => {
                &status.rollback_cause
            }
            _ => &status.message,
        };
        let task = tasks.iter().find(|task| task.id == id && has_failed(task));
        let error = task.map(|task| Self::of_task(Phase::Failed, task).text);
        let text = match error.filter(|error| !message.ends_with(error)) {
            Some(error) => format!("{message}: {error}"),
            None => message.clone(),
        };
        Self::new(Phase::Failed, &text, id)
    }
}

/// Returns the assessment that fails a deployment. A service that is still retried may only lack
/// another one, so it counts once it has failed after all others have started.
#[must_use]
pub fn failure(all: &[Assessment]) -> Option<&Assessment> {
    let in_phase = |phase: Phase| all.iter().filter(move |one| one.phase == phase);
    let started = all
        .iter()
        .filter(|one| one.phase <= Phase::Verifying)
        .map(|one| one.at)
        .max();
    let is_settled = in_phase(Phase::Starting).next().is_none();
    let failing = in_phase(Phase::Failing).filter(|one| is_settled && Some(one.at) >= started);
    in_phase(Phase::Failed)
        .chain(failing)
        .min_by_key(|one| one.is_consequence)
}

/// Returns the assessment that is furthest from done, preferably one that names a task.
#[must_use]
pub fn worst(all: &[Assessment]) -> Option<&Assessment> {
    all.iter()
        .max_by_key(|one| (one.phase, !one.task_id.is_empty(), one.at))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_crash_loop_counts_only_after_the_other_services_have_started() {
        let one = |phase, at| Assessment {
            phase,
            at: Duration::from_secs(at),
            ..Assessment::default()
        };
        for (other, fails) in [
            (one(Phase::Starting, 0), false),
            (one(Phase::Done, 11), false),
            (one(Phase::Done, 9), true),
            (one(Phase::Waiting, 0), true),
        ] {
            let all = [one(Phase::Failing, 10), other];
            assert_eq!(failure(&all).is_some(), fails, "{all:?}");
        }
    }
}
