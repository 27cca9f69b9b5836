//! The loops that delete unused images, and the logs and anonymous volumes of removed tasks.

use std::collections::BTreeSet;
use std::sync::Arc;

use futures::future::join;
use swarm_engine::tasks::spec::container_spec;
use swarm_proto::TaskId;
use swarm_proto::backoff::Backoff;
use swarm_sys::retry::RETRY;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use crate::retained_logs;
use crate::tasks::driver::Deps;
use crate::timing::{GARBAGE_RETRY, HISTORY_INTERVAL};

/// Deletes obsolete task logs and unused images. Runs after tasks are removed, and when an unused
/// image's retention period ends. Never removes an image during a pull.
pub(crate) async fn collect_garbage(
    deps: Arc<Deps>,
    wanted: Arc<Notify>,
    cancel: CancellationToken,
) {
    let collect = async {
        // The first pass collects what a previous run left behind.
        let mut next = Some(GARBAGE_RETRY);
        loop {
            tokio::select! {
                () = wanted.notified() => {}
                () = tokio::time::sleep(next.unwrap_or_default()), if next.is_some() => {}
            }
            deps.history_changed.notify_one();
            let guard = loop {
                match deps.images.lock.try_write() {
                    Ok(guard) => break guard,
                    Err(_) => deps.images.released.notified().await,
                }
            };
            let keep: BTreeSet<String> = deps
                .status_cache
                .all()
                .iter()
                .filter_map(|view| container_spec(&view.task).ok())
                .map(|spec| spec.image.clone())
                .chain(deps.images.for_standbys.lock().clone())
                .collect();
            let keep: Vec<String> = keep.into_iter().collect();
            next = match deps.runtime.collect_garbage(&keep).await {
                Ok(next) => next,
                Err(error) => {
                    tracing::warn!(%error, "cannot remove unused images");
                    Some(GARBAGE_RETRY)
                }
            };
            drop(guard);
        }
    };
    let logs = async {
        if let Some(logs) = deps.runtime.retained_logs() {
            retained_logs::collect(logs, &deps.link, &deps.history_changed).await;
        }
    };
    cancel.run_until_cancelled(join(collect, logs)).await;
}

/// Deletes the anonymous volumes of each ended task once it has left the cluster's task history.
/// Sends no request while the node has no such volume.
pub(crate) async fn collect_volumes(deps: Arc<Deps>, cancel: CancellationToken) {
    let collect = async {
        // The history is usually trimmed just after a task ends, so the first checks are early.
        let mut backoff = Backoff::new(RETRY, HISTORY_INTERVAL);
        loop {
            let mut ended = deps.volumes.retained();
            ended.retain(|id| deps.status_cache.status(&TaskId::from(id)).is_none());
            let is_idle = ended.is_empty();
            if !is_idle {
                forget_volumes(&deps, ended).await;
            }
            tokio::select! {
                () = deps.task_removed.notified() => backoff.reset(),
                () = tokio::time::sleep(backoff.next_delay()), if !is_idle => {}
            }
        }
    };
    cancel.run_until_cancelled(collect).await;
}

/// Deletes the anonymous volumes of those `ended` tasks that are no longer in the cluster state.
async fn forget_volumes(deps: &Deps, mut ended: BTreeSet<String>) {
    match deps
        .link
        .forgotten(ended.iter().cloned().collect(), Vec::new())
        .await
    {
        Ok(forgotten) => {
            let forgotten = BTreeSet::from_iter(forgotten.task_ids);
            ended.retain(|id| forgotten.contains(id));
            deps.volumes.forget(&ended).await;
        }
        Err(status) => tracing::debug!(%status, "cannot check the task history; retrying"),
    }
}
