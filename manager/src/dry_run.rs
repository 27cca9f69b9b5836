//! Dry runs: the real orchestrator and scheduler on a copy of the state, with simulated agents.
//!
//! Used for what-if queries and in tests. Pure: time advances only on request.

use std::collections::BTreeSet;
use std::time::Duration;

use swarm_proto::TaskId;
use swarm_proto::task_model::is_wanted;
use swarm_proto::task_state::is_terminal;
use swarm_proto::time::timestamp;
use swarm_proto::v1::{
    ContainerStatus, Readiness, StoreAction, Task, TaskState, TaskStatus, TaskStatusUpdate,
    Transaction, store_action,
};
use swarm_store::State;

use crate::leader::ActionGroup;
use crate::scheduler::Scheduler;
use crate::{moves, orchestrator};

/// Maximum number of orchestrator and scheduler rounds before the simulation gives up. Thousands of
/// tasks take several rounds.
const ROUNDS_MAX: usize = 1000;

/// A simulated agent: returns a task's next state, or `None` if the state does not change.
pub type SimulatedAgent<'a> = &'a dyn Fn(&Task) -> Option<TaskState>;

/// A simulated cluster.
#[derive(Debug)]
pub struct DryRun {
    pub(crate) state: State,
    pub(crate) now: Duration,
    pub(crate) scheduler: Scheduler,
    ids: u64,
    /// The earliest time at which a service needs another decision.
    pub(crate) wake_at: Option<Duration>,
    /// What the simulated agents report of a task that begins to run.
    pub(crate) readiness: Readiness,
}

impl DryRun {
    /// Starts from `state` at the time `now` since the Unix epoch.
    #[must_use]
    pub fn new(state: State, now: Duration) -> Self {
        Self {
            scheduler: Scheduler::new(&state),
            state,
            now,
            ids: 0,
            wake_at: None,
            readiness: Readiness::Checked,
        }
    }

    /// Returns an independent simulation that continues from this one's state and time.
    #[must_use]
    pub fn fork(&self) -> Self {
        Self {
            ids: self.ids,
            ..Self::new(self.state.clone(), self.now)
        }
    }

    /// Returns the current simulated state.
    #[must_use]
    pub fn state(&self) -> &State {
        &self.state
    }

    /// Applies the actions as one transaction.
    ///
    /// # Errors
    /// Fails, changing nothing, if the state machine rejects the actions.
    pub fn write(&mut self, actions: impl IntoIterator<Item = StoreAction>) -> Result<(), String> {
        let transaction = Transaction::new(actions.into_iter().collect(), "dry-run", self.now);
        let applied = self.state.apply(self.state.index() + 1, &transaction);
        let applied = applied.map_err(|rejection| rejection.message)?;
        self.state = applied.state;
        self.scheduler.observe(&applied.events);
        Ok(())
    }

    /// Runs the orchestrator once for every service.
    pub(crate) fn orchestrate(&mut self) -> Vec<ActionGroup> {
        let mut services: BTreeSet<String> = self.state.services().map(|s| s.id.clone()).collect();
        for task in self.state.tasks() {
            if !services.contains(&task.service_id) {
                services.insert(task.service_id.clone());
            }
        }
        self.wake_at = None;
        let mut groups = Vec::new();
        for service in services {
            let (state, ids) = (&self.state, &mut self.ids);
            let mut next = || {
                loop {
                    *ids += 1;
                    let id = format!("t{ids:05}");
                    // Skip IDs that are in use: the state may come from another dry run.
                    if state.task(&id).is_none() {
                        return TaskId::from(id);
                    }
                }
            };
            let decision = orchestrator::decide(&self.state, &service, self.now, &mut next);
            groups.extend(decision.groups);
            self.wake_at = [self.wake_at, decision.wake_at].into_iter().flatten().min();
            if decision.takes_turn {
                break;
            }
        }
        groups
    }

    /// Runs the orchestrator, the scheduler and the supervision of moves until they are idle.
    ///
    /// # Errors
    /// Fails if the state machine rejects a decision, or if the orchestrator and scheduler never
    /// become idle.
    pub fn run_managers(&mut self) -> Result<(), String> {
        for _ in 0..ROUNDS_MAX {
            let mut quiet = true;
            let moves = moves::run::decide(&self.state, self.now, |_| false);
            for group in moves.groups {
                self.write(group)?;
                quiet = false;
            }
            for group in self.orchestrate() {
                self.write(group)?;
                quiet = false;
            }
            self.wake_at = self.wake_at.into_iter().chain(moves.wake_at).min();
            let groups = self.scheduler.decide(&self.state, self.now);
            quiet &= groups.is_empty() && !self.scheduler.was_cut();
            for group in groups {
                self.write(group)?;
            }
            if quiet {
                return Ok(());
            }
        }
        Err("the dry run failed: the simulation does not converge".to_owned())
    }

    /// Advances the tasks of every ready node by one step. Returns whether any task advanced.
    ///
    /// # Errors
    /// Fails if the state machine rejects a status report.
    pub fn step_agents(&mut self, next: SimulatedAgent<'_>) -> Result<bool, String> {
        let ready = |task: &Task| {
            let node = self.state.node(&task.node_id);
            node.is_some_and(|node| node.is_ready())
        };
        let tasks = self.state.tasks();
        let steps = tasks.filter_map(|task| Some((task.id.clone(), next(task)?, ready(task))));
        let steps: Vec<_> = steps.filter(|(_, _, ready)| *ready).collect();
        for (id, state, _) in &steps {
            self.report(id, *state)?;
        }
        Ok(!steps.is_empty())
    }

    /// Reports a task's state as its agent would.
    ///
    /// # Errors
    /// Fails if the state machine rejects the report.
    pub fn report(&mut self, task_id: &str, state: TaskState) -> Result<(), String> {
        let exited = state == TaskState::Failed;
        let status = TaskStatus {
            timestamp: Some(timestamp(self.now)),
            state: state.into(),
            healthy: state == TaskState::Running,
            readiness: if state == TaskState::Running {
                self.readiness.into()
            } else {
                Readiness::Unspecified.into()
            },
            err: match state {
                TaskState::Rejected => "refused".to_owned(),
                _ => String::new(),
            },
            container: exited.then(|| ContainerStatus {
                exit_code: 1,
                ..ContainerStatus::default()
            }),
            ..TaskStatus::default()
        };
        self.write([StoreAction::from(store_action::Action::TaskStatus(
            TaskStatusUpdate {
                task_id: task_id.to_owned(),
                status: Some(status),
            },
        ))])
    }

    /// Runs managers and agents until nothing changes, without advancing the time.
    ///
    /// # Errors
    /// Fails if [`Self::run_managers`] or [`Self::step_agents`] does.
    pub fn settle(&mut self, next: SimulatedAgent<'_>) -> Result<(), String> {
        self.run_managers()?;
        while self.step_agents(next)? {
            self.run_managers()?;
        }
        Ok(())
    }

    /// Advances the simulated time by `span`. At each timer, runs managers and agents until nothing
    /// changes.
    ///
    /// # Errors
    /// Fails if [`Self::settle`] does.
    pub fn settle_for(&mut self, span: Duration, next: SimulatedAgent<'_>) -> Result<(), String> {
        let until = self.now + span;
        self.settle(next)?;
        while let Some(at) = self.wake_at
            && at <= until
        {
            self.now = self.now.max(at);
            self.settle(next)?;
        }
        self.now = until;
        self.settle(next)
    }
}

/// Returns the task's next state on an agent where nothing fails.
#[must_use]
pub fn healthy_agent(task: &Task) -> Option<TaskState> {
    let state = task.state();
    if is_terminal(state) || state < TaskState::Assigned {
        return None;
    }
    if !is_wanted(task) {
        return Some(TaskState::Shutdown);
    }
    match state {
        TaskState::Running => task.hook().map(|_| TaskState::Complete),
        TaskState::Starting => Some(TaskState::Running),
        TaskState::Ready if task.desired_state() == TaskState::Running => Some(TaskState::Starting),
        TaskState::Ready => None,
        TaskState::Preparing => Some(TaskState::Ready),
        _ => Some(TaskState::Preparing),
    }
}
