//! Waits for and stops containers, retrying until the runtime succeeds.

use std::time::Duration;

use swarm_sys::owner::Owner;
use swarm_sys::retry::{pause, retried};
use tokio_util::sync::CancellationToken;

use crate::timing::KILL_TIMEOUT;
use crate::{ContainerState, Exit, Runtime, RuntimeError};

/// Waits for the container to exit, retrying on runtime errors.
pub async fn watch_exit(runtime: &dyn Runtime, owner: &Owner) -> Exit {
    let never = CancellationToken::new();
    for attempt in 0.. {
        pause(attempt, &never).await;
        match runtime.wait(owner).await {
            Ok(exit) => return exit,
            Err(RuntimeError::NotFound(_)) => break,
            Err(error) => tracing::warn!(%error, "cannot wait for the container to exit; retrying"),
        }
    }
    // The container was removed by something else, so report it as killed (128 + SIGKILL).
    Exit {
        code: 137,
        oom_killed: false,
    }
}

/// Why an attempt has not stopped a container.
#[derive(Debug, thiserror::Error)]
enum StopError {
    #[error(transparent)]
    Runtime(#[from] RuntimeError),
    #[error("the container is still running after SIGKILL")]
    SurvivedKill,
}

/// Stops a container after the loop that supervises it has panicked. Returns `Some(Some(exit))`
/// with its exit status, `Some(None)` if it never ran, or `None` if `cancel` fires first.
pub async fn stop_container(
    runtime: &dyn Runtime,
    owner: &Owner,
    grace: Duration,
    cancel: &CancellationToken,
) -> Option<Option<Exit>> {
    let stop = |attempt: u32| async move {
        let containers = runtime.list().await?;
        let found = containers.into_iter().find(|found| found.owner == *owner);
        match found.map(|found| found.state) {
            None | Some(ContainerState::Created) => Ok(None),
            Some(ContainerState::Exited(exit)) => Ok(Some(exit)),
            Some(ContainerState::Running { .. }) => {
                // Retries skip the grace period: the graceful stop may have caused the panic.
                let grace = if attempt == 0 { grace } else { Duration::ZERO };
                let limit = grace.saturating_add(KILL_TIMEOUT);
                let stopped = tokio::time::timeout(limit, runtime.stop(owner, grace)).await;
                let exit = stopped.map_err(|_| StopError::SurvivedKill)??;
                Ok::<_, StopError>(Some(exit))
            }
        }
    };
    retried("stop the container", cancel, stop).await
}
