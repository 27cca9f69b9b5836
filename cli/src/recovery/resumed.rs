//! Reports the updates and the runs of jobs that were in progress in a restored backup.

use std::time::Duration;

use swarm_proto::rollout::is_scheduled;
use swarm_proto::time::since_epoch;
use swarm_proto::v1::{
    JobRun, ListTasksRequest, RunState, Service, TaskState, UpdateState, UpdateStatus,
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
        let name = service.name();
        let failed = own_run(service).filter(|run| has_failed_across(run, restored_at));
        if let Some(run) = failed
            && retry::across_failover(async || is_final(daemon, service, run).await).await?
        {
            errors.push(Failure::Plain(format!(
                "the services run, but job {name}, which was in progress in the backup, has failed: see `swarm service ps --no-trunc {name}`, and run it again with `swarm service update --force {name}`"
            )));
        } else if failed.is_some() || is_unfinished(service) {
            output::warn(&format!(
                "WARNING: the update or the run of {name} was in progress in the backup, and has not ended yet; follow it with `swarm service ps {name}`"
            ));
        }
    }
    output::list::finish(&errors)
}

/// Whether a failed run will stay failed. A run whose task was lost with its node only counts as
/// failed until that task is replaced.
async fn is_final(daemon: &Daemon, service: &Service, run: &JobRun) -> Result<bool> {
    let request = ListTasksRequest {
        services: vec![service.id.clone()],
        ..ListTasksRequest::default()
    };
    let tasks = daemon.tasks(request).await?;
    let nodes = daemon.nodes(Default::default()).await?;
    Ok(tasks.iter().any(|task| {
        task.run == run.number
            && task.state() > TaskState::Complete
            && nodes
                .iter()
                .any(|it| it.id == task.node_id && it.is_ready())
    }))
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
    use swarm_proto::time::timestamp;

    use super::*;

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
