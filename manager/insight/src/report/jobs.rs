//! Findings about jobs: a failure, which stays until a later run succeeds, and runs that do not end.

use std::collections::BTreeSet;

use swarm_manager::orchestrator::view::updated_at;
use swarm_proto::v1::{RunState, Service, Task, TaskState};
use swarm_store::State;

use super::code::Code;
use super::findings::{Findings, Handle};
use super::{advice, objects};
use crate::facts::Facts;
use crate::replica::ending;

/// Number of scheduled runs in a row that were skipped or replaced, from which a job is overdue.
const OVERDUE_RUNS: usize = 3;

/// Returns the number of the job's last successful run, or 0. A rollback also settles the
/// runs before it, since their spec is gone.
fn last_success(service: &Service) -> u64 {
    let complete = service
        .runs
        .iter()
        .filter(|run| run.state() == RunState::Complete || service.is_dormant());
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
    // A task may outlive the record of its run, and that of the success which followed it.
    let is_open =
        |task: &Task| task.run > since && service.runs.iter().any(|run| run.number == task.run);
    let tasks: Vec<&Task> = tasks.filter(|task| is_open(task)).collect();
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

/// Reports a scheduled job whose runs do not end before the next ones are due.
pub(super) fn overdue(service: &Service, found: &mut Findings) -> Option<Handle> {
    let (current, earlier) = service.runs.split_last()?;
    // A run that ends after skipped ones stays behind them in the list, and so ends the count.
    let missed = earlier.iter().rev().take_while(|run| {
        run.due_at.is_some() && matches!(run.state(), RunState::Skipped | RunState::Replaced)
    });
    if current.state() != RunState::Running || missed.count() < OVERDUE_RUNS {
        return None;
    }
    let text = format!(
        "job run {} is still running, and at least {OVERDUE_RUNS} scheduled runs in a row were skipped or replaced",
        current.number
    );
    let name = service.name();
    let advice = format!(
        "run `swarm service logs {name}` to see whether the job hangs; if it needs this long, schedule it less often"
    );
    Some(found.add(Code::JobOverdue, objects::service(service), text, advice))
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
    let is_retried = service
        .runs
        .iter()
        .any(|run| run.number == number && run.state() == RunState::Running);
    let mut text = if is_retried {
        format!("job run {number} has a failed task")
    } else {
        format!("job run {number} has failed")
    };
    let name = service.name();
    let mut advice = format!(
        "read the output with `swarm service logs {name}`, fix the cause, and start a new run with `swarm service update --force {name}`"
    );
    if let Some(task) = task {
        let (reason, how) = ending(task);
        text = format!("{text}: {how}");
        let code = Code::of_failure(&reason);
        if code != Code::NonZeroExit {
            advice = advice::for_replicas(code, name, &task.diagnosis());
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
