//! One replica's place in a service: the task that has it, and those that failed there before.

use std::sync::Arc;
use std::time::Duration;

use swarm_manager::clock::since_epoch;
use swarm_manager::orchestrator::silence::kept_until;
use swarm_manager::orchestrator::view::{
    created_at, ended_by_itself, has_ended, is_good, is_lost, is_wanted, updated_at,
};
use swarm_proto::defaults::{RESTART_DELAYED, WAITS_FOR_SERVICE};
use swarm_proto::v1::{RestartCondition, RestartPolicy, Service, Task, TaskState, TaskStatus};

use super::{Explained, Said, View, advice_for, bad, good, service};
use crate::words::{self, count, lasting, span};

/// A task that has run for so long after a restart works.
const PROVEN: Duration = Duration::from_secs(60);
/// Failed attempts that are told.
const ATTEMPTS_SHOWN: usize = 3;
/// Nodes that are told of a task that none takes; the rest is counted.
const NODES_SHOWN: usize = 12;

/// The cause of a service whose program ends although it should go on.
pub(super) const ENDED: &str = "ended";

/// How it is with a place.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Situation {
    /// It is as it should be.
    pub well: bool,
    /// It runs now, well or not.
    pub runs: bool,
    /// Of the cause; empty if all is well.
    pub code: String,
    /// The cause in few words, without times: "exit code 1"; empty if all is well.
    pub brief: String,
    /// As after the task's name: "runs on h1 for 5 min".
    pub text: String,
}

impl Situation {
    /// It goes on by itself: nobody has to do anything.
    #[must_use]
    pub fn passes(&self) -> bool {
        ["starting", "replacing", "stopping", "pending"].contains(&self.code.as_str())
    }

    fn well(text: String) -> Self {
        Self {
            well: true,
            text,
            ..Self::default()
        }
    }

    fn bad(code: &str, brief: &str, text: String) -> Self {
        Self {
            code: code.to_owned(),
            brief: brief.to_owned(),
            text,
            ..Self::default()
        }
    }
}

/// In the order in which they were made.
pub(crate) fn by_age<'a>(tasks: impl IntoIterator<Item = &'a Arc<Task>>) -> Vec<&'a Arc<Task>> {
    let mut tasks: Vec<_> = tasks.into_iter().collect();
    tasks.sort_by_key(|task| (created_at(task), task.restarts, task.id.clone()));
    tasks
}

/// The task that has the place.
fn current<'a>(tasks: &[&'a Arc<Task>]) -> Option<&'a Arc<Task>> {
    let mut newest_first = tasks.iter().rev();
    newest_first
        .find(|task| is_wanted(task) && !has_ended(task))
        .copied()
}

/// Tasks that failed there, the last one first.
fn failures<'a>(tasks: &[&'a Arc<Task>]) -> Vec<&'a Arc<Task>> {
    // The tasks of a job are to end.
    let is_right = |task: &Task| task.state() == TaskState::Complete && task.run > 0;
    let failed = |task: &&&Arc<Task>| ended_by_itself(task) && !is_right(task);
    tasks.iter().rev().filter(failed).copied().collect()
}

/// How it is with the place of these tasks, oldest first.
pub(crate) fn situation(view: &View<'_>, tasks: &[&Arc<Task>]) -> Situation {
    let failed = failures(tasks);
    let Some(task) = current(tasks) else {
        return at_rest(view, tasks);
    };
    let node = view.state.node(&task.node_id);
    let host = words::host(view.state, &task.node_id);
    if let Some(node) = node.filter(|node| is_lost(node)) {
        let since = node.meta.as_ref().and_then(|meta| meta.updated_at.as_ref());
        let kept = match kept_until(view.state, task, view.now) {
            None => String::new(),
            Some(Duration::MAX) => {
                "; it is kept (--on-silence) until the node is back, drained or removed".to_owned()
            }
            Some(until) => format!(
                "; it is waited for, and replaced in {}",
                span(until - view.now)
            ),
        };
        let text = format!(
            "is on {host}, which is down{}{kept}",
            lasting(since, view.now)
        );
        return Situation::bad("node-down", "its node is down", text);
    }
    let now = match task.state() {
        TaskState::Running => return running(view, task, host, &failed),
        TaskState::New | TaskState::Pending => waiting(view, task, &failed),
        _ => beginning(view, task, host, &failed),
    };
    // The task that it is to replace may still serve.
    let serves = |old: &&Arc<Task>| {
        is_wanted(old)
            && is_good(old)
            && view
                .state
                .node(&old.node_id)
                .is_some_and(|node| !is_lost(node))
    };
    Situation {
        runs: tasks.iter().any(serves),
        ..now
    }
}

fn running(view: &View<'_>, task: &Task, host: &str, failed: &[&Arc<Task>]) -> Situation {
    let since = task.running_since.as_ref();
    let lasting = lasting(since, view.now);
    if !is_good(task) {
        let results = task.status.as_ref().map(|status| &status.health_results);
        let last = results.and_then(|results| results.last());
        let said = last.map_or_else(String::new, |last| {
            format!(": the last check ended with {}", last.exit_code)
        });
        let brief = "its health check has not passed";
        let text = format!("runs on {host}{lasting}, but {brief}{said}");
        return Situation {
            runs: true,
            ..Situation::bad("unhealthy", brief, text)
        };
    }
    let ran = since.map_or(Duration::MAX, |since| {
        view.now.saturating_sub(since_epoch(since))
    });
    let text = format!("runs on {host}{lasting}");
    let now = match failed.first() {
        Some(last) if task.restarts > 0 && ran < PROVEN => again(task, last, &text),
        _ => Situation::well(text),
    };
    Situation { runs: true, ..now }
}

/// Something that may end as those before it did.
fn again(task: &Task, last: &Task, text: &str) -> Situation {
    let (code, how) = ending(last);
    let text = format!("{text}, after {}: {how}", in_a_row(task));
    Situation::bad(&code, &how, text)
}

/// It has no node yet.
fn waiting(view: &View<'_>, task: &Task, failed: &[&Arc<Task>]) -> Situation {
    let status = task.status.as_ref();
    let Some(reason) = status.and_then(|status| status.reason.as_ref()) else {
        return match failed.first() {
            Some(last) if held_for(view, task).is_some() => between(view, task, last),
            _ => {
                let text = "waits for the managers to find a node".to_owned();
                Situation::bad("pending", "waits for a node", text)
            }
        };
    };
    let message = &reason.message;
    match (reason.code.as_str(), failed.first()) {
        (RESTART_DELAYED, Some(last)) => between(view, task, last),
        (WAITS_FOR_SERVICE, _) => Situation::bad(&reason.code, message, message.clone()),
        _ => {
            let lasting = lasting(reason.since.as_ref(), view.now);
            Situation::bad(&reason.code, message, format!("waits{lasting}: {message}"))
        }
    }
}

/// It has a node, and does not run yet.
fn beginning(view: &View<'_>, task: &Task, host: &str, failed: &[&Arc<Task>]) -> Situation {
    if let Some(last) = failed.first()
        && held_for(view, task).is_some()
    {
        return between(view, task, last);
    }
    let status = task.status.clone().unwrap_or_default();
    if task.desired_state() < TaskState::Running && status.state() >= TaskState::Ready {
        let text = format!("is ready on {host}, and waits until the one before it has ended");
        return Situation::bad("replacing", "waits for the one before it", text);
    }
    let doing = match status.message.as_str() {
        "" => "is being prepared",
        message => message,
    };
    let text = format!(
        "starts on {host}: {doing}{}",
        lasting(status.timestamp.as_ref(), view.now)
    );
    match failed.first().filter(|_| task.restarts > 0) {
        Some(last) => again(task, last, &text),
        None => Situation::bad("starting", doing, text),
    }
}

/// The one before has failed, and this one waits for its time.
fn between(view: &View<'_>, task: &Task, last: &Task) -> Situation {
    let (code, how) = ending(last);
    let when = held_for(view, task).map_or_else(
        || "at once".to_owned(),
        |left| format!("in {}", span(left + Duration::from_secs(1))),
    );
    let began = last.running_since.is_some() || exit_code(last).is_some();
    let verb = match began || [ENDED, "unhealthy"].contains(&code.as_str()) {
        true => "ended",
        false => "could not be started",
    };
    let text = format!(
        "{verb}: {how}; is tried again {when}, after {}",
        in_a_row(task)
    );
    Situation::bad(&code, &how, text)
}

/// No task has the place, and none is to have it.
fn at_rest(view: &View<'_>, tasks: &[&Arc<Task>]) -> Situation {
    let Some(last) = tasks.last() else {
        return Situation::bad("pending", "is not there yet", "is not there yet".to_owned());
    };
    if !has_ended(last) {
        let host = words::host(view.state, &last.node_id);
        let text = format!("is being stopped on {host}");
        return Situation::bad("stopping", "is being stopped", text);
    }
    let (code, how) = ending(last);
    let policy = last.spec.as_ref().and_then(|spec| spec.restart);
    match last.state() {
        TaskState::Complete => Situation::well("has ended well".to_owned()),
        TaskState::Failed | TaskState::Rejected => {
            let why = gave_up(&policy.unwrap_or_default());
            let text = format!("ended: {how}; is not started again: {why}");
            Situation::bad(&code, &how, text)
        }
        _ => {
            let text = "waits for the managers to start it again".to_owned();
            Situation::bad("pending", "waits to be started", text)
        }
    }
}

fn gave_up(policy: &RestartPolicy) -> String {
    match (policy.condition(), policy.max_attempts) {
        (RestartCondition::None, _) => "its restart condition is none".to_owned(),
        (_, 0) => "the managers have not decided yet".to_owned(),
        (_, most) => format!("it may be restarted {} only", count(most as usize, "time")),
    }
}

/// "3 restarts in a row"
fn in_a_row(task: &Task) -> String {
    match task.restarts {
        0 | 1 => "1 restart".to_owned(),
        many => format!("{many} restarts in a row"),
    }
}

/// How long it is held back still.
fn held_for(view: &View<'_>, task: &Task) -> Option<Duration> {
    let at = since_epoch(task.not_before.as_ref()?);
    let left = at.saturating_sub(view.now);
    (task.desired_state() < TaskState::Running && !left.is_zero()).then_some(left)
}

fn exit_code(task: &Task) -> Option<i32> {
    let status = task.status.as_ref()?;
    let container = status.container.as_ref()?;
    (container.exit_code != 0).then_some(container.exit_code)
}

/// Code and words of how a task has ended.
pub(crate) fn ending(task: &Task) -> (String, String) {
    let none = TaskStatus::default();
    let status = task.status.as_ref().unwrap_or(&none);
    if task.state() == TaskState::Complete {
        return (
            ENDED.to_owned(),
            "it ended by itself, without an error".to_owned(),
        );
    }
    let code = status.reason.as_ref().map_or("", |reason| &reason.code);
    let how = match (code, exit_code(task)) {
        ("non-zero-exit" | "", Some(exit)) => format!("exit code {exit}"),
        ("out-of-memory", _) => "it ran out of memory".to_owned(),
        _ if status.err.is_empty() => swarm_proto::task_state::name(status.state()).to_owned(),
        _ => status.err.trim_start_matches("task: ").to_owned(),
    };
    let code = match code {
        "" => "non-zero-exit",
        code => code,
    };
    (code.to_owned(), how)
}

/// What the situation goes by: each node, or each attempt; and whose last lines say more.
pub(crate) fn details(
    view: &View<'_>,
    tasks: &[&Arc<Task>],
    situation: &Situation,
) -> (Vec<String>, Option<(String, String)>) {
    if situation.well {
        return Default::default();
    }
    let task = current(tasks);
    if let Some(task) = task.filter(|_| situation.code == "no-suitable-node") {
        return (nodes(view, task), None);
    }
    let mut lines = Vec::new();
    let results = task.and_then(|task| Some(&task.status.as_ref()?.health_results));
    let checks = results.into_iter().flatten().rev().take(ATTEMPTS_SHOWN);
    lines.extend(checks.map(|check| {
        let said = check.output.lines().rfind(|line| !line.trim().is_empty());
        format!(
            "check ended with {}: {}",
            check.exit_code,
            said.unwrap_or("it wrote nothing")
        )
    }));
    let failed = failures(tasks);
    lines.extend(failed.iter().take(ATTEMPTS_SHOWN).map(|task| {
        let ago = span(view.now.saturating_sub(updated_at(task)));
        let on = match task.node_id.as_str() {
            "" => String::new(),
            node => format!(" on {}", words::host(view.state, node)),
        };
        format!("{ago} ago{on}: {}", ending(task).1)
    }));
    // Whatever has run may have said why it ended.
    let ran = failed.iter().find(|task| exit_code(task).is_some());
    let said = ran.map(|task| (task.node_id.clone(), task.id.clone()));
    (lines, said)
}

/// As much of a new task of this service as the scheduler looks at.
pub(super) fn next_task(service: &Service) -> Task {
    Task {
        service_id: service.id.clone(),
        spec: service.spec.as_ref().and_then(|spec| spec.task.clone()),
        ..Task::default()
    }
}

/// Each node with its reason; those with the same one together.
pub(super) fn nodes(view: &View<'_>, task: &Task) -> Vec<String> {
    let mut by_reason: Vec<(String, Vec<String>)> = Vec::new();
    let mut asked = view.scheduler().obstacles(task);
    asked.sort_by_key(|(node, _)| node.hostname());
    for (node, reason) in asked {
        let reason = reason.unwrap_or_else(|| "there is room for it".to_owned());
        let host = node.hostname().to_owned();
        match by_reason.iter_mut().find(|(known, _)| *known == reason) {
            Some((_, hosts)) => hosts.push(host),
            None => by_reason.push((reason, vec![host])),
        }
    }
    let more = by_reason.len().saturating_sub(NODES_SHOWN);
    let mut lines: Vec<String> = (by_reason.iter().take(NODES_SHOWN))
        .map(|(reason, hosts)| format!("{}: {reason}", words::few(hosts, 4)))
        .collect();
    if more > 0 {
        lines.push(format!("and {more} more reasons"));
    }
    lines
}

/// All tasks of the place that a task has or had.
fn place<'a>(view: &View<'a>, task: &Task) -> Vec<&'a Arc<Task>> {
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
    let name = words::task(view.state, task);
    let service = view.state.service(&task.service_id);
    let parts = &mut explained.explanation.parts;
    if let Some(service) = service {
        parts.push(service::wanted(view, service));
        if task.spec_version != service.spec_version {
            let text = "it was made from an earlier version of the service";
            parts.push(good("version", text));
        }
    }
    let tasks = match service {
        Some(_) => place(view, task),
        None => vec![task],
    };
    let has_place = current(&tasks).is_none_or(|current| current.id == task.id);
    if !has_place {
        let (_, how) = ending(task);
        let ago = span(view.now.saturating_sub(updated_at(task)));
        let host = words::host(view.state, &task.node_id);
        let summary = match ended_by_itself(task) {
            true => format!("{name} on {host} ended {ago} ago: {how}"),
            false => format!("{name} on {host} was stopped {ago} ago: another task has its place"),
        };
        let now = situation(view, &tasks);
        let (lines, _) = details(view, &tasks, &now);
        parts.push(good("then", summary.clone()));
        parts.push(match now.well {
            true => good("now", format!("{name} {}", now.text)),
            false => bad("now", format!("{name} {}", now.text), lines),
        });
        explained.explanation.well = now.well;
        explained.explanation.summary = summary;
        explained.explanation.name = name;
        explained.said = exit_code(task).map(|_| Said {
            node_id: task.node_id.clone(),
            task_id: task.id.clone(),
            part: explained.explanation.parts.len() - 2,
        });
        return explained;
    }
    let now = situation(view, &tasks);
    if !task.node_id.is_empty() {
        let ago = lasting(
            task.meta.as_ref().and_then(|meta| meta.created_at.as_ref()),
            view.now,
        );
        let host = words::host(view.state, &task.node_id);
        let mut placed = good("node", format!("{host}{ago}"));
        // As the others are now: what was so then, nobody remembers.
        // By the service's newest spec, since constraints change without a new task.
        let newest = service.and_then(|service| next_task(service).spec);
        let asked = Task {
            spec: newest.or_else(|| task.spec.clone()),
            ..Task::clone(task)
        };
        let others = view.scheduler().obstacles(&asked).into_iter();
        let others = others.filter(|(node, _)| node.id != task.node_id);
        placed.lines = others
            .take(NODES_SHOWN)
            .map(|(node, reason)| {
                let reason = reason.unwrap_or_else(|| "it would do, too".to_owned());
                format!("{}: {reason}", node.hostname())
            })
            .collect();
        parts.push(placed);
    }
    let (lines, said) = details(view, &tasks, &now);
    parts.push(match now.well {
        true => good("state", now.text.clone()),
        false => bad("state", now.text.clone(), lines),
    });
    let part = parts.len() - 1;
    explained.said = said.map(|(node_id, task_id)| Said {
        node_id,
        task_id,
        part,
    });
    let of = service.map_or("SERVICE", |service| service.name());
    let advice = advice_for(&now.code, of, &now.text);
    explained
        .explanation
        .advice
        .extend(Some(advice).filter(|advice| !advice.is_empty()));
    explained.explanation.summary = format!("{name} {}", now.text);
    explained.explanation.well = now.well;
    explained.explanation.code = now.code;
    explained.explanation.name = name;
    explained
}
