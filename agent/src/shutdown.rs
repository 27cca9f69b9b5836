//! Stops the node's tasks in order before its host shuts down.

use std::sync::Arc;

use swarm_proto::TaskId;
use swarm_proto::task_model::is_wanted;
use swarm_proto::task_state::is_terminal;
use swarm_runtime::timing::KILL_TIMEOUT;
use tokio::sync::{mpsc, watch};
use tokio::time::timeout;

use crate::session::SessionState;
use crate::session::reporter::Reporter;
use crate::session::request::Request;
use crate::tasks::spec::stop_grace;
use crate::tasks::status_cache::StatusCache;
use crate::timing::{GOODBYE_TIMEOUT, HANDOVER_TIMEOUT, RECONNECT_TIMEOUT};

/// The parts of an agent that a shutdown needs.
pub struct Shutdown {
    pub(crate) tasks: Arc<StatusCache>,
    pub(crate) reporter: Arc<Reporter>,
    pub(crate) session: watch::Receiver<SessionState>,
    pub(crate) worker: mpsc::Sender<Request>,
}

impl Shutdown {
    /// Waits for the managers, which know of the shutdown, to take the tasks off this node.
    pub async fn await_handover(&self) {
        let released = self
            .tasks
            .until_all(|view| !view.running || !is_wanted(&view.task));
        self.while_led(HANDOVER_TIMEOUT, released).await;
    }

    /// Withdraws, drains and stops all tasks, with or without a manager. The agent then starts no
    /// further task.
    pub async fn stop_tasks(&self) {
        if self.worker.send(Request::Halt).await.is_err() {
            return;
        }
        let tasks = self.tasks.all();
        let grace = tasks
            .iter()
            .map(|view| stop_grace(&view.task))
            .max()
            .unwrap_or_default();
        // One grace period is for draining connections, and one for the program.
        let limit = grace
            .saturating_mul(2)
            .saturating_add(self.session.borrow().withdrawal_timeout() + KILL_TIMEOUT);
        let ended = self
            .tasks
            .until_all(|view| is_terminal(view.status.state()));
        if timeout(limit, ended).await.is_err() {
            tracing::warn!("some tasks did not stop within {limit:?}");
        }
        let reported = async {
            for view in self.tasks.all() {
                self.reporter
                    .until_committed(&TaskId::from(&view.task.id))
                    .await;
            }
        };
        let limit = GOODBYE_TIMEOUT + self.session.borrow().timing.allowance / 2;
        self.while_led(limit, reported).await;
    }

    /// Waits for `work`, but at most for `limit`, and only while the node reaches a leader.
    async fn while_led(&self, limit: std::time::Duration, work: impl Future<Output = ()>) {
        tokio::select! {
            _ = timeout(limit, work) => {}
            () = leader_lost(self.session.clone()) => {}
        }
    }
}

/// Waits until the node has been without a leader for longer than it takes to reconnect.
async fn leader_lost(mut session: watch::Receiver<SessionState>) {
    while session.wait_for(|state| !state.has_leader()).await.is_ok() {
        let back = timeout(
            RECONNECT_TIMEOUT,
            session.wait_for(SessionState::has_leader),
        );
        if !matches!(back.await, Ok(Ok(_))) {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_reconnection_is_not_the_loss_of_the_leader() {
        let (state, session) = watch::channel(SessionState::default());
        let mut lost = std::pin::pin!(leader_lost(session));
        assert!(timeout(RECONNECT_TIMEOUT / 2, &mut lost).await.is_err());
        state.send_modify(|state| {
            (state.manager, state.info) = (Some(String::new()), Some(Default::default()));
        });
        assert!(timeout(RECONNECT_TIMEOUT * 2, &mut lost).await.is_err());
        state.send_modify(|state| state.manager = None);
        assert!(timeout(RECONNECT_TIMEOUT * 2, lost).await.is_ok());
    }
}
