//! Enforces `--on-silence stop` on a manager that is locked (autolock) and so runs no agent.

use std::path::PathBuf;
use std::sync::Arc;

use futures::future::join_all;
use swarm_disk::{Disk, Threads};
use swarm_runtime::Runtime;
use swarm_sys::owner::Owner;

use crate::error::AgentError;
use crate::offline;
use crate::tasks::spec::stop_grace;

/// Reads the stored assignments. The returned future stops each task that must not run without a
/// manager, if `is_locked` is still true when the task's timeout expires.
///
/// # Errors
/// Fails if the assignments cannot be read.
pub async fn stop_tasks_without_manager(
    disk: Arc<dyn Disk>,
    threads: Threads,
    data_dir: PathBuf,
    runtime: Arc<dyn Runtime>,
    is_locked: impl Fn() -> bool,
) -> Result<impl Future<Output = ()>, AgentError> {
    let stored = offline::load(disk, threads, data_dir).await?;
    Ok(async move {
        let (runtime, is_locked) = (&runtime, &is_locked);
        let stops = stored.held.tasks.into_iter().filter_map(|(id, task)| {
            let after = task.spec.as_ref()?.stops_after()?;
            Some(async move {
                tokio::time::sleep(after).await;
                if is_locked() {
                    let end = runtime.stop(&Owner::Task(id), stop_grace(&task)).await;
                    tracing::warn!(
                        task = task.id,
                        ?end,
                        "stopping the task because this manager is locked by autolock (--on-silence stop)"
                    );
                }
            })
        });
        let stops: Vec<_> = stops.collect();
        join_all(stops).await;
    })
}
