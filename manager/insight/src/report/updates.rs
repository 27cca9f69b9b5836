//! Findings about updates that are held back, or were paused or rolled back.

use std::time::Duration;

use swarm_manager::control::{Revertible, service_rollback};
use swarm_manager::deployments::services::unrestored_files;
use swarm_manager::orchestrator::is_held;
use swarm_manager::orchestrator::view::{created_at, ended_by_itself};
use swarm_proto::defaults::STACK_LABEL;
use swarm_proto::replace::concerns_tasks;
use swarm_proto::time::since_epoch;
use swarm_proto::v1::{Service, Severity, Task, TaskState, UpdateState, UpdateStatus};

use super::code::Code;
use super::findings::{Draft, Findings, Handle};
use super::objects;
use crate::display;
use crate::replica::ending;
use crate::view::View;

/// How long a completed rollback is reported.
const ROLLBACK_NOTICE: Duration = Duration::from_secs(24 * 3600);

/// Whether an update or a rollback is replacing the service's tasks.
pub(super) fn is_in_progress(service: &Service) -> bool {
    service.update_status.as_ref().is_some_and(|status| {
        status.spec_version == service.spec_version
            && matches!(
                status.state(),
                UpdateState::Updating | UpdateState::RollbackStarted
            )
    })
}

/// Returns the status message of an update that a dependency or a hook holds back.
pub(super) fn held<'a>(view: &View<'_>, service: &'a Service) -> Option<&'a str> {
    let status = service.update_status.as_ref()?;
    (status.blocked && status.spec_version == service.spec_version && is_held(view.state, service))
        .then_some(status.message.as_str())
}

/// Returns the command that reverts all that came with the service's last update: the whole
/// deployment if that has made the update. Returns `None` if no rollback would work.
pub(super) fn way_back(view: &View<'_>, service: &Service) -> Option<String> {
    stack_rollback(view, service).or_else(|| {
        let is_worthwhile = !service.rolled_back || has_other_working_version(service);
        service_rollback(view.state, service, view.now).filter(|_| is_worthwhile)
    })
}

/// Whether a rolled-back service has converged on a version that is neither the restored one nor the
/// one that the rollback has given up.
fn has_other_working_version(service: &Service) -> bool {
    let given_up = service.history.last().map(|it| it.number);
    let working = service
        .last_converged()
        .filter(|it| Some(it.number) != given_up);
    let working = working.and_then(|it| it.spec.as_deref());
    working
        .zip(service.spec.as_ref())
        .is_some_and(|(working, current)| concerns_tasks(working, current))
}

fn deployment(view: &View<'_>, service: &Service) -> Option<Revertible> {
    let annotations = service.spec.as_ref()?.annotations.as_ref()?;
    let deployment = view.revertible(annotations.labels.get(STACK_LABEL)?)?;
    Some(deployment).filter(|it| it.has_changed(view.state, service))
}

fn stack_rollback(view: &View<'_>, service: &Service) -> Option<String> {
    Some(deployment(view, service)?.command())
}

/// Adds the way back to the advice about a `failure` that has come with a failed deployment,
/// although no update is paused.
pub(super) fn offer_rollback(view: &View<'_>, service: &Service, failure: &mut Draft) {
    if let Some(failed) = deployment(view, service).filter(|it| it.has_failed(view.state)) {
        let command = failed.command();
        if !failure.advice().contains(&command) {
            let advice = failure.advice();
            failure.advise(format!(
                "{advice}; `{command}` restores the previous release"
            ));
        }
    }
}

/// Reports a held, paused or rolled-back update. If the service's tasks are still failing, that `failure`
/// is the cause, and the pause becomes a part of it.
pub(super) fn check(
    view: &View<'_>,
    service: &Service,
    failure: Option<Handle>,
    found: &mut Findings,
) {
    let Some(status) = &service.update_status else {
        return;
    };
    let name = service.name();
    if let Some(message) = held(view, service) {
        return report_held(view, service, status, message, found);
    }
    if is_in_progress(service) && status.blocked && !status.awaited_member.is_empty() {
        let advice = format!("make {} serve again", status.awaited_member);
        let text = status.message.clone();
        found.add(Code::UpdateStopped, objects::service(service), text, advice);
        return;
    }
    let what = match status.state() {
        UpdateState::Paused => "the update was paused",
        UpdateState::RollbackPaused => "the rollback was paused",
        UpdateState::RollbackCompleted if service.rolled_back => {
            return report_rollback(view, service, status, found);
        }
        _ => return,
    };
    let advice = match way_back(view, service) {
        Some(command) => {
            format!("run `{command}` to restore the previous version, or update the service again")
        }
        None if service.rolled_back => format!(
            "the previous version fails too: see `swarm service ps --no-trunc {name}`, fix the cause, and update the service again"
        ),
        None => format!(
            "no earlier version can be restored: see `swarm service ps --no-trunc {name}`, fix the cause, and update the service again"
        ),
    };
    if let Some(failure) = failure {
        found[failure].detail(what);
        found[failure].advise(advice);
    } else {
        let text = format!("{what}{}", cause(view, service, status));
        found.add(Code::UpdateStopped, objects::service(service), text, advice);
    }
}

/// Reports an update whose version is held back for the reason in `message`.
fn report_held(
    view: &View<'_>,
    service: &Service,
    status: &UpdateStatus,
    message: &str,
    found: &mut Findings,
) {
    let text = format!("{message}; the new version has not started");
    let (code, advice) = match (status.state(), way_back(view, service)) {
        (UpdateState::Paused, Some(command)) => (
            Code::UpdateStopped,
            format!("fix that failure and deploy again, or run `{command}`"),
        ),
        (UpdateState::Paused, None) => (
            Code::UpdateStopped,
            "fix that failure and deploy again".to_owned(),
        ),
        (_, Some(command)) => (
            Code::Updating,
            format!("wait, or run `{command}` to cancel the update"),
        ),
        (_, None) => (Code::Updating, "wait".to_owned()),
    };
    found.add(code, objects::service(service), text, advice);
}

/// Reports a completed rollback while it is recent, or has left secrets or configs changed.
fn report_rollback(
    view: &View<'_>,
    service: &Service,
    status: &UpdateStatus,
    found: &mut Findings,
) {
    let name = service.name();
    let at = status.completed_at.as_ref().map_or(view.now, since_epoch);
    let files = unrestored_files(view.state, service);
    if files.is_none() && view.now.saturating_sub(at) >= ROLLBACK_NOTICE {
        return;
    }
    let (cause, at) = (cause(view, service, status), display::time_of_day(at));
    let text = format!("the last update was rolled back{cause} (at {at})");
    let advice = if let Some(command) = stack_rollback(view, service) {
        format!(
            "run `{command}` to revert the rest of the deployment, or fix the cause and deploy again; `swarm service ps --no-trunc {name}` lists the failed tasks"
        )
    } else if cause.is_empty() {
        format!("`swarm service history {name}` shows what was undone")
    } else {
        format!(
            "fix the cause and update again; `swarm service ps --no-trunc {name}` lists the failed tasks"
        )
    };
    let finding = found.add(Code::RolledBack, objects::service(service), text, advice);
    if let Some(files) = files {
        found[finding].raise(Severity::Warning);
        found[finding].detail(files);
    }
}

/// Returns why an update failed, as ": exit code 1". Returns an empty string if that is unknown.
fn cause(view: &View<'_>, service: &Service, status: &UpdateStatus) -> String {
    let rolled_back = status.state() == UpdateState::RollbackCompleted;
    // The status names the failed task but not the cause, so find that task's error.
    let is_named =
        |task: &Task| status.failed_task() == Some(&task.id) && task.state() > TaskState::Running;
    // After a rollback, the status may name no task. Look instead for a task that was created
    // after the rolled-back update began and has failed.
    let before = service.history.last().filter(|_| rolled_back);
    let began = before
        .and_then(|before| before.since.as_ref())
        .map(since_epoch);
    let was_rolled_back = |task: &Task| {
        began.is_some_and(|began| created_at(task) >= began)
            && task.spec_version != service.spec_version
            && ended_by_itself(task)
    };
    let mut tasks = view.state.tasks_of_service(&service.id);
    let failed = tasks.find(|task| is_named(task) || was_rolled_back(task));
    match failed {
        Some(task) => format!(": {}", ending(task).1),
        None if rolled_back && !status.rollback_cause.is_empty() => {
            format!(": {}", status.rollback_cause)
        }
        None if rolled_back || status.message.is_empty() => String::new(),
        None => format!(": {}", status.message),
    }
}
