//! Jobs: services whose tasks run to completion. Pure functions shared by the Raft state machine,
//! the orchestrator and the CLI.

use prost_types::Timestamp;

use crate::v1::service_mode::Mode;
use crate::v1::{JobRun, Overlap, ReplicatedJob, RunState, Service, ServiceSpec, Task, TaskState};

/// Number of runs retained per job.
pub const RUNS_KEPT: usize = 10;

impl ReplicatedJob {
    /// How many tasks run at the same time.
    #[must_use]
    pub fn at_once(&self) -> u64 {
        self.max_concurrent.unwrap_or(1)
    }

    /// How many tasks must complete successfully in a run.
    #[must_use]
    pub fn total(&self) -> u64 {
        self.total_completions.unwrap_or_else(|| self.at_once())
    }
}

impl ServiceSpec {
    /// Whether the service is a job.
    #[must_use]
    pub fn is_job(&self) -> bool {
        let mode = self.mode.and_then(|mode| mode.mode);
        matches!(mode, Some(Mode::ReplicatedJob(_) | Mode::GlobalJob(_)))
    }
}

impl JobRun {
    /// Marks the run as superseded by a later run, unless it has already ended.
    pub fn replace(&mut self, at: Option<Timestamp>) {
        if self.state() == RunState::Running {
            self.set_state(RunState::Replaced);
            self.ended_at = at;
        }
    }
}

impl Service {
    /// The job's current run: the one started last.
    #[must_use]
    pub fn current_run(&self) -> Option<&JobRun> {
        self.runs.last()
    }

    /// Whether runs may overlap. At most [`RUNS_KEPT`] runs are active at once.
    #[must_use]
    pub fn runs_may_overlap(&self) -> bool {
        let schedule = self.spec.as_ref().and_then(|spec| spec.schedule.as_ref());
        schedule.is_some_and(|schedule| schedule.overlap() == Overlap::Allow)
    }

    /// Starts a new run, which replaces an active one unless runs may overlap. `due_at` is the
    /// scheduled time, or `None` for a manual run.
    pub fn begin_run(&mut self, at: Option<Timestamp>, due_at: Option<Timestamp>) {
        if !self.runs_may_overlap() {
            self.runs.iter_mut().for_each(|run| run.replace(at));
        }
        let numbers = self.runs.iter().map(|run| run.number);
        self.runs.push(JobRun {
            number: numbers.max().unwrap_or(0) + 1,
            started_at: at,
            due_at,
            ..JobRun::default()
        });
        self.prune_runs();
    }

    /// Records that a scheduled run was skipped.
    pub fn skip_run(&mut self, at: Option<Timestamp>, due_at: Option<Timestamp>) {
        // Insert the skipped run before the last one, because the last counts as the current run.
        let before_the_last = self.runs.len().saturating_sub(1);
        let skipped = JobRun {
            state: RunState::Skipped.into(),
            ended_at: at,
            due_at,
            ..JobRun::default()
        };
        self.runs.insert(before_the_last, skipped);
        self.prune_runs();
    }

    fn prune_runs(&mut self) {
        let surplus = self.runs.len().saturating_sub(RUNS_KEPT);
        self.runs.drain(..surplus);
    }
}

impl Task {
    /// The desired state for display. For a job's task, COMPLETE is shown instead of RUNNING.
    #[must_use]
    pub fn shown_desired_state(&self) -> TaskState {
        let wanted = self.desired_state();
        let is_complete = wanted == TaskState::Shutdown && self.state() == TaskState::Complete;
        if self.run > 0 && (wanted == TaskState::Running || is_complete) {
            TaskState::Complete
        } else {
            wanted
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_run_replaces_the_previous_one_and_ten_are_retained() {
        let mut job = Service::default();
        job.begin_run(None, None);
        job.begin_run(None, None);
        assert_eq!(job.runs[0].state(), RunState::Replaced);
        job.skip_run(None, None);
        let seen = |job: &Service| -> Vec<(u64, RunState)> {
            let runs = job.runs.iter();
            runs.map(|run| (run.number, run.state())).collect()
        };
        use RunState::{Replaced, Running, Skipped};
        assert_eq!(seen(&job), [(1, Replaced), (0, Skipped), (2, Running)]);
        for _ in 0..20 {
            job.begin_run(None, None);
        }
        assert_eq!(job.runs.len(), RUNS_KEPT);
        assert_eq!(job.current_run().map(|run| run.number), Some(22));
    }
}
