//! The finding for a failed job, which stays until a later run succeeds.

use std::collections::BTreeSet;

use swarm_manager::orchestrator::view::updated_at;
use swarm_proto::v1::{RunState, Service, Task, TaskState};
use swarm_store::State;

use super::code::Code;
use super::facts::Facts;
use super::findings::{Findings, Handle};
use super::{advice, objects};
use crate::replica::ending;

/// Returns the number of the job's last successful run, or 0.
fn last_success(service: &Service) -> u64 {
    let complete = service
        .runs
        .iter()
        .filter(|run| run.state() == RunState::Complete);
    complete.map(|run| run.number).max().unwrap_or(0)
}

/// Returns the job's newest task that has failed since the last successful run. Ignores a task
/// whose retry has succeeded.
pub(super) fn failed_task<'a>(state: &'a State, service: &Service) -> Option<&'a Task> {
    fn slot(task: &Task) -> (u64, u64, &str) {
        (
            task.run,
            task.slot,
            if task.slot == 0 { &task.node_id } else { "" },
        )
    }
    let since = last_success(service);
    let tasks = state.tasks_of_service(&service.id).map(|task| &**task);
    let tasks: Vec<&Task> = tasks.filter(|task| task.run > since).collect();
    let complete = tasks
        .iter()
        .filter(|task| task.state() == TaskState::Complete);
    let complete: BTreeSet<_> = complete.map(|task| slot(task)).collect();
    let failed = tasks.iter().copied().filter(|task| {
        matches!(task.state(), TaskState::Failed | TaskState::Rejected)
            && !complete.contains(&slot(task))
    });
    failed.max_by_key(|task| (task.run, updated_at(task)))
}

/// Reports a job that has failed since its last successful run.
pub(super) fn check(
    state: &State,
    facts: &Facts,
    service: &Service,
    found: &mut Findings,
) -> Option<Handle> {
    let since = last_success(service);
    let mut runs = service.runs.iter().rev();
    let failed_run = runs.find(|run| run.state() == RunState::Failed && run.number > since);
    // The tasks of a failed run may have been deleted, and a run that is retried has not failed yet.
    let task = failed_task(state, service);
    let number = task
        .map(|task| task.run)
        .max(failed_run.map(|run| run.number))?;
    let is_retried =
        (service.runs.iter()).any(|run| run.number == number && run.state() == RunState::Running);
    let mut text = match is_retried {
        true => format!("job run {number} has a failed task"),
        false => format!("job run {number} has failed"),
    };
    let name = service.name();
    let mut advice = format!(
        "read the output with `swarm service logs {name}`, fix the cause, and start a new run with `swarm service update --force {name}`"
    );
    if let Some((reason, how)) = task.map(ending) {
        text = format!("{text}: {how}");
        let code = Code::of_failure(&reason);
        if code != Code::NonZeroExit {
            advice = advice::for_replicas(code, name, &how);
        }
    }
    let finding = found.add(Code::JobFailed, objects::service(service), text, advice);
    if let Some(task) = task {
        found[finding].affects_task(state, task);
        for line in facts.log(task).into_iter().flatten() {
            found[finding].detail(format!("| {line}"));
        }
    }
    Some(finding)
}
