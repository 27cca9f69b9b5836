//! Explains one slot of a service: its current task and the earlier tasks that failed.

use std::sync::Arc;
use std::time::Duration;

use swarm_manager::clock::since_epoch;
use swarm_manager::orchestrator::node_down::kept_until;
use swarm_manager::orchestrator::view::{
    created_at, ended_by_itself, has_ended, is_good, is_lost, is_wanted, updated_at,
};
use swarm_manager::scheduler::volume_affinity::{Affinity, affinity};
use swarm_proto::defaults::{RESTART_DELAYED, WAITS_FOR_SERVICE};
use swarm_proto::v1::{RestartCondition, RestartPolicy, Service, Task, TaskState, TaskStatus};
use swarm_proto::volume_state::WAITS_FOR_VOLUME;

use super::{Explained, LogSource, View, advice_for, bad, good, spec};
use crate::display::{self, count, for_duration, format_duration};

/// Uptime after which a restarted task counts as healthy.
const STABLE_AFTER: Duration = Duration::from_secs(60);
/// Maximum number of failed attempts shown.
const ATTEMPTS_SHOWN: usize = 3;
/// Maximum number of lines about nodes in a placement explanation.
const NODES_SHOWN: usize = 12;

/// Reason code for a service whose program exits successfully instead of staying up.
pub(super) const ENDED: &str = "ended";

/// The state of one replica.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReplicaState {
    /// Whether the replica is in its desired state.
    pub healthy: bool,
    /// Whether a task is running, healthy or not.
    pub runs: bool,
    /// The reason code; empty if healthy.
    pub code: String,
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
        ["starting", "replacing", "stopping", "pending"].contains(&self.code.as_str())
    }

    fn healthy(text: String) -> Self {
        Self {
            healthy: true,
            text,
            ..Self::default()
        }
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
fn current<'a>(tasks: &[&'a Arc<Task>]) -> Option<&'a Arc<Task>> {
    let mut newest_first = tasks.iter().rev();
    newest_first
        .find(|task| is_wanted(task) && !has_ended(task))
        .copied()
}

/// Returns the slot's failed tasks, newest first.
fn failures<'a>(tasks: &[&'a Arc<Task>]) -> Vec<&'a Arc<Task>> {
    // Completion is not a failure for a job's task (`run > 0`), only for a service's task.
    let is_right = |task: &Task| task.state() == TaskState::Complete && task.run > 0;
    let failed = |task: &&&Arc<Task>| ended_by_itself(task) && !is_right(task);
    tasks.iter().rev().filter(failed).copied().collect()
}

/// Computes a replica's state from its tasks, which are ordered oldest first.
pub(crate) fn replica_state(view: &View<'_>, tasks: &[&Arc<Task>]) -> ReplicaState {
    let failed = failures(tasks);
    let Some(task) = current(tasks) else {
        return without_task(view, tasks);
    };
    let node = view.state.node(&task.node_id);
    let host = display::host(view.state, &task.node_id);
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
    let current_state = match task.state() {
        TaskState::Running => return running(view, task, host, &failed),
        TaskState::New | TaskState::Pending => waiting(view, task, &failed),
        _ => starting(view, task, host, &failed),
    };
    // The task being replaced may still be serving.
    let serves = |old: &&Arc<Task>| {
        is_wanted(old)
            && is_good(old)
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

fn running(view: &View<'_>, task: &Task, host: &str, failed: &[&Arc<Task>]) -> ReplicaState {
    let since = task.running_since.as_ref();
    let elapsed = for_duration(since, view.now);
    if !is_good(task) {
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
    let current_state = match failed.first() {
        Some(last) if task.restarts > 0 && ran < STABLE_AFTER => restarted(task, last, &text),
        _ => ReplicaState::healthy(text),
    };
    ReplicaState {
        runs: true,
        ..current_state
    }
}

/// Describes a recently restarted task as unhealthy, citing the failure of its predecessor `last`.
fn restarted(task: &Task, last: &Task, text: &str) -> ReplicaState {
    let (code, how) = ending(last);
    let text = format!("{text}, after {}: {how}", in_a_row(task));
    ReplicaState::problem(&code, &how, text)
}

/// Describes a task that has no node yet.
fn waiting(view: &View<'_>, task: &Task, failed: &[&Arc<Task>]) -> ReplicaState {
    let status = task.status.as_ref();
    let Some(reason) = status.and_then(|status| status.reason.as_ref()) else {
        return match failed.first() {
            Some(last) if restart_delay_left(view, task).is_some() => delayed(view, task, last),
            _ => {
                let text = "is waiting to be scheduled".to_owned();
                ReplicaState::problem("pending", "waiting for a node", text)
            }
        };
    };
    let message = &reason.message;
    match (reason.code.as_str(), failed.first()) {
        (RESTART_DELAYED, Some(last)) => delayed(view, task, last),
        (WAITS_FOR_SERVICE, _) => ReplicaState::problem(&reason.code, message, message.clone()),
        _ => {
            let elapsed = for_duration(reason.since.as_ref(), view.now);
            ReplicaState::problem(
                &reason.code,
                message,
                format!("has been waiting{elapsed}: {message}"),
            )
        }
    }
}

/// Describes a task that is assigned to a node but not running yet.
fn starting(view: &View<'_>, task: &Task, host: &str, failed: &[&Arc<Task>]) -> ReplicaState {
    if let Some(last) = failed.first()
        && restart_delay_left(view, task).is_some()
    {
        return delayed(view, task, last);
    }
    let status = task.status.clone().unwrap_or_default();
    if task.desired_state() < TaskState::Running && status.state() >= TaskState::Ready {
        let text = format!("is ready on {host}, waiting for the previous task to stop");
        return ReplicaState::problem("replacing", "waiting for the previous task", text);
    }
    if let Some(reason) = (status.reason.as_ref()).filter(|it| it.code == WAITS_FOR_VOLUME) {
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
    match failed.first().filter(|_| task.restarts > 0) {
        Some(last) => restarted(task, last, &text),
        None => ReplicaState::problem("starting", doing, text),
    }
}

/// Describes a task that is waiting out the restart delay after a failure.
fn delayed(view: &View<'_>, task: &Task, last: &Task) -> ReplicaState {
    let (code, how) = ending(last);
    let when = restart_delay_left(view, task).map_or_else(
        || "now".to_owned(),
        |left| format!("in {}", format_duration(left + Duration::from_secs(1))),
    );
    let began = last.running_since.is_some() || exit_code(last).is_some();
    let verb = match began || [ENDED, "unhealthy"].contains(&code.as_str()) {
        true => "ended",
        false => "could not be started",
    };
    let text = format!("{verb}: {how}; retrying {when}, after {}", in_a_row(task));
    ReplicaState::problem(&code, &how, text)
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
        let host = display::host(view.state, &last.node_id);
        let text = format!("is being stopped on {host}");
        return ReplicaState::problem("stopping", "is being stopped", text);
    }
    let (code, how) = ending(last);
    let policy = last.spec.as_ref().and_then(|spec| spec.restart);
    match last.state() {
        TaskState::Complete => ReplicaState::healthy("completed successfully".to_owned()),
        TaskState::Failed | TaskState::Rejected => {
            let why = gave_up(&policy.unwrap_or_default());
            let text = format!("ended: {how}; will not be restarted: {why}");
            ReplicaState::problem(&code, &how, text)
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

/// Formats a task's restart count, such as "3 restarts in a row".
fn in_a_row(task: &Task) -> String {
    match task.restarts {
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

fn exit_code(task: &Task) -> Option<i32> {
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

/// Returns the detail lines for an unhealthy replica: why nodes are ineligible, or its failed
/// health checks and attempts. Also returns the node and task IDs of a log that may show the cause.
pub(crate) fn details(
    view: &View<'_>,
    tasks: &[&Arc<Task>],
    replica_state: &ReplicaState,
) -> (Vec<String>, Option<(String, String)>) {
    if replica_state.healthy {
        return Default::default();
    }
    let task = current(tasks);
    if let Some(task) = task.filter(|_| replica_state.code == "no-suitable-node") {
        // If the task's volumes leave it no choice of nodes, its message says all there is to say.
        return match affinity(view.state, task) {
            Affinity::Node(_) | Affinity::Waits(_) => Default::default(),
            Affinity::Free | Affinity::Shared(_) => (nodes(view, task), None),
        };
    }
    let mut lines = Vec::new();
    let results = task.and_then(|task| Some(&task.status.as_ref()?.health_results));
    let checks = results.into_iter().flatten().rev().take(ATTEMPTS_SHOWN);
    lines.extend(checks.map(|check| {
        let output = check.output.lines().rfind(|line| !line.trim().is_empty());
        format!(
            "health check exited with code {}: {}",
            check.exit_code,
            output.unwrap_or("no output")
        )
    }));
    let failed = failures(tasks);
    lines.extend(failed.iter().take(ATTEMPTS_SHOWN).map(|task| {
        let ago = format_duration(view.now.saturating_sub(updated_at(task)));
        let on = match task.node_id.as_str() {
            "" => String::new(),
            node => format!(" on {}", display::host(view.state, node)),
        };
        format!("{ago} ago{on}: {}", ending(task).1)
    }));
    // Use the log of a task whose container exited with an error, as it may show the cause.
    let ran = failed.iter().find(|task| exit_code(task).is_some());
    let log_source = ran.map(|task| (task.node_id.clone(), task.id.clone()));
    (lines, log_source)
}

/// Builds a dummy task of `service`, used to ask the scheduler where a new task could run.
pub(super) fn next_task(service: &Service) -> Task {
    Task {
        service_id: service.id.clone(),
        spec: service.spec.as_ref().and_then(|spec| spec.task.clone()),
        ..Task::default()
    }
}

/// Lists why each node cannot run `task`, grouping nodes with the same reason.
pub(super) fn nodes(view: &View<'_>, task: &Task) -> Vec<String> {
    let mut by_reason: Vec<(String, Vec<String>)> = Vec::new();
    let mut obstacles = view.scheduler().obstacles(task);
    obstacles.sort_by_key(|(node, _)| node.hostname());
    for (node, reason) in obstacles {
        let reason = reason.unwrap_or_else(|| "eligible".to_owned());
        let host = node.hostname().to_owned();
        match by_reason.iter_mut().find(|(known, _)| *known == reason) {
            Some((_, hosts)) => hosts.push(host),
            None => by_reason.push((reason, vec![host])),
        }
    }
    let more = by_reason.len().saturating_sub(NODES_SHOWN);
    let mut lines: Vec<String> = (by_reason.iter().take(NODES_SHOWN))
        .map(|(reason, hosts)| format!("{}: {reason}", display::short_list(hosts, 4)))
        .collect();
    if more > 0 {
        lines.push(format!("and {more} more reasons"));
    }
    lines
}

/// Returns all tasks in the same slot as `task`, oldest first.
fn slot_tasks<'a>(view: &View<'a>, task: &Task) -> Vec<&'a Arc<Task>> {
    let same = |other: &&Arc<Task>| {
        other.slot == task.slot
            && other.run == task.run
            && (task.slot != 0 || other.node_id == task.node_id)
    };
    by_age(view.state.tasks_of_service(&task.service_id).filter(same))
}

/// Explains one task.
pub(super) fn explain(view: &View<'_>, task: &Arc<Task>) -> Explained {
    let mut explained = Explained::default();
    let name = display::task(view.state, task);
    let service = view.state.service(&task.service_id);
    let parts = &mut explained.explanation.parts;
    if let Some(service) = service {
        parts.push(spec::summary(view, service));
        if task.spec_version != service.spec_version {
            let text = "the task was created from an earlier version of the service";
            parts.push(good("version", text));
        }
    }
    let tasks = match service {
        Some(_) => slot_tasks(view, task),
        None => vec![task],
    };
    let is_current = current(&tasks).is_none_or(|current| current.id == task.id);
    if !is_current {
        let (_, how) = ending(task);
        let ago = format_duration(view.now.saturating_sub(updated_at(task)));
        let host = display::host(view.state, &task.node_id);
        let summary = match ended_by_itself(task) {
            true => format!("{name} on {host} ended {ago} ago: {how}"),
            false => format!("{name} on {host} was stopped {ago} ago: another task replaced it"),
        };
        let current_state = replica_state(view, &tasks);
        let (lines, _) = details(view, &tasks, &current_state);
        parts.push(good("then", summary.clone()));
        parts.push(match current_state.healthy {
            true => good("now", format!("{name} {}", current_state.text)),
            false => bad("now", format!("{name} {}", current_state.text), lines),
        });
        explained.explanation.well = current_state.healthy;
        explained.explanation.summary = summary;
        explained.explanation.name = name;
        explained.log_source = exit_code(task).map(|_| LogSource {
            node_id: task.node_id.clone(),
            task_id: task.id.clone(),
            part: explained.explanation.parts.len() - 2,
        });
        return explained;
    }
    let current_state = replica_state(view, &tasks);
    if !task.node_id.is_empty() {
        let ago = for_duration(
            task.meta.as_ref().and_then(|meta| meta.created_at.as_ref()),
            view.now,
        );
        let host = display::host(view.state, &task.node_id);
        let mut placed = good("node", format!("{host}{ago}"));
        // Show whether each other node could run the task now. Why a node was passed over at
        // scheduling time is not recorded. Use the service's newest spec, because its placement
        // constraints may have changed without the task being replaced.
        let newest = service.and_then(|service| next_task(service).spec);
        let probe = Task {
            spec: newest.or_else(|| task.spec.clone()),
            ..Task::clone(task)
        };
        let others = view.scheduler().obstacles(&probe).into_iter();
        let others = others.filter(|(node, _)| node.id != task.node_id);
        let otherwise = match affinity(view.state, &probe) {
            Affinity::Node(_) | Affinity::Waits(_) => "does not have the task's volumes",
            Affinity::Free | Affinity::Shared(_) => "also eligible",
        };
        placed.lines = others
            .take(NODES_SHOWN)
            .map(|(node, reason)| {
                let reason = reason.unwrap_or_else(|| otherwise.to_owned());
                format!("{}: {reason}", node.hostname())
            })
            .collect();
        parts.push(placed);
    }
    let warning = task.status.as_ref().and_then(TaskStatus::volume_warning);
    parts.extend(warning.map(|text| bad("volume", text, Vec::new())));
    let (lines, log_source) = details(view, &tasks, &current_state);
    parts.push(match current_state.healthy {
        true => good("state", current_state.text.clone()),
        false => bad("state", current_state.text.clone(), lines),
    });
    let part = parts.len() - 1;
    explained.log_source = log_source.map(|(node_id, task_id)| LogSource {
        node_id,
        task_id,
        part,
    });
    let of = service.map_or("SERVICE", |service| service.name());
    let advice = advice_for(&current_state.code, of, &current_state.text);
    explained
        .explanation
        .advice
        .extend(Some(advice).filter(|advice| !advice.is_empty()));
    explained.explanation.summary = format!("{name} {}", current_state.text);
    explained.explanation.well = current_state.healthy;
    explained.explanation.code = current_state.code;
    explained.explanation.name = name;
    explained
}
