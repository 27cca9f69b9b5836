//! Tells a node when the task that replaces a restarted one serves.

use std::time::Duration;

use swarm_proto::time::since_epoch;
use swarm_proto::v1::{AwaitSuccessorRequest, AwaitSuccessorResponse, Task, TaskState};
use swarm_store::State;
use tokio::time::{Instant, timeout_at};
use tonic::Status;

use super::Control;
use crate::orchestrator::view::{created_at, ended_by_itself, is_live, is_serving};

/// How long one request waits. It is below the timeout of an agent's request.
const WAIT: Duration = Duration::from_secs(10);

/// How far the slot has come.
enum Progress {
    Serves,
    Starting,
    Failed(String),
    Missing(String),
}

fn progress(state: &State, node_id: &str, stopped: &AwaitSuccessorRequest) -> Progress {
    let since = since_epoch(&stopped.created_at.unwrap_or_default());
    let tasks = state.tasks_of_service(&stopped.service_id).map(|it| &**it);
    let later: Vec<&Task> = tasks
        .filter(|it| it.slot == stopped.slot && (it.slot != 0 || it.node_id == node_id))
        .filter(|it| created_at(it) > since)
        .collect();
    let error = |task: &Task| task.status.iter().map(|it| &*it.err).collect::<String>();
    let has_node = |task: &Task| state.node(&task.node_id).is_some_and(|it| it.is_ready());
    if later
        .iter()
        .any(|it| is_serving(it) || it.state() == TaskState::Complete)
    {
        Progress::Serves
    } else if let Some(task) = later.iter().find(|it| ended_by_itself(it)) {
        Progress::Failed(format!("the new task has failed: {}", error(task)))
    } else {
        match later.iter().find(|it| is_live(it)) {
            Some(task) if task.state() > TaskState::Pending && has_node(task) => Progress::Starting,
            Some(task) => Progress::Missing(format!("the new task has no node: {}", error(task))),
            None => Progress::Missing("its service has no new task for the slot".to_owned()),
        }
    }
}

impl Control {
    pub(super) async fn successor(
        &self,
        node_id: &str,
        stopped: &AwaitSuccessorRequest,
    ) -> Result<AwaitSuccessorResponse, Status> {
        let (store, deadline) = (self.consensus.store(), Instant::now() + WAIT);
        let mut state = Some(self.state().await?);
        loop {
            let is_last = state.is_none();
            let now = state.unwrap_or_else(|| store.state());
            match (progress(&now, node_id, stopped), is_last) {
                (Progress::Serves, _) => return Ok(AwaitSuccessorResponse { starting: false }),
                (Progress::Starting, true) => return Ok(AwaitSuccessorResponse { starting: true }),
                (Progress::Failed(why), _) | (Progress::Missing(why), true) => {
                    return Err(Status::failed_precondition(why));
                }
                (_, false) => {}
            }
            let next = timeout_at(deadline, store.wait_for(now.index() + 1)).await;
            state = next.ok().filter(|_| Instant::now() < deadline);
        }
    }
}
