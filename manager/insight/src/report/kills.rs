//! Findings about processes that were killed although their tasks did not fail.

use std::time::Duration;

use swarm_manager::orchestrator::view::updated_at;
use swarm_proto::task_restart::{KILLED_AFTER_GRACE, explain_kill};
use swarm_proto::v1::{Service, Severity, Task, TaskSpec, TaskState};

use super::code::Code;
use super::findings::Findings;
use super::objects;
use crate::display;
use crate::view::View;

/// How long a kill for lack of memory is a warning.
const OOM_RECENT: Duration = Duration::from_secs(3600);
/// How long a kill after the grace period is reported.
const STOP_RECENT: Duration = Duration::from_secs(24 * 3600);

pub(super) fn check(view: &View<'_>, found: &mut Findings) {
    for service in view.state.services() {
        for_memory(view, service, found);
        after_grace(view, service, found);
    }
}

fn latest<'a>(
    view: &View<'a>,
    service: &Service,
    counts: impl Fn(&Task) -> bool,
) -> Option<&'a Task> {
    let tasks = view.state.tasks_of_service(&service.id).map(|task| &**task);
    tasks
        .filter(|task| counts(task))
        .max_by_key(|task| updated_at(task))
}

fn for_memory(view: &View<'_>, service: &Service, found: &mut Findings) -> Option<()> {
    let run = service.current_run().map_or(0, |it| it.number);
    let task = latest(view, service, |it| {
        let is_current = it.desired_state() == TaskState::Running
            || (it.state() == TaskState::Complete
                && it.run == run
                && it.spec_version == service.spec_version);
        is_current && it.oom_report().is_some()
    })?;
    let text = format!(
        "{}: {}",
        display::task(view.state, task),
        task.oom_report()?
    );
    let advice = format!(
        "raise the limit with `swarm service update --limit-memory SIZE {}`, or let the program use less memory",
        service.name()
    );
    let finding = found.add(Code::OomKill, objects::service(service), text, advice);
    found[finding].affects_task(view.state, task);
    if updated_at(task) + OOM_RECENT < view.now {
        found[finding].set_severity(Severity::Note);
    }
    Some(())
}

fn after_grace(view: &View<'_>, service: &Service, found: &mut Findings) -> Option<()> {
    let task = latest(view, service, |it| {
        it.state() == TaskState::Shutdown && it.running_since.is_some()
    })?;
    if task.reason()?.code != KILLED_AFTER_GRACE || updated_at(task) + STOP_RECENT <= view.now {
        return None;
    }
    // A changed setting may have been the remedy. The next task to stop will tell.
    let current = service.spec.as_ref()?.task.as_ref()?;
    if stop_settings(task.spec.as_deref()?) != stop_settings(current) {
        return None;
    }
    let container = task.container()?;
    let (text, advice) = explain_kill(container.stop_grace(), container.init);
    let text = format!("{} was {text}", display::task(view.state, task));
    found.add(
        Code::KilledAfterGrace,
        objects::service(service),
        text,
        advice,
    );
    Some(())
}

/// Returns the settings that decide whether a program stops in time.
fn stop_settings(spec: &TaskSpec) -> Option<(bool, &str, Duration)> {
    let container = spec.container.as_ref()?;
    Some((
        container.init,
        &container.stop_signal,
        container.stop_grace(),
    ))
}
