//! Judges whether the services of a stack run what was deployed. Pure.
//!
//! The leader derives a deployment's outcome from this. The CLI derives its progress lines from it,
//! and its exit status if the managers record no outcome.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::defaults::{NO_SUITABLE_NODE, UPDATE_MONITOR};
use crate::replace::is_up_to_date;
use crate::task_state::{self, is_terminal};
use crate::time::{since_epoch, span};
use crate::v1::service_mode::Mode;
use crate::v1::{
    DependencyCondition, DeployedService, DeploymentOutcome, RestartCondition, RestartPolicy,
    RunState, Service, ServiceSpec, Task, TaskState, TaskStatus, UpdateState, UpdateStatus,
};

/// Maximum timeout of a deployment.
const TIMEOUT_MAX: Duration = Duration::from_secs(24 * 3600);
/// Consecutive failures after which a slot with unlimited restarts counts as failing.
const ATTEMPTS: usize = 3;
/// Time without a node after which a task counts as failing, unless an update judges it.
const UNPLACED_MAX: Duration = Duration::from_secs(30);
/// A start time further in the future than this comes from a wrong clock, and is not waited for.
const SKEW_MAX: Duration = Duration::from_secs(10);

/// Checks the timeout of a deployment.
///
/// # Errors
/// Fails if it is zero or longer than a day.
pub fn check_timeout(timeout: Duration) -> Result<Duration, String> {
    match timeout.is_zero() || timeout > TIMEOUT_MAX {
        true => Err("the timeout must be more than 0s and at most 24h".to_owned()),
        false => Ok(timeout),
    }
}

impl DeploymentOutcome {
    /// The lowercase name, such as "rolled back"; empty if no outcome is recorded.
    #[must_use]
    pub fn word(self) -> &'static str {
        match self {
            Self::Unspecified => "",
            Self::Running => "running",
            Self::Succeeded => "succeeded",
            Self::Failed => "failed",
            Self::RollingBack => "rolling back",
            Self::RolledBack => "rolled back",
            Self::Superseded => "superseded",
        }
    }

    /// Whether the outcome will still change.
    #[must_use]
    pub fn is_open(self) -> bool {
        matches!(self, Self::Running | Self::RollingBack)
    }
}

impl ServiceSpec {
    /// The counter that is raised to replace tasks without another change.
    #[must_use]
    pub fn force_update(&self) -> u64 {
        self.task.as_ref().map_or(0, |task| task.force_update)
    }
}

impl Service {
    /// Whether a task that exits successfully stays ended.
    #[must_use]
    pub fn may_complete(&self) -> bool {
        self.is_job() || policy(self).condition() != RestartCondition::Any
    }

    /// Whether this is a job or one-shot service that must start no task, because a stack's rollback
    /// has restored its spec. A schedule stays in force.
    #[must_use]
    pub fn is_dormant(&self) -> bool {
        self.restored_revision != 0
            && !is_scheduled(self)
            && (self.current_run()).is_none_or(|run| run.state() != RunState::Complete)
    }
}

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
    at: Duration,
}

impl Assessment {
    fn new(phase: Phase, text: &str, task_id: &str) -> Self {
        Self {
            phase,
            text: text.to_owned(),
            task_id: task_id.to_owned(),
            ..Self::default()
        }
    }

    fn of_task(phase: Phase, task: &Task) -> Self {
        let error = task.status.as_ref().map(|status| status.err.as_str());
        let reason = task.reason().filter(|_| task.state() < TaskState::Running);
        let text = (error.filter(|error| !error.is_empty()))
            .or(reason.map(|reason| reason.message.as_str()))
            .unwrap_or(task_state::name(task.state()));
        Self::new(phase, text, &task.id)
    }

    fn of_failed_update(status: &UpdateStatus, tasks: &[&Task]) -> Self {
        let id = status.failed_task().unwrap_or_default();
        let text = match tasks.iter().find(|task| task.id == id && has_failed(task)) {
            Some(task) => format!(
                "{}: {}",
                status.message,
                Self::of_task(Phase::Failed, task).text
            ),
            None => status.message.clone(),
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
    let failing = in_phase(Phase::Failing).find(|one| is_settled && Some(one.at) >= started);
    in_phase(Phase::Failed).next().or(failing)
}

/// Returns the assessment that is furthest from done, preferably one that names a task.
#[must_use]
pub fn worst(all: &[Assessment]) -> Option<&Assessment> {
    all.iter()
        .max_by_key(|one| (one.phase, !one.task_id.is_empty(), one.at))
}

impl DeployedService {
    /// Describes the current version of `service`. `others` include the services that depend on it.
    pub fn of<'a>(service: &Service, others: impl Iterator<Item = &'a Service>) -> Self {
        let mut dependencies = others
            .flat_map(|other| &other.spec)
            .flat_map(|spec| &spec.depends_on);
        let is_awaited = service.may_complete()
            && dependencies.any(|it| {
                it.service == service.name() && it.condition() == DependencyCondition::Completed
            });
        Self {
            id: service.id.clone(),
            name: service.name().to_owned(),
            image: service
                .container()
                .map(|it| it.image.clone())
                .unwrap_or_default(),
            revision: service.revision,
            mode: service.spec.as_ref().and_then(|spec| spec.mode),
            force_update: service.spec.as_ref().map_or(0, ServiceSpec::force_update),
            must_complete: service.is_job() || is_awaited,
        }
    }

    /// Whether `service` has another spec for a reason other than the rollback of this version.
    #[must_use]
    pub fn is_superseded(&self, service: &Service) -> bool {
        service.id != self.id || service.revision > self.revision + u64::from(service.rolled_back)
    }

    /// Assesses `service` and its tasks against this version. The text names the service.
    #[must_use]
    pub fn assess(&self, service: Option<&Service>, tasks: &[&Task], now: Duration) -> Assessment {
        let mut found = match service {
            None => Assessment::new(Phase::Superseded, "removed", ""),
            Some(service) if self.is_superseded(service) => {
                Assessment::new(Phase::Superseded, "changed by a later request", "")
            }
            Some(service) if service.revision > self.revision => match &service.update_status {
                Some(status) => Assessment::of_failed_update(status, tasks),
                None => Assessment::new(Phase::Failed, "rolled back", ""),
            },
            Some(service) if is_scheduled(service) => Assessment::new(Phase::Done, "scheduled", ""),
            Some(service) if service.is_dormant() => {
                Assessment::new(Phase::Done, "not run again", "")
            }
            Some(service) => Subject {
                service,
                tasks,
                must_complete: self.must_complete,
                now,
            }
            .assess(),
        };
        found.text = format!("{}: {}", self.name, found.text);
        found
    }
}

/// A service that has the deployed spec.
struct Subject<'a> {
    service: &'a Service,
    tasks: &'a [&'a Task],
    must_complete: bool,
    now: Duration,
}

impl Subject<'_> {
    fn assess(&self) -> Assessment {
        if let Some(hook) = self.hook() {
            return hook;
        }
        let run = self.service.current_run();
        if run.is_some_and(|run| run.state() == RunState::Complete) {
            return Assessment::new(Phase::Done, "complete", "");
        }
        let slots = self.slots();
        let total = match self.service.mode() {
            Mode::Replicated(mode) => mode.replicas.unwrap_or(1),
            Mode::ReplicatedJob(job) => job.total(),
            Mode::Global(_) | Mode::GlobalJob(_) => slots.len() as u64,
        };
        let ready = slots
            .iter()
            .filter(|slot| slot.phase == Phase::Done)
            .count() as u64;
        let mut found = worst(&slots).cloned().unwrap_or_default();
        if found.phase == Phase::Done && (ready != total || run.is_some()) {
            found = Assessment::new(Phase::Waiting, "waiting", "");
        }
        // An update stays paused even if all of its tasks recover.
        if let Some(paused) = self.update_in([UpdateState::Paused, UpdateState::RollbackPaused])
            && (found.phase != Phase::Done || self.has_old_placement())
        {
            return Assessment::of_failed_update(paused, self.tasks);
        }
        if run.is_some_and(|run| run.state() == RunState::Failed) {
            found.phase = Phase::Failed;
        } else if found.phase == Phase::Done {
            self.verify(&mut found);
        }
        found.text = format!("{ready}/{total} {}", found.text);
        found
    }

    /// Assesses the `pre_start` hook that the service waits for, once that has a task.
    fn hook(&self) -> Option<Assessment> {
        let step = self.service.pending_hook?;
        let attempts = self.tasks.iter().filter(|task| {
            task.hook() == Some(step) && task.spec_version == self.service.spec_version
        });
        let task = *attempts.max_by_key(|task| created_at(task))?;
        let was_interrupted = task.status.iter().any(TaskStatus::is_ended_by_host);
        let mut found = match has_failed(task) && !was_interrupted {
            true => Assessment::of_task(Phase::Failed, task),
            false => self.unready(task, &[], true),
        };
        found.text = format!("pre_start hook {}: {}", step.number(), found.text);
        Some(found)
    }

    /// Holds back a service whose slots are all ready until its update and monitor period end.
    fn verify(&self, found: &mut Assessment) {
        let config = self
            .service
            .spec
            .as_ref()
            .and_then(|spec| match self.service.rolled_back {
                true => spec.rollback,
                false => spec.update,
            });
        let monitor = span(config.and_then(|it| it.monitor).as_ref(), UPDATE_MONITOR);
        let revised = self
            .service
            .revised_at
            .as_ref()
            .map_or(Duration::ZERO, since_epoch);
        let since = found.at.max(revised);
        let due = since.saturating_add(monitor);
        found.due = (due > self.now && since <= self.now + SKEW_MAX).then_some(due);
        let text = if found.due.is_some() || self.update().is_some() {
            found.phase = Phase::Verifying;
            "verifying that tasks are stable"
        } else {
            "converged"
        };
        text.clone_into(&mut found.text);
    }

    /// Whether a task predates the placement rules, so that an update may have yet to move it.
    fn has_old_placement(&self) -> bool {
        let wanted = self
            .tasks
            .iter()
            .filter(|task| is_wanted(task) && !task.is_one_off());
        wanted
            .flat_map(|task| &task.spec)
            .any(|spec| spec.placement.as_ref() != self.service.placement())
    }

    /// Returns the status of the update or rollback in progress.
    fn update(&self) -> Option<&UpdateStatus> {
        self.update_in([UpdateState::Updating, UpdateState::RollbackStarted])
    }

    fn update_in(&self, states: [UpdateState; 2]) -> Option<&UpdateStatus> {
        self.service.update_status.as_ref().filter(|status| {
            states.contains(&status.state())
                && (status.spec_version.is_none()
                    || status.spec_version == self.service.spec_version)
        })
    }

    fn slots(&self) -> Vec<Assessment> {
        let run = self.service.current_run().map_or(0, |run| run.number);
        let mut slots: BTreeMap<(u64, &str), Vec<&Task>> = BTreeMap::new();
        for &task in self.tasks {
            if task.run == run && !task.is_one_off() && task.desired_state() != TaskState::Remove {
                let node = if task.slot == 0 {
                    task.node_id.as_str()
                } else {
                    ""
                };
                slots.entry((task.slot, node)).or_default().push(task);
            }
        }
        slots
            .into_values()
            .filter_map(|tasks| self.slot(tasks))
            .collect()
    }

    /// Assesses one slot. Returns `None` for a node that a global service has left.
    fn slot(&self, mut tasks: Vec<&Task>) -> Option<Assessment> {
        let service = self.service;
        tasks.sort_by_key(|task| (is_wanted(task), created_at(task)));
        let last = *tasks.last()?;
        let policy = policy(service);
        let is_limited = policy.condition() == RestartCondition::None || policy.max_attempts > 0;
        let has_completed =
            |task: &Task| task.state() == TaskState::Complete && service.may_complete();
        let has_finished = is_up_to_date(last, service)
            && (has_completed(last) || (is_limited && has_failed(last)));
        if last.slot == 0 && !is_wanted(last) && !has_finished {
            return None;
        }
        let has_outdated = tasks
            .iter()
            .any(|task| is_wanted(task) && !is_up_to_date(task, service));
        // Leave out the failures of an earlier deployment of the same spec.
        tasks.retain(|task| {
            task.spec_version == service.spec_version
                || ((is_wanted(task) || task.id == last.id) && is_up_to_date(task, service))
        });
        let waiting = || {
            Assessment::new(
                Phase::Waiting,
                self.update().map_or("waiting", |it| it.message.as_str()),
                "",
            )
        };
        let Some(&task) = tasks.last().filter(|task| !task.stranded) else {
            return Some(waiting());
        };
        let serves = is_wanted(task)
            && task.state() == TaskState::Running
            && task.status.as_ref().is_some_and(|status| status.healthy);
        if has_completed(task) || (serves && !self.must_complete) {
            let at = task
                .running_since
                .as_ref()
                .map_or(Duration::ZERO, since_epoch);
            return Some(match has_outdated {
                true => waiting(),
                false => Assessment {
                    at,
                    ..Assessment::default()
                },
            });
        }
        if is_limited && !is_wanted(task) && is_terminal(task.state()) && self.update().is_none() {
            return Some(Assessment::of_task(Phase::Failed, task));
        }
        Some(self.unready(task, &tasks, is_limited))
    }

    /// Assesses a slot whose latest attempt, `task`, is not ready yet.
    fn unready(&self, task: &Task, attempts: &[&Task], is_limited: bool) -> Assessment {
        let unplaced = task
            .reason()
            .filter(|reason| reason.code == NO_SUITABLE_NODE && task.state() == TaskState::Pending);
        if let Some(reason) = unplaced.filter(|_| task.is_one_off() || self.update().is_none()) {
            let due = reason.since.as_ref().map_or(created_at(task), since_epoch) + UNPLACED_MAX;
            return match due > self.now {
                true => Assessment {
                    due: Some(due),
                    ..Assessment::of_task(Phase::Waiting, task)
                },
                false => Assessment {
                    at: Duration::MAX,
                    ..Assessment::of_task(Phase::Failing, task)
                },
            };
        }
        if task.restarts == 0 {
            return match task.state() {
                state if state < TaskState::Assigned && unplaced.is_none() => Assessment {
                    task_id: String::new(),
                    ..Assessment::of_task(Phase::Waiting, task)
                },
                state if state < TaskState::Assigned || is_terminal(state) => {
                    Assessment::of_task(Phase::Waiting, task)
                }
                _ => Assessment::of_task(Phase::Starting, task),
            };
        }
        let ended: Vec<&Task> = attempts
            .iter()
            .copied()
            .filter(|it| is_terminal(it.state()))
            .collect();
        // `restarts` starts anew after a long attempt, which is no success for a task that must complete.
        let counted = ended
            .iter()
            .filter(|it| self.must_complete && has_failed(it))
            .count();
        let is_trying = matches!(task.state(), TaskState::Starting | TaskState::Running);
        let phase =
            match !is_limited && !is_trying && counted.max(task.restarts as usize) >= ATTEMPTS {
                true => Phase::Failing,
                false => Phase::Waiting,
            };
        Assessment {
            at: created_at(task),
            ..Assessment::of_task(phase, ended.last().copied().unwrap_or(task))
        }
    }
}

fn policy(service: &Service) -> RestartPolicy {
    service
        .task_spec()
        .and_then(|task| task.restart)
        .unwrap_or_default()
}

fn is_scheduled(service: &Service) -> bool {
    service
        .spec
        .as_ref()
        .is_some_and(|spec| spec.schedule.is_some())
}

fn is_wanted(task: &Task) -> bool {
    task.desired_state() <= TaskState::Running && !task.stranded
}

fn has_failed(task: &Task) -> bool {
    matches!(task.state(), TaskState::Failed | TaskState::Rejected)
}

fn created_at(task: &Task) -> Duration {
    task.meta
        .and_then(|meta| meta.created_at)
        .as_ref()
        .map_or(Duration::ZERO, since_epoch)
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

    #[test]
    fn a_failed_hook_fails_its_service_and_another_one_off_task_does_not() {
        let step = Some(crate::v1::HookStep::default());
        let service = Service {
            pending_hook: step,
            ..Service::default()
        };
        for (hook, expected) in [(step, (Phase::Failed, "t")), (None, (Phase::Waiting, ""))] {
            let mut task = Task {
                id: "t".to_owned(),
                slot: 1,
                ..Task::default()
            };
            task.one_off.get_or_insert_default().hook = hook;
            task.status
                .get_or_insert_default()
                .set_state(TaskState::Failed);
            let found = DeployedService::default().assess(Some(&service), &[&task], Duration::ZERO);
            assert_eq!((found.phase, found.task_id.as_str()), expected);
        }
    }

    #[test]
    fn a_timeout_is_bounded() {
        let valid = [0, 1, 86_400, 86_401].map(|it| check_timeout(Duration::from_secs(it)).is_ok());
        assert_eq!(valid, [false, true, true, false]);
    }
}
