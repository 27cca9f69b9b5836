//! Reports the updates and the runs of jobs that were in progress in a restored backup.

use std::time::Duration;

use swarm_proto::rollout::is_scheduled;
use swarm_proto::time::since_epoch;
use swarm_proto::v1::{
    JobRun, ListTasksRequest, RunState, Service, TaskState, TaskStatus, UpdateState, UpdateStatus,
};

use crate::daemon::Daemon;
use crate::failure::{Failure, Result};
use crate::{output, retry};

/// Warns of the work that has not ended yet, and fails if a job has failed since the restore.
pub(super) async fn report(daemon: &Daemon) -> Result {
    let restored_at = retry::across_failover(async || daemon.cluster().await)
        .await?
        .restored_at();
    let services =
        retry::across_failover(async || daemon.services(Default::default()).await).await?;
    let mut errors = Vec::new();
    for service in &services {
        let work = match own_run(service).filter(|run| has_failed_across(run, restored_at)) {
            Some(run) => {
                retry::across_failover(async || look_into(daemon, service, run).await).await?
            }
            None if is_unfinished(service) => Work::Unfinished,
            None => continue,
        };
        let name = service.name();
        let rerun = format!("`swarm service update --force {name}`");
        match work {
            Work::Unfinished => output::warn(&format!(
                "WARNING: the update or the run of {name} was in progress in the backup, and has not ended yet; follow it with `swarm service ps {name}`"
            )),
            Work::Unknown => output::warn(&format!(
                "WARNING: job {name} was in progress in the backup, and its result is lost, so it is shown as failed; check whether it has done its work, and if not, run it again with {rerun}"
            )),
            Work::Failed => errors.push(Failure::Plain(format!(
                "the services run, but job {name}, which was in progress in the backup, has failed: see `swarm service ps --no-trunc {name}`, and run it again with {rerun}"
            ))),
        }
    }
    output::list::finish(&errors)
}

/// What has become of work that was in progress in the backup and has not succeeded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Work {
    /// It goes on. A run whose task was lost with its node only counts as failed until that task is
    /// replaced.
    Unfinished,
    /// A task's container is gone from a surviving node, as it is after it has completed between the
    /// backup and the restore.
    Unknown,
    /// A task's program has failed.
    Failed,
}

/// Reads the tasks of a run that is recorded as failed.
async fn look_into(daemon: &Daemon, service: &Service, run: &JobRun) -> Result<Work> {
    let request = ListTasksRequest {
        services: vec![service.id.clone()],
        ..ListTasksRequest::default()
    };
    let tasks = daemon.tasks(request).await?;
    let nodes = daemon.nodes(Default::default()).await?;
    let is_ready = |id: &str| nodes.iter().any(|it| it.id == id && it.is_ready());
    let own = tasks.iter().filter(|task| task.run == run.number);
    let ends = own.filter_map(|task| Some(of_task(task.status.as_ref()?, is_ready(&task.node_id))));
    Ok(ends.max().unwrap_or(Work::Unfinished))
}

fn of_task(status: &TaskStatus, is_node_ready: bool) -> Work {
    match status.state() {
        state if !is_node_ready || state <= TaskState::Complete => Work::Unfinished,
        TaskState::Failed | TaskState::Rejected if !status.is_ended_by_host() => Work::Failed,
        _ => Work::Unknown,
    }
}

/// Returns the current run of a job that no schedule repeats.
fn own_run(service: &Service) -> Option<&JobRun> {
    service.current_run().filter(|_| !is_scheduled(service))
}

fn is_unfinished(service: &Service) -> bool {
    let is_open = |it: &UpdateStatus| {
        matches!(
            it.state(),
            UpdateState::Updating | UpdateState::RollbackStarted
        )
    };
    service.pending_hook.is_some()
        || service.update_status.iter().any(is_open)
        || own_run(service).is_some_and(|run| run.state() == RunState::Running)
}

/// Whether the run began before the restore, and has failed after it. `restored_at` is in whole seconds.
fn has_failed_across(run: &JobRun, restored_at: Duration) -> bool {
    let (Some(started), Some(ended)) = (&run.started_at, &run.ended_at) else {
        return false;
    };
    run.state() == RunState::Failed
        && since_epoch(started).as_secs() <= restored_at.as_secs()
        && since_epoch(ended) >= restored_at
}

#[cfg(test)]
mod tests {
    use swarm_proto::task_restart::CONTAINER_LOST;
    use swarm_proto::time::timestamp;
    use swarm_proto::v1::Reason;

    use super::*;

    #[test]
    fn only_a_program_on_a_ready_node_counts_as_failed() {
        let failed = |code: &str| TaskStatus {
            state: TaskState::Failed.into(),
            reason: Some(Reason {
                code: code.to_owned(),
                ..Reason::default()
            }),
            ..TaskStatus::default()
        };
        assert_eq!(of_task(&failed("non-zero-exit"), true), Work::Failed);
        assert_eq!(of_task(&failed(CONTAINER_LOST), true), Work::Unknown);
        assert_eq!(of_task(&failed(CONTAINER_LOST), false), Work::Unfinished);
    }

    #[test]
    fn only_a_run_that_the_restore_has_resumed_can_fail_it() {
        let counts = |state: RunState, started, ended| {
            let run = JobRun {
                state: state.into(),
                started_at: Some(timestamp(Duration::from_secs(started))),
                ended_at: Some(timestamp(Duration::from_secs(ended))),
                ..JobRun::default()
            };
            has_failed_across(&run, Duration::from_secs(100))
        };
        assert!(counts(RunState::Failed, 50, 110));
        assert!(!counts(RunState::Complete, 50, 110));
        assert!(!counts(RunState::Failed, 50, 60));
        assert!(!counts(RunState::Failed, 105, 110));
    }
}
