//! Fails a task whose loop has panicked.
//!
//! Uses neither the state machine nor the driver, since either may panic again, but keeps their
//! shutdown order: stop the container, remove the sandbox, then save and report the final status.

use std::sync::Arc;
use std::time::SystemTime;

use swarm_proto::TaskId;
use swarm_proto::blocker::Blocker;
use swarm_proto::task_state::is_terminal;
use swarm_proto::v1::{ContainerStatus, Reason, Task, TaskState, TaskStatus};
use swarm_runtime::ContainerState;
use swarm_runtime::supervise::stop_container;
use swarm_sys::owner::Owner;
use swarm_sys::panics::caught;
use swarm_sys::retry::{pause, retried};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::driver::{Assignment, Deps, drive};
use super::machine::{DesiredState, Machine};
use super::spec::stop_grace;
use crate::assignments::store::{TaskRecord, WriteBatch};

/// Drives a task until it is gone (true) or the agent stops (false). After a panic the task is
/// marked as failed, and a new loop cleans up its remaining resources.
pub(super) async fn drive_or_fail(
    deps: &Arc<Deps>,
    id: &TaskId,
    mut machine: Machine,
    wanted: watch::Receiver<Assignment>,
    cancel: CancellationToken,
) -> bool {
    let mut panics = 0;
    loop {
        let initial = machine.status().clone();
        let driven = drive(deps.clone(), machine, wanted.clone(), cancel.clone());
        let reason = match caught(driven).await {
            Ok(gone) => return gone,
            Err(panic) => panic.to_string(),
        };
        tracing::error!(reason, "the task's lifecycle loop panicked");
        if !pause(panics, &cancel).await {
            return false;
        }
        panics += 1;
        let shown = deps.status_cache.status(id);
        let mut status = shown
            .filter(|shown| shown.state >= initial.state)
            .unwrap_or(initial);
        let Assignment { task, removed, .. } = wanted.borrow().clone();
        if !is_terminal(status.state()) {
            match fail(deps, &task, status, reason, &cancel).await {
                Some(failed) => status = failed,
                None => return false,
            }
        }
        let record = TaskRecord {
            status: Some(status),
            started: true,
            ..TaskRecord::default()
        };
        // Assume that a container exists: the runtime does not list a partly created one, which
        // must still be removed with the task.
        let container = Some(ContainerState::Created);
        machine = Machine::new(
            id.clone(),
            DesiredState::of(&task, removed),
            &record,
            container,
        );
    }
}

/// Ends the task and returns its terminal status. `None` if the agent stops first.
async fn fail(
    deps: &Deps,
    task: &Task,
    mut status: TaskStatus,
    reason: String,
    cancel: &CancellationToken,
) -> Option<TaskStatus> {
    let id = TaskId::from(&task.id);
    status.healthy = false;
    status.err = format!("task: {reason}");
    status.reason = Some(Reason {
        code: "internal-error".to_owned(),
        object: Blocker::Task(&id).to_string(),
        message: status.err.clone(),
        ..Reason::default()
    });
    // Report now, to take the task out of load balancing before the cleanup, which may be slow.
    status.timestamp = Some(SystemTime::now().into());
    deps.reporter.push(&id, status.clone());

    let owner = &Owner::Task(id.clone());
    let exit = stop_container(&*deps.runtime, owner, stop_grace(task), cancel).await?;
    let remove_sandbox = |_| deps.dataplane.remove_sandbox(owner);
    retried("remove the sandbox", cancel, remove_sandbox).await?;

    status.set_state(TaskState::Failed);
    status.timestamp = Some(SystemTime::now().into());
    status.ports.clear();
    status.container = exit.map(|exit| ContainerStatus {
        container_id: id.to_string(),
        pid: 0,
        exit_code: exit.code,
        oom_killed: exit.oom_killed,
        restarts: status.local_restarts(),
    });
    let record = TaskRecord {
        status: Some(status.clone()),
        started: true,
        ..TaskRecord::default()
    };
    let mut batch = WriteBatch::default();
    batch.record(&id, &record);
    if let Err(error) = deps.local.commit(batch).await {
        tracing::error!(%error, "cannot save the task's failed status to the local store");
    }
    deps.reporter.push(&id, status.clone());
    Some(status)
}
