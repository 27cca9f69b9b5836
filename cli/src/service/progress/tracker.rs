//! Tracks a service and its tasks from watch events, and computes the progress lines. No I/O.

use std::collections::{BTreeMap, BTreeSet};

use swarm_proto::defaults::NO_SUITABLE_NODE;
use swarm_proto::replace::is_up_to_date;
use swarm_proto::task_model::fills_slot;
use swarm_proto::task_state;
use swarm_proto::v1::service_mode::Mode;
use swarm_proto::v1::{
    Cause, Object, RestartCondition, RunState, Service, Task, TaskState, TaskStatus, UpdateState,
    UpdateStatus, WatchAction, WatchEvent, object,
};

use crate::output;
use crate::service::{common, host};
use crate::tasks::{created, slot_key, task_error};

/// Maximum number of slots for which individual progress bars are shown.
const BARS_MAX: u64 = 20;
/// Width of a progress bar, in characters.
const BAR: usize = 50;

/// The task states that a progress bar steps through, in order.
const STEPS: [TaskState; 9] = [
    TaskState::New,
    // `New` appears twice to stand in for Docker's "allocated" state, so bars match Docker's.
    TaskState::New,
    TaskState::Pending,
    TaskState::Assigned,
    TaskState::Accepted,
    TaskState::Preparing,
    TaskState::Ready,
    TaskState::Starting,
    TaskState::Running,
];

/// The observed state of one service and its tasks.
#[derive(Debug)]
pub(super) struct Progress {
    /// Watch events that carry an older version of the service than this one are ignored.
    version: u64,
    id: String,
    service: Option<Service>,
    tasks: BTreeMap<String, Task>,
    one_offs: BTreeMap<String, Task>,
    removed: bool,
    /// The revision (version number) of the service's spec that the CLI waits to see rolled out.
    revision: u64,
    /// The reason that the update was rolled back.
    failure: String,
}

/// The lines to display, and whether they show every task as running.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct View {
    /// The lines in display order, each as a key (to redraw it in place) and its text.
    pub(super) lines: Vec<(String, String)>,
    pub(super) converged: bool,
}

impl Progress {
    pub(super) fn new(service: &Service) -> Self {
        Self {
            version: service.version(),
            id: service.id.clone(),
            service: None,
            tasks: BTreeMap::new(),
            one_offs: BTreeMap::new(),
            removed: false,
            revision: service.revision,
            failure: String::new(),
        }
    }

    pub(super) fn take(&mut self, event: WatchEvent) {
        let gone = event.action() == WatchAction::Remove;
        match event.object.and_then(|Object { object }| object) {
            Some(object::Object::Service(service)) if service.id == self.id => {
                self.removed |= gone;
                if service.version() >= self.version {
                    self.service = Some(service);
                    // The status has the cause only while the rollback lasts.
                    self.rollback_reason();
                }
            }
            Some(object::Object::Task(task)) if task.service_id == self.id => {
                let tasks = if task.is_one_off() {
                    &mut self.one_offs
                } else {
                    &mut self.tasks
                };
                if gone {
                    tasks.remove(&task.id);
                } else {
                    tasks.insert(task.id.clone(), task);
                }
            }
            _ => {}
        }
    }

    /// Returns the up-to-date tasks that should run or belong to a job's current run, newest first.
    pub(super) fn current_tasks(&self) -> Vec<&Task> {
        let Some(service) = &self.service else {
            return Vec::new();
        };
        let is_current = |task: &&Task| match service.current_run() {
            Some(run) => task.run == run.number,
            None => fills_slot(task) && is_up_to_date(task, service),
        };
        let mut tasks: Vec<&Task> = self.tasks.values().filter(is_current).collect();
        tasks.sort_by_key(|task| std::cmp::Reverse(created(task)));
        tasks
    }

    pub(super) fn forget_tasks(&mut self) {
        self.tasks.clear();
        self.one_offs.clear();
    }

    /// Returns whether the service is a scheduled job that has not run yet.
    pub(super) fn awaits_first_run(&self) -> bool {
        let service = self.service.as_ref();
        self.is_job() && service.is_some_and(|service| service.current_run().is_none())
    }

    pub(super) fn is_job(&self) -> bool {
        self.service.as_ref().is_some_and(Service::is_job)
    }

    /// Fails if waiting is pointless: the service was removed, a job failed, or its update paused.
    pub(super) fn end(&self) -> Result<(), String> {
        if self.removed {
            return Err(format!("service {} was removed", self.id));
        }
        let run = self.service.as_ref().and_then(Service::current_run);
        if let Some(run) = run.filter(|run| run.state() == RunState::Failed) {
            let mut tasks = self.tasks.values().filter(|task| task.run == run.number);
            let why = tasks.find_map(|task| Some(task_error(task)).filter(|why| !why.is_empty()));
            return Err(format!("job failed: {}", why.unwrap_or_default()));
        }
        let update = self
            .service
            .as_ref()
            .and_then(|service| service.update_status.as_ref());
        match update.filter(|update| self.is_current(update)) {
            Some(update) if update.state() == UpdateState::Paused => Err(format!(
                "service update paused: {}",
                self.with_cause(update)
            )),
            Some(update) if update.state() == UpdateState::RollbackPaused => Err(format!(
                "service rollback paused: {}",
                self.with_cause(update)
            )),
            Some(update)
                if update.state() == UpdateState::Completed
                    && update
                        .spec_version
                        .is_some_and(|it| it.index == self.version) =>
            {
                self.check_placed()
            }
            _ => Ok(()),
        }
    }

    /// Describes the failed hook of a job or a first version, which have no update to pause.
    pub(super) fn hook_failure(&self) -> Option<String> {
        let service = self.service.as_ref()?;
        let step = service.pending_hook?;
        if !service.is_job()
            && self
                .tasks
                .values()
                .any(|task| task.state() > TaskState::Pending)
        {
            return None;
        }
        let failed = self.one_offs.values().find(|task| {
            task.hook() == Some(step)
                && task.spec_version == service.spec_version
                && matches!(task.state(), TaskState::Failed | TaskState::Rejected)
                && !task.status.iter().any(TaskStatus::is_ended_by_host)
        })?;
        Some(format!(
            "pre_start hook {} has failed: {}: `swarm service logs {}` shows its output",
            step.number(),
            task_error(failed),
            service.name()
        ))
    }

    /// Fails if an update has completed without a slot for which there is no node.
    fn check_placed(&self) -> Result<(), String> {
        let mut reasons = self.current_tasks().into_iter().filter_map(Task::reason);
        match reasons.find(|reason| reason.code == NO_SUITABLE_NODE) {
            Some(reason) => Err(format!(
                "the running tasks are updated, but a task is still pending: {}",
                reason.message
            )),
            None => Ok(()),
        }
    }

    /// Returns the update's status message. If a task has failed, appends its error.
    fn with_cause(&self, update: &UpdateStatus) -> String {
        let mut tasks = self.tasks.values();
        let cause = tasks
            .find(|task| update.failed_task() == Some(&task.id))
            // The message already says why a task is pending.
            .filter(|task| task.state() != TaskState::Pending)
            .map(task_error);
        match cause.filter(|cause| !cause.is_empty()) {
            Some(cause) => format!("{}: {cause}", update.message),
            None => update.message.clone(),
        }
    }

    /// Returns why the update failed, from the events seen so far; `None` unless it rolled back.
    pub(super) fn rollback_reason(&mut self) -> Option<&str> {
        let service = self.service.as_ref()?;
        if !service.rolled_back || service.revision <= self.revision {
            return None;
        }
        let update = service.update_status.as_ref()?;
        if update.state() == UpdateState::RollbackStarted || self.failure.is_empty() {
            self.failure = self.with_cause(update);
        }
        Some(&self.failure)
    }

    /// Returns the service as it was last seen.
    pub(super) fn service(&self) -> Option<&Service> {
        self.service.as_ref()
    }

    fn is_current(&self, update: &UpdateStatus) -> bool {
        let spec_version = self
            .service
            .as_ref()
            .and_then(|service| service.spec_version);
        update.spec_version.is_none() || update.spec_version == spec_version
    }

    pub(super) fn view(&self) -> View {
        let Some(service) = &self.service else {
            return View::default();
        };
        if self.is_job() {
            return self.view_of_job(service);
        }
        let mut view = self.view_of_slots(service);
        let update = service
            .update_status
            .as_ref()
            .filter(|it| self.is_current(it));
        let in_progress = [UpdateState::Updating, UpdateState::RollbackStarted];
        if let Some(update) = update.filter(|it| in_progress.contains(&it.state())) {
            view.converged = false;
            if (update.blocked || !update.awaited_member.is_empty())
                && let Some((_, overall)) = view.lines.first_mut()
            {
                *overall = format!("overall progress: {}", update.message);
            }
        }
        view
    }

    fn view_of_slots(&self, service: &Service) -> View {
        let wanted = service.spec.as_ref().map_or(Some(1), common::replicas);
        // The newest live task of each slot (or of each node, for a global service).
        let mut slots: BTreeMap<(u64, &str), &Task> = BTreeMap::new();
        let live: Vec<_> = self
            .tasks
            .values()
            .filter(|task| fills_slot(task))
            .collect();
        for &task in &live {
            let slot_key = slot_key(task);
            let newer = slots
                .get(&slot_key)
                .is_none_or(|old| created(task) > created(old));
            if newer {
                slots.insert(slot_key, task);
            }
        }
        let total = wanted.unwrap_or(slots.len() as u64);
        if wanted.is_none() && total == 0 {
            // A global service with no eligible node counts as converged. Otherwise the command
            // would wait indefinitely for such a node to join.
            let text =
                "overall progress: no node is currently eligible for this service".to_owned();
            return View {
                lines: vec![("overall".to_owned(), text)],
                converged: true,
            };
        }
        let finished = (1..=wanted.unwrap_or(0))
            .filter(|slot| !slots.contains_key(&(*slot, "")) && self.has_finished(service, *slot))
            .count() as u64;
        let running = slots
            .values()
            .filter(|task| task.state() == TaskState::Running && task.port_wait().is_none())
            .filter(|task| is_up_to_date(task, service))
            .count() as u64
            + finished;
        let mut lines = vec![(
            "overall".to_owned(),
            format!("overall progress: {running} out of {total} tasks"),
        )];
        if total <= BARS_MAX {
            match wanted {
                Some(total) => {
                    for slot in 1..=total {
                        let text = self.bar(service, slots.get(&(slot, "")).copied(), (slot, ""));
                        lines.push((format!("{slot}"), format!("{slot}/{total}: {text}")));
                    }
                }
                None => {
                    for ((_, node), task) in &slots {
                        let text = self.bar(service, Some(task), (0, node));
                        lines.push((
                            (*node).to_owned(),
                            format!("{}: {text}", output::short(node)),
                        ));
                    }
                }
            }
        }
        View {
            lines,
            converged: running == total && live.len() as u64 + finished == total,
        }
    }

    /// Returns the progress of a job's current run, in Docker's wording.
    fn view_of_job(&self, service: &Service) -> View {
        let spec = service.spec.clone().unwrap_or_default();
        let Some(run) = service.current_run() else {
            let when = spec.schedule.as_ref().map(host::show);
            let text = format!("waiting for the first run: {}", when.unwrap_or_default());
            return View {
                lines: vec![("job".to_owned(), text)],
                converged: true,
            };
        };
        let of_run = || self.tasks.values().filter(|task| task.run == run.number);
        let in_state = |wanted| of_run().filter(move |task| task.state() == wanted).count() as u64;
        let slots: BTreeSet<_> = of_run().map(slot_key).collect();
        let total = common::replicas(&spec).unwrap_or(slots.len() as u64);
        let (done, running) = (in_state(TaskState::Complete), in_state(TaskState::Running));
        let at_once = match spec.mode() {
            Mode::ReplicatedJob(job) => job.at_once().min(total - done.min(total)),
            _ => total - done.min(total),
        };
        let mut lines = vec![
            (
                "job".to_owned(),
                format!("job progress: {done} out of {total} complete"),
            ),
            (
                "active".to_owned(),
                format!("active tasks: {running} out of {at_once} tasks"),
            ),
        ];
        for at in slots
            .iter()
            .take(if total <= BARS_MAX { usize::MAX } else { 0 })
        {
            let tasks = of_run().filter(|task| slot_key(task) == *at);
            let last = tasks.max_by_key(|task| created(task));
            let text = match last {
                Some(task) if task.state() == TaskState::Complete => "complete".to_owned(),
                task => self.bar(service, task.filter(|task| fills_slot(task)), *at),
            };
            let name = match at {
                (0, node) => output::short(node).to_owned(),
                (slot, _) => format!("{slot}/{total}"),
            };
            lines.push((name.clone(), format!("{name}: {text}")));
        }
        View {
            lines,
            converged: run.state() == RunState::Complete,
        }
    }

    /// Returns whether the slot's last task has ended and the restart policy will not replace it.
    fn has_finished(&self, service: &Service, slot: u64) -> bool {
        let restart = service.task_spec().and_then(|task| task.restart.as_ref());
        let again = restart.map_or(RestartCondition::Any, |restart| restart.condition());
        let here = self.tasks.values().filter(|task| task.slot == slot);
        let last = here.max_by_key(|task| created(task));
        again != RestartCondition::Any
            && last.is_some_and(|task| {
                let ended = task.state();
                let done = ended == TaskState::Complete
                    || (ended == TaskState::Failed && again == RestartCondition::None);
                done && is_up_to_date(task, service)
            })
    }

    fn bar(&self, service: &Service, task: Option<&Task>, at: (u64, &str)) -> String {
        let error = match task {
            Some(task) if task.state() == TaskState::Running => {
                task.port_wait().unwrap_or_default().to_owned()
            }
            // Leave out the retry delay, since it keeps changing. `service ps` shows it.
            Some(task) if task.diagnosis().cause() == Cause::RetryDelayed => {
                task.diagnosis().summary
            }
            Some(task) if !task_error(task).is_empty() => task_error(task),
            // While a replacement waits to start, show the error of the task that failed before it.
            _ => self
                .tasks
                .values()
                .filter(|old| {
                    slot_key(old) == at && !fills_slot(old) && is_up_to_date(old, service)
                })
                .max_by_key(|old| created(old))
                .map(task_error)
                .unwrap_or_default(),
        };
        if !error.is_empty() {
            return error;
        }
        let Some(task) = task else {
            return String::new();
        };
        let state = task.state();
        let rank = STEPS
            .iter()
            .rposition(|step| *step == state)
            .map_or(STEPS.len(), |index| {
                if state == TaskState::New {
                    1
                } else {
                    index + 1
                }
            });
        let done = BAR * rank / STEPS.len();
        format!(
            "{:<9} [{}>{}]",
            task_state::name(state),
            "=".repeat(done),
            " ".repeat(BAR - done)
        )
    }
}

#[cfg(test)]
mod tests;
