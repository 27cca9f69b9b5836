//! Waits until the tasks that completed moves have stopped are running again.

use std::pin::pin;

use swarm_proto::names::task_short_name;
use swarm_proto::task_state;
use swarm_proto::v1::{ListTasksRequest, ObjectKind, Task, TaskState, VolumeBinding, VolumeMove};
use tokio::time::timeout;

use super::failures;
use crate::daemon::Daemon;
use crate::failure::{Failure, Result};
use crate::retry;
use crate::tasks::{is_wanted, task_error};
use crate::volume::inventory;

/// Waits until the tasks of the moved volumes are running and healthy. Fails if one has failed for
/// good, or is failing after [`failures::GRACE`].
pub(super) async fn wait(daemon: &Daemon, moved: &[VolumeMove], quiet: bool) -> Result {
    let check = async || pending(daemon, moved).await;
    let follow = async || daemon.follow(&[ObjectKind::Task], quiet, &check).await;
    let mut running = pin!(retry::across_failover(follow));
    loop {
        let ended = timeout(failures::GRACE, &mut running)
            .await
            .ok()
            .transpose()?;
        let (slots, tasks) = retry::across_failover(async || fetch(daemon, moved).await).await?;
        let successors = tasks.iter().filter(|task| {
            slots.iter().any(|(binding, target)| {
                (binding.service_name.as_str(), binding.slot) == (task.service_name(), task.slot)
                    && (task.node_id == *target || task.node_id.is_empty())
            })
        });
        let problem = "the data has moved, but not all tasks are running:";
        check_none_fails(successors, problem, "`swarm why SERVICE` has details.")?;
        if ended.is_some() {
            return Ok(());
        }
    }
}

/// Fails if a service for which these moves wait has a failing replica.
pub(super) async fn check_awaited(daemon: &Daemon, waiting: &[VolumeMove]) -> Result {
    let (slots, tasks) = retry::across_failover(async || fetch(daemon, waiting).await).await?;
    let replicas = (tasks.iter()).filter(|task| {
        slots
            .iter()
            .any(|(binding, _)| binding.service_name == task.service_name())
    });
    let names: Vec<String> = waiting.iter().map(VolumeMove::names).collect();
    let problem = format!(
        "the move of {} is paused, because other replicas are failing:",
        names.join(", ")
    );
    let advice =
        "It resumes once they are healthy. To cancel it, run `swarm volume move --cancel NAME`.";
    check_none_fails(replicas, &problem, advice)
}

fn check_none_fails<'a>(
    tasks: impl Iterator<Item = &'a Task>,
    problem: &str,
    advice: &str,
) -> Result {
    let mut lines = failures::describe(tasks);
    if lines.is_empty() {
        return Ok(());
    }
    lines.insert(0, problem.to_owned());
    lines.push(advice.to_owned());
    Err(Failure::Lines(lines))
}

/// Returns a line for each task of the moved volumes that is not running yet, with the reason.
pub(super) async fn pending(daemon: &Daemon, moved: &[VolumeMove]) -> Result<Vec<String>> {
    let (slots, tasks) = fetch(daemon, moved).await?;
    Ok(not_running(&slots, &tasks))
}

/// Fetches the slots of the moves' volumes, each with the ID of its target, and the tasks.
async fn fetch<'a>(
    daemon: &Daemon,
    moved: &'a [VolumeMove],
) -> Result<(Vec<(VolumeBinding, &'a str)>, Vec<Task>)> {
    let mut slots = Vec::new();
    for moving in moved {
        for volume in &moving.volumes {
            let records = inventory::volumes(daemon, inventory::named(&volume.id)).await?;
            let bindings = records.into_iter().flat_map(|record| record.bindings);
            slots.extend(bindings.map(|binding| (binding, moving.target.as_str())));
        }
    }
    if slots.is_empty() {
        return Ok((slots, Vec::new()));
    }
    // Do not filter by service: a binding may name one that has been removed.
    let tasks = daemon.tasks(ListTasksRequest::default()).await?;
    Ok((slots, tasks))
}

/// Describes the tasks that should run in `slots` but do not. Each slot is paired with the ID of its
/// volume's node.
fn not_running(slots: &[(VolumeBinding, &str)], tasks: &[Task]) -> Vec<String> {
    let is_bound = |task: &&Task| {
        slots.iter().any(|(binding, node)| {
            (binding.service_name.as_str(), binding.slot) == (task.service_name(), task.slot)
                && (task.slot != 0 || task.node_id == *node)
        })
    };
    let bound: Vec<&Task> = tasks.iter().filter(is_bound).collect();
    let lines = bound.iter().filter(|task| is_wanted(task));
    let lines = lines.filter_map(|task| {
        let status = task.status.as_ref();
        // A task that waits for its restart delay has no error, but its predecessor has.
        let failed = bound.iter().filter(|old| {
            (&old.service_id, old.slot) == (&task.service_id, task.slot)
                && matches!(old.state(), TaskState::Failed | TaskState::Rejected)
                && task.restarts > 0
        });
        let failed = failed.max_by_key(|old| old.version());
        let reason = match (task.state(), task_error(task), failed) {
            (TaskState::Running, ..) if status.is_some_and(|status| status.healthy) => return None,
            (TaskState::Running, ..) => "waiting for its health check".to_owned(),
            (_, error, _) if !error.is_empty() => error,
            (_, _, Some(old)) => format!("restarting after a failure: {}", task_error(old)),
            (TaskState::Preparing, ..) => task_state::name(task.state()).to_owned(),
            _ => "starting".to_owned(),
        };
        Some(format!("{}: {reason}", task_short_name(task)))
    });
    lines.collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tasks::tests::task;

    #[test]
    fn only_bound_slots_with_a_task_that_should_run_are_awaited() {
        let slot = |slot| VolumeBinding {
            service_name: "web".to_owned(),
            slot,
            ..VolumeBinding::default()
        };
        let slots = [1, 2, 3].map(|number| (slot(number), "h2"));
        let mut tasks = [
            task("a", 1, 1, TaskState::Shutdown, ""),
            task("b", 1, 2, TaskState::Pending, "no suitable node"),
            task("c", 2, 2, TaskState::Running, ""),
            task("d", 4, 2, TaskState::Pending, ""),
        ];
        let waiting = [
            "web.1: no suitable node",
            "web.2: waiting for its health check",
        ];
        assert_eq!(not_running(&slots, &tasks), waiting);
        tasks[2].status.get_or_insert_default().healthy = true;
        assert_eq!(not_running(&slots, &tasks), waiting[..1]);
    }
}
