//! Runs a service's `pre_start` hooks as one-off tasks, and holds the service until they succeed.
//!
//! The state machine keeps `Service::pending_hook`. A hook that the cluster or its host interrupts
//! runs again; one that fails runs again only after a change of the service, or once a service that
//! was still starting accepts connections.

use std::sync::Arc;
use std::time::Duration;

use swarm_proto::actions::create;
use swarm_proto::blocker::Blocker;
use swarm_proto::rollout::excuse_of_hook;
use swarm_proto::v1::{HookStep, Mount, MountType, OneOff, Service, Task, TaskState};
use swarm_store::State;

use super::hold::Hold;
use super::one_off::{self, contested, may_be_running, must_stop, other_writer};
use super::view::{
    created_at, desire, ended_by_program, has_no_place, is_live, is_wanted, occupies,
};
use super::{Decision, Ids};

/// Advances the pending hook. Returns `None` if all hooks have succeeded.
pub(super) fn decide(
    state: &State,
    service: &Arc<Service>,
    now: Duration,
    ids: Ids<'_>,
    decision: &mut Decision,
) -> Option<Hold> {
    let step = service.pending_hook?;
    let hooks = || {
        state
            .one_offs_of_service(&service.id)
            .filter(|task| task.hook().is_some())
    };
    let has_failed = |task: &Task| {
        task.hook() == Some(step)
            && task.spec_version == service.spec_version
            && ended_by_program(task)
    };
    if let Some(task) = hooks()
        .filter(|task| has_failed(task))
        .max_by_key(|task| created_at(task))
        && !hooks().any(|other| other.hook() == Some(step) && is_live(other))
    {
        let Some(excuse) = excuse_of_hook(state, service, task) else {
            return Some(failed(step, task));
        };
        if excuse.lasts {
            decision.waits_for.push(excuse.service.name().to_owned());
            return Some(Hold {
                message: format!("pre_start hook {} will run again: {excuse}", step.number()),
                failed_task: None,
                ..failed(step, task)
            });
        }
    }
    // This includes the hook of an earlier version that is still stopping.
    let active = hooks().filter(|task| is_live(task) || occupies(state, task));
    let Some(task) = active.max_by_key(|task| is_live(task)) else {
        let mut task = new_task(state, service, step, now)?;
        task.id = ids().to_string();
        let hold = waiting(state, step, &task);
        decision.push(vec![create(task)]);
        return Some(hold);
    };
    if (task.state(), task.desired_state()) == (TaskState::Ready, TaskState::Ready)
        && !must_stop(state, service, task, now)
        && other_writer(state, task).is_none()
    {
        decision.push(vec![desire(task, TaskState::Running)]);
    }
    Some(waiting(state, step, task))
}

fn new_task(state: &State, service: &Service, step: HookStep, now: Duration) -> Option<Task> {
    let template = service.task_spec()?;
    let mut spec = template
        .pre_start
        .get(step.index as usize)?
        .applied_to(template);
    // The old tasks keep their devices until the hook has succeeded.
    spec.generic_resources.clear();
    // No client attaches, so a read from standard input would never return.
    spec.container.get_or_insert_default().tty = false;
    if let Some(host) = &mut spec.host {
        host.open_stdin = false;
    }
    let origin = OneOff {
        hook: Some(step),
        ..OneOff::default()
    };
    Some(one_off::new_task(state, service, spec, origin, now))
}

fn error_of(task: &Task) -> &str {
    task.status.as_ref().map_or("", |status| &status.err)
}

fn failed(step: HookStep, task: &Task) -> Hold {
    Hold {
        object: Blocker::Task(&task.id).to_string(),
        message: format!(
            "pre_start hook {} has failed: {}",
            step.number(),
            error_of(task)
        ),
        failed_task: Some(task.id.clone()),
        needs_volumes: false,
    }
}

fn waiting(state: &State, step: HookStep, task: &Task) -> Hold {
    let mut message = format!("waits for pre_start hook {}", step.number());
    if has_no_place(task) {
        message = format!("{message}: {}", error_of(task));
    }
    // The old tasks do not start again between two hooks.
    let is_due = task.state() >= TaskState::Ready || (step.index > 0 && !has_no_place(task));
    Hold {
        object: Blocker::Task(&task.id).to_string(),
        message,
        failed_task: None,
        needs_volumes: is_due && excludes_old_tasks(state, task),
    }
}

/// Whether the service's tasks must stop, or stay stopped, for the hook.
fn excludes_old_tasks(state: &State, hook: &Task) -> bool {
    let tasks = || state.tasks_of_service(&hook.service_id);
    // A task that has ended no longer says to which `VOLUME`s it has written.
    let mut written = hook.written_mounts();
    if written.any(|it| it.r#type() == MountType::Volume) && !tasks().any(|it| is_wanted(it)) {
        return true;
    }
    let mut running = tasks().filter(|it| may_be_running(state, it)).peekable();
    if running.peek().is_some() {
        return running.any(|task| contested(hook, task).is_some());
    }
    hook.written_mounts().any(Mount::excludes_one_offs)
        || tasks().any(|task| contested(hook, task).is_some())
}
