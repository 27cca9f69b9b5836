//! The state of one replica, derived from the current and earlier tasks of its slot.

use std::sync::Arc;
use std::time::Duration;

use swarm_manager::orchestrator::node_down::kept_until;
use swarm_manager::orchestrator::view::{
    WAITS_FOR_ROOM, created_at, ended_by_itself, has_ended, is_lost, is_serving, is_wanted, ran_for,
};
use swarm_proto::defaults::{RESTART_DELAYED, WAITS_FOR_SERVICE};
use swarm_proto::task_model::is_counted;
use swarm_proto::task_restart::STABLE_AFTER;
use swarm_proto::time::since_epoch;
use swarm_proto::v1::{Diagnosis, RestartCondition, RestartPolicy, Task, TaskState, TaskStatus};
use swarm_proto::volume_state::WAITS_FOR_VOLUME;
use swarm_proto::writers::WAITS_FOR_WRITER;

use crate::display::{count, for_duration, format_duration};
use crate::view::View;

/// Reason code for a service whose program exits successfully instead of staying up.
const ENDED: &str = "ended";
/// Reason code for a failure without a more specific code.
const TASK_FAILED: &str = "task-failed";

/// The state of one replica.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ReplicaState {
    /// Whether the replica is in its desired state.
    pub healthy: bool,
    /// Whether a task is running, healthy or not.
    pub runs: bool,
    /// Whether the problem is that a task has failed.
    pub failed: bool,
    /// The reason code; empty if healthy.
    pub code: String,
    /// Refines `code`.
    pub diagnosis: Diagnosis,
    /// A short description of the problem, such as "exit code 1"; empty if healthy. It omits
    /// durations, so that it does not change over time.
    pub brief: String,
    /// The description shown after the task's name, such as "runs on h1 for 5 min".
    pub text: String,
}

impl ReplicaState {
    /// Returns whether the state resolves without user action.
    #[must_use]
    pub fn is_transient(&self) -> bool {
        let codes = [
            "starting",
            "replacing",
            "stopping",
            "pending",
            WAITS_FOR_SERVICE,
        ];
        !self.failed && codes.contains(&self.code.as_str())
    }

    fn healthy(text: String) -> Self {
        Self {
            healthy: true,
            text,
            ..Self::default()
        }
    }

    fn failure(code: &str, brief: &str, text: String) -> Self {
        Self {
            failed: true,
            ..Self::problem(code, brief, text)
        }
    }

    fn with(self, diagnosis: Diagnosis) -> Self {
        Self { diagnosis, ..self }
    }

    fn problem(code: &str, brief: &str, text: String) -> Self {
        Self {
            code: code.to_owned(),
            brief: brief.to_owned(),
            text,
            ..Self::default()
        }
    }
}

/// Sorts tasks by creation time, oldest first.
pub(crate) fn by_age<'a>(tasks: impl IntoIterator<Item = &'a Arc<Task>>) -> Vec<&'a Arc<Task>> {
    let mut tasks: Vec<_> = tasks.into_iter().collect();
    tasks.sort_by_key(|task| (created_at(task), task.restarts, task.id.clone()));
    tasks
}

/// Returns the slot's current task.
pub(crate) fn current<'a>(tasks: &[&'a Arc<Task>]) -> Option<&'a Arc<Task>> {
    let mut newest_first = tasks.iter().rev();
    newest_first
        .find(|task| is_wanted(task) && !has_ended(task))
        .copied()
}

/// Returns the slot's failed tasks, newest first.
pub(crate) fn failures<'a>(tasks: &[&'a Arc<Task>]) -> Vec<&'a Arc<Task>> {
    // Completion is not a failure for a job's task (`run > 0`), only for a service's task.
    let is_right = |task: &Task| task.state() == TaskState::Complete && task.run > 0;
    let failed = |task: &&&Arc<Task>| ended_by_itself(task) && !is_right(task);
    tasks.iter().rev().filter(failed).copied().collect()
}

/// Counts the restarts that led to `task` since a task of its slot last ran stably. The task's own
/// count may be higher: it is never reset if the policy has a maximum of attempts but no window.
pub(crate) fn restarts_in_a_row(task: &Task, tasks: &[&Arc<Task>]) -> u32 {
    let earlier = failures(tasks).into_iter().filter(|old| old.id != task.id);
    let mut counted = earlier.zip(1..task.restarts);
    let stable = counted.find(|(old, _)| ran_for(old).is_some_and(|ran| ran >= STABLE_AFTER));
    stable.map_or(task.restarts, |(_, restarts)| restarts)
}

/// The failure after which a task was created.
struct Failure {
    code: String,
    diagnosis: Diagnosis,
    /// A description, such as "exit code 1".
    how: String,
    /// Whether the program had started.
    began: bool,
    /// Number of restarts in a row, including the one after this failure.
    restarts: u32,
}

/// Returns the failure that `task` follows, or `None` if it is the first task or replaces one that
/// the cluster has stopped. The restart count cannot tell, because a task that moves inherits it.
fn failure_before(task: &Task, tasks: &[&Arc<Task>]) -> Option<Failure> {
    // A task that follows a reboot has no restart delay.
    let previous = tasks
        .iter()
        .rev()
        .skip_while(|other| other.id != task.id)
        .nth(1);
    if !previous
        .iter()
        .flat_map(|old| &old.status)
        .any(TaskStatus::is_ended_by_host)
    {
        task.not_before.as_ref()?;
    }
    let restarts = restarts_in_a_row(task, tasks);
    let Some(last) = failures(tasks).first().copied() else {
        return Some(Failure {
            code: TASK_FAILED.to_owned(),
            diagnosis: Diagnosis::default(),
            how: "the previous task has failed, and is no longer in the task history".to_owned(),
            began: true,
            restarts,
        });
    };
    let (code, how) = ending(last);
    let began = last.running_since.is_some()
        || exit_code(last).is_some()
        || [ENDED, "unhealthy"].contains(&code.as_str());
    Some(Failure {
        code,
        diagnosis: last.diagnosis(),
        how,
        began,
        restarts,
    })
}

/// Computes a replica's state from its tasks, which are ordered oldest first.
pub(crate) fn replica_state(view: &View<'_>, tasks: &[&Arc<Task>]) -> ReplicaState {
    let Some(task) = current(tasks) else {
        return without_task(view, tasks);
    };
    let node = view.state.node(&task.node_id);
    let host = view.state.hostname_of(&task.node_id);
    if let Some(node) = node.filter(|node| is_lost(node)) {
        let since = node.meta.as_ref().and_then(|meta| meta.updated_at.as_ref());
        let kept = match kept_until(view.state, task, view.now) {
            None => String::new(),
            Some(Duration::MAX) => {
                "; the task is kept (--on-silence) until the node reconnects, is drained or is removed".to_owned()
            }
            Some(until) => format!(
                "; the task will be replaced in {} unless the node reconnects",
                format_duration(until - view.now)
            ),
        };
        let text = format!(
            "is on {host}, which is down{}{kept}",
            for_duration(since, view.now)
        );
        return ReplicaState::problem("node-down", "its node is down", text);
    }
    let failure = failure_before(task, tasks);
    let current_state = match task.state() {
        TaskState::Running => return running(view, task, host, failure.as_ref()),
        TaskState::New | TaskState::Pending => waiting(view, task, failure.as_ref()),
        _ => starting(view, task, host, failure.as_ref()),
    };
    // The task being replaced may still be serving.
    let serves = |old: &&Arc<Task>| {
        is_wanted(old)
            && is_serving(old)
            && view
                .state
                .node(&old.node_id)
                .is_some_and(|node| !is_lost(node))
    };
    ReplicaState {
        runs: tasks.iter().any(serves),
        ..current_state
    }
}

fn running(view: &View<'_>, task: &Task, host: &str, failure: Option<&Failure>) -> ReplicaState {
    let since = task.running_since.as_ref();
    let elapsed = for_duration(since, view.now);
    if let Some(brief) = task.port_wait() {
        let text = format!("runs on {host}{elapsed}, and is {brief}");
        let starting = match failure {
            Some(last) => restarted(last, &text),
            None => ReplicaState::problem("starting", brief, text),
        };
        return ReplicaState {
            runs: true,
            ..starting
        };
    }
    if !is_serving(task) {
        let results = task.status.as_ref().map(|status| &status.health_results);
        let last = results.and_then(|results| results.last());
        let last_check = last.map_or_else(String::new, |last| {
            format!(": the last check exited with code {}", last.exit_code)
        });
        let brief = "the health check has not passed";
        let text = format!("runs on {host}{elapsed}, but {brief}{last_check}");
        return ReplicaState {
            runs: true,
            ..ReplicaState::problem("unhealthy", brief, text)
        };
    }
    let ran = since.map_or(Duration::MAX, |since| {
        view.now.saturating_sub(since_epoch(since))
    });
    let text = format!("runs on {host}{elapsed}");
    let current_state = match failure {
        // A task that runs has overcome what kept its predecessor from starting.
        Some(last) if last.began && ran < STABLE_AFTER => restarted(last, &text),
        _ => ReplicaState::healthy(text),
    };
    ReplicaState {
        runs: true,
        ..current_state
    }
}

/// Describes a recently restarted task as unhealthy, citing the failure of its predecessor `last`.
fn restarted(last: &Failure, text: &str) -> ReplicaState {
    let text = format!("{text}, after {}: {}", in_a_row(last.restarts), last.how);
    ReplicaState::failure(&last.code, &last.how, text).with(last.diagnosis.clone())
}

/// Describes a task that has no node yet.
fn waiting(view: &View<'_>, task: &Task, failure: Option<&Failure>) -> ReplicaState {
    let status = task.status.as_ref();
    let Some(reason) = status.and_then(|status| status.reason.as_ref()) else {
        return match failure {
            Some(last) if restart_delay_left(view, task).is_some() => delayed(view, task, last),
            Some(last) => restarted(last, "is waiting to be scheduled"),
            None => {
                let text = "is waiting to be scheduled".to_owned();
                ReplicaState::problem("pending", "waiting for a node", text)
            }
        };
    };
    let message = &reason.message;
    match (reason.code.as_str(), failure) {
        (RESTART_DELAYED, Some(last)) => delayed(view, task, last),
        // The previous task still has the slot's fixed address, or its room.
        (RESTART_DELAYED | WAITS_FOR_ROOM, _) => {
            ReplicaState::problem("replacing", message, format!("is waiting: {message}"))
        }
        (WAITS_FOR_SERVICE, _) => ReplicaState::problem(&reason.code, message, message.clone()),
        _ => {
            let elapsed = for_duration(reason.since.as_ref(), view.now);
            // Leave out the remedies, which the finding gives once.
            let diagnosis = task.diagnosis();
            let message = diagnosis.summarize(message);
            let text = format!("has been waiting{elapsed}: {message}");
            ReplicaState::problem(&reason.code, message, text).with(diagnosis)
        }
    }
}

/// Describes a task that is assigned to a node but not running yet.
fn starting(view: &View<'_>, task: &Task, host: &str, failure: Option<&Failure>) -> ReplicaState {
    if let Some(last) = failure
        && restart_delay_left(view, task).is_some()
    {
        return delayed(view, task, last);
    }
    let status = task.status.clone().unwrap_or_default();
    let is_held = task.desired_state() < TaskState::Running
        || status
            .reason
            .iter()
            .any(|reason| reason.code == WAITS_FOR_WRITER);
    if is_held && status.state() >= TaskState::Ready {
        let text = format!("is ready on {host}, waiting for the previous task to stop");
        return match failure {
            Some(last) => restarted(last, &text),
            None => ReplicaState::problem("replacing", "waiting for the previous task", text),
        };
    }
    if let Some(reason) = status
        .reason
        .as_ref()
        .filter(|it| it.code == WAITS_FOR_VOLUME)
    {
        let text = format!("cannot start on {host} yet: {}", reason.message);
        return ReplicaState::problem(WAITS_FOR_VOLUME, &reason.message, text);
    }
    let doing = match status.message.as_str() {
        "" => "is being prepared",
        message => message,
    };
    let text = format!(
        "is starting on {host}: {doing}{}",
        for_duration(status.timestamp.as_ref(), view.now)
    );
    match failure {
        Some(last) => restarted(last, &text),
        None => ReplicaState::problem("starting", doing, text),
    }
}

/// Describes a task that is waiting out the restart delay after a failure.
fn delayed(view: &View<'_>, task: &Task, last: &Failure) -> ReplicaState {
    let Failure {
        code, how, began, ..
    } = last;
    let when = restart_delay_left(view, task).map_or_else(
        || "now".to_owned(),
        |left| format!("in {}", format_duration(left + Duration::from_secs(1))),
    );
    let verb = if *began {
        "ended"
    } else {
        "could not be started"
    };
    let text = format!(
        "{verb}: {how}; retrying {when}, after {}",
        in_a_row(last.restarts)
    );
    ReplicaState::failure(code, how, text).with(last.diagnosis.clone())
}

/// Describes a slot that has no current task.
fn without_task(view: &View<'_>, tasks: &[&Arc<Task>]) -> ReplicaState {
    let Some(last) = tasks.last() else {
        return ReplicaState::problem(
            "pending",
            "has not been created yet",
            "has not been created yet".to_owned(),
        );
    };
    if !has_ended(last) {
        let host = view.state.hostname_of(&last.node_id);
        let text = format!("is being stopped on {host}");
        return ReplicaState::problem("stopping", "is being stopped", text);
    }
    let (code, how) = ending(last);
    let policy = last.policy();
    let may_complete = last.run > 0 || policy.condition() != RestartCondition::Any;
    match last.state() {
        TaskState::Complete if may_complete => {
            ReplicaState::healthy("completed successfully".to_owned())
        }
        TaskState::Complete | TaskState::Failed | TaskState::Rejected => {
            let why = gave_up(&policy);
            let text = format!("ended: {how}; will not be restarted: {why}");
            ReplicaState::failure(&code, &how, text).with(last.diagnosis())
        }
        _ if policy.condition() == RestartCondition::None
            && last.desired_state() == TaskState::Shutdown =>
        {
            let brief = format!(
                "was stopped, and will not be restarted: {}",
                gave_up(&policy)
            );
            ReplicaState::failure(TASK_FAILED, &brief, brief.clone())
        }
        _ => {
            let text = "is waiting to be restarted".to_owned();
            ReplicaState::problem("pending", "waiting to be started", text)
        }
    }
}

fn gave_up(policy: &RestartPolicy) -> String {
    match (policy.condition(), policy.max_attempts) {
        (RestartCondition::None, _) => "the restart condition is none".to_owned(),
        (_, 0) => "the managers have not applied the restart policy yet".to_owned(),
        (_, most) => format!(
            "the restart policy allows only {}",
            count(most as usize, "attempt")
        ),
    }
}

/// Formats a restart count, such as "3 restarts in a row".
fn in_a_row(restarts: u32) -> String {
    match restarts {
        0 | 1 => "1 restart".to_owned(),
        many => format!("{many} restarts in a row"),
    }
}

/// Returns the remaining restart delay, if any.
fn restart_delay_left(view: &View<'_>, task: &Task) -> Option<Duration> {
    let at = since_epoch(task.not_before.as_ref()?);
    let left = at.saturating_sub(view.now);
    (task.desired_state() < TaskState::Running && !left.is_zero()).then_some(left)
}

pub(crate) fn exit_code(task: &Task) -> Option<i32> {
    let status = task.status.as_ref()?;
    let container = status.container.as_ref()?;
    (container.exit_code != 0).then_some(container.exit_code)
}

/// Returns the reason code and description of how a task ended.
pub(crate) fn ending(task: &Task) -> (String, String) {
    let none = TaskStatus::default();
    let status = task.status.as_ref().unwrap_or(&none);
    if task.state() == TaskState::Complete {
        return (
            ENDED.to_owned(),
            "the container exited with code 0".to_owned(),
        );
    }
    let code = status.reason.as_ref().map_or("", |reason| &reason.code);
    let how = match (code, exit_code(task)) {
        ("non-zero-exit" | "", Some(exit)) => format!("exit code {exit}"),
        ("out-of-memory", _) => "the container ran out of memory".to_owned(),
        _ if status.err.is_empty() => swarm_proto::task_state::name(status.state()).to_owned(),
        _ => status.err.trim_start_matches("task: ").to_owned(),
    };
    let code = match code {
        "" => "non-zero-exit",
        code => code,
    };
    (code.to_owned(), how)
}

/// Returns whether a task is running and should keep running.
pub(crate) fn is_running(task: &Task) -> bool {
    task.state() == TaskState::Running && is_counted(task)
}
