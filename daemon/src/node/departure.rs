//! What a node does before swarmd restarts, and before its host shuts down.

use std::sync::atomic::Ordering;

use swarm_proto::v1::Departure;
use tokio::time::timeout;
use tonic::Status;

use super::{Node, failed};
use crate::down::{release_host, stop_containers};
use crate::timing::{LOCK_TIMEOUT, SHUTDOWN_TIMEOUT, UNRESPONSIVE_AFTER};

impl Node {
    /// Asks the managers to leave the node's tasks in place while swarmd restarts.
    pub async fn announce_restart(&self) {
        if let Ok(member) = timeout(LOCK_TIMEOUT, self.member.read()).await
            && let Some(member) = &*member
        {
            member.announce(Departure::Restart).await;
        }
    }

    /// Withdraws the node's tasks, and stops them and the standalone containers. A manager keeps
    /// running, and transfers its leadership when swarmd stops.
    ///
    /// # Errors
    /// Fails if the containers cannot be listed.
    pub async fn shut_down(&self) -> Result<(), Status> {
        tracing::info!("the host is shutting down; stopping all containers");
        // Their `after` commands need running containers.
        if timeout(SHUTDOWN_TIMEOUT, self.backups.stop())
            .await
            .is_err()
        {
            tracing::warn!("the backups in progress did not end within {SHUTDOWN_TIMEOUT:?}");
        }
        let begin = async {
            let member = self.member.read().await;
            member
                .as_ref()
                .map(|it| (it.announce(Departure::Shutdown), it.agent.shutdown()))
        };
        if let Ok(Some((announced, agent))) = timeout(UNRESPONSIVE_AFTER, begin).await {
            if announced.await {
                agent.await_handover().await;
            }
            agent.stop_tasks().await;
        }
        // Standalone containers go last, because tasks may need them as volume plugins. Their loops
        // end first, so that restart policies apply at the next boot and not now.
        if let Some(containers) = &self.env.containers {
            containers.close().await;
        }
        self.has_shut_down.store(true, Ordering::Relaxed);
        stop_containers(&*self.env.runtime).await.map_err(failed)
    }

    /// After [`Self::shut_down`], removes the networks and mounts, and ends the helper processes, which
    /// would keep the data disk from being unmounted. The node's components must have stopped.
    pub async fn release_host(&self) {
        let env = &self.env;
        if self.has_shut_down.load(Ordering::Relaxed)
            && let Err(error) = release_host(&*env.dataplane, &env.data_dir).await
        {
            tracing::warn!("cannot remove the node's networks and mounts: {error:#}");
        }
    }
}
