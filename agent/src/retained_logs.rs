//! The logs of ended tasks: the record that is kept with each, and the loop that deletes them.

use swarm_proto::v1::{ContainerSpec, Task, TaskSpec, TaskStatus};
use swarm_runtime::{RetainedLogs, RuntimeError};
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};

use crate::manager_link::ManagerLink;
use crate::timing::{GARBAGE_RETRY, HISTORY_INTERVAL, LOG_EXPIRY_INTERVAL};

/// Returns the task's metadata, to be stored with the log that is kept after the task's removal.
pub(crate) fn log_owner(task: &Task, status: &TaskStatus) -> Task {
    let container = task.container().map(|container| ContainerSpec {
        image: container.image.clone(),
        tty: container.tty,
        ..ContainerSpec::default()
    });
    let spec = TaskSpec {
        container,
        ..TaskSpec::default()
    };
    Task {
        id: task.id.clone(),
        meta: task.meta,
        spec: Some(spec.into()),
        service_id: task.service_id.clone(),
        service_annotations: task.service_annotations.clone(),
        slot: task.slot,
        one_off: task.one_off.clone(),
        run: task.run,
        node_id: task.node_id.clone(),
        status: Some(status.clone()),
        ..Task::default()
    }
}

/// Enforces the limits on `logs`, also without a manager, and follows the removal of their tasks and
/// services from the cluster state. Never returns.
pub(crate) async fn collect(logs: &RetainedLogs, link: &ManagerLink, history_changed: &Notify) {
    let expire = async {
        loop {
            warn_if_failed(logs.expire().await);
            sleep(LOG_EXPIRY_INTERVAL).await;
        }
    };
    let follow = async {
        loop {
            // Managers send no notification about a service without tasks here.
            let pause = match release_forgotten(logs, link).await {
                Ok(()) => GARBAGE_RETRY,
                Err(status) => {
                    tracing::debug!(%status, "cannot check the task history; retrying");
                    HISTORY_INTERVAL
                }
            };
            let _ = timeout(pause, history_changed.notified()).await;
        }
    };
    tokio::select! {
        () = expire => {}
        () = follow => {}
    }
}

/// Deletes the logs of removed services. Removes the containers of tasks beyond the history, and lets
/// their logs expire.
async fn release_forgotten(logs: &RetainedLogs, link: &ManagerLink) -> Result<(), tonic::Status> {
    let services = logs.services();
    if services.is_empty() {
        return Ok(());
    }
    let tasks = logs.pinned().into_iter().map(|task| task.id).collect();
    let forgotten = link.forgotten(tasks, services).await?;
    warn_if_failed(logs.remove_containers(forgotten.task_ids.clone()).await);
    logs.unpin(forgotten.task_ids);
    warn_if_failed(logs.remove_services(forgotten.service_ids).await);
    warn_if_failed(logs.expire().await);
    Ok(())
}

fn warn_if_failed(deleted: Result<(), RuntimeError>) {
    if let Err(error) = deleted {
        tracing::warn!(%error, "cannot delete the logs of ended tasks");
    }
}
