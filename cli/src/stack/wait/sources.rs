//! The endless streams that a wait follows. Both continue across a change of the leader.

use futures::Stream;
use futures::stream::try_unfold;
use swarm_proto::v1::{DeploymentOutcome, GetStackHistoryRequest, StackDeployment, WatchMessage};
use tonic::Streaming;

use crate::daemon::Daemon;
use crate::failure::{Failure, Result};
use crate::retry;
use crate::service::progress;

/// Yields the changes of services and of the tasks of `ids`. `None` precedes each snapshot.
pub(super) fn objects(
    daemon: &Daemon,
    ids: Vec<String>,
) -> impl Stream<Item = Result<Option<WatchMessage>>> {
    try_unfold(None, move |watch: Option<Streaming<WatchMessage>>| {
        let ids = ids.clone();
        async move {
            if let Some(mut watch) = watch {
                match watch.message().await.map_err(Failure::from) {
                    Ok(Some(message)) => return Ok(Some((Some(message), Some(watch)))),
                    Err(failure) if !failure.is_transient() => return Err(failure),
                    _ => tokio::time::sleep(retry::PAUSE).await,
                }
            }
            Ok(Some((None, Some(progress::open(daemon, ids).await?))))
        }
    })
}

/// Yields the deployment `number` each time that its outcome changes; `None` if it has no record
/// that the user may see.
pub(super) fn records(
    daemon: &Daemon,
    stack: &str,
    number: u64,
) -> impl Stream<Item = Result<Option<StackDeployment>>> {
    try_unfold(
        i32::from(DeploymentOutcome::Running),
        move |known_outcome| async move {
            let request = GetStackHistoryRequest {
                name: stack.to_owned(),
                awaited: number,
                known_outcome,
            };
            let record = next_record(daemon, &request).await?;
            let outcome = record.as_ref().map_or(known_outcome, |it| it.outcome);
            Ok::<_, Failure>(Some((record, outcome)))
        },
    )
}

async fn next_record(
    daemon: &Daemon,
    request: &GetStackHistoryRequest,
) -> Result<Option<StackDeployment>> {
    loop {
        let get = async || {
            Ok(daemon
                .control()
                .get_stack_history(request.clone())
                .await?
                .into_inner())
        };
        let mut all = retry::across_failover(get).await?.deployments.into_iter();
        let record = all.find(|it| it.number == request.awaited);
        if record
            .as_ref()
            .is_none_or(|it| it.outcome != request.known_outcome)
        {
            return Ok(record);
        }
        // A manager that is stopping responds without waiting.
        tokio::time::sleep(retry::PAUSE).await;
    }
}
