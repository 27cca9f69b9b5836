//! Access to the stored assignments and their containers while no agent runs.

use std::path::PathBuf;
use std::sync::Arc;

use futures::future::join_all;
use swarm_disk::{Disk, Threads};
use swarm_runtime::{ContainerState, Runtime};
use swarm_sys::owner::Owner;

use crate::assignments::store::{LocalState, LocalStore};
use crate::error::AgentError;

/// Reads the agent's store, and closes it again.
///
/// # Errors
/// Fails if the store cannot be read.
pub async fn load(
    disk: Arc<dyn Disk>,
    threads: Threads,
    data_dir: PathBuf,
) -> Result<LocalState, AgentError> {
    let opening = async move {
        LocalStore::open(&*disk, threads, &data_dir)
            .await
            .map(|(_, stored)| stored)
    };
    let opened = threads.blocking().run(opening).await;
    Ok(opened.map_err(|_| AgentError::Stopped)??)
}

/// Stops the containers of all tasks, each with its grace period. Removes nothing.
///
/// # Errors
/// Fails if a container cannot be listed or stopped; the others are still stopped.
pub async fn stop_tasks(runtime: &dyn Runtime) -> Result<(), AgentError> {
    let containers = runtime.list().await?;
    let mut stops = Vec::new();
    for container in &containers {
        if let (Owner::Task(_), ContainerState::Running { .. }) =
            (&container.owner, &container.state)
        {
            stops.push(runtime.stop(&container.owner, container.stop_grace));
        }
    }
    for stopped in join_all(stops).await {
        stopped?;
    }
    Ok(())
}
