//! Validates an agent's task status reports and passes them on to be committed.

use prost::Message as _;
use swarm_proto::task_state::{WRITERS, Writer};
use swarm_proto::v1::{StatusReport, StoreAction, TaskStatusUpdate, agent_message, store_action};
use swarm_store::State;
use tokio::sync::mpsc;
use tonic::Status;

use super::Session;
use crate::dispatcher::hub::Update;
use crate::dispatcher::intake::Report;

/// Maximum encoded size of a task status. In a larger status, the text fields are truncated.
const STATUS_MAX: usize = 16 << 10;

/// Maximum number of actions of one report per transaction.
const REPORT_ACTIONS: usize = 500;

impl Session {
    /// Submits a status report or node description for writing.
    pub(super) async fn process(
        &self,
        message: agent_message::Message,
        queue: &mpsc::Sender<Update>,
    ) -> Result<(), Status> {
        match message {
            agent_message::Message::Status(report) => self.process_statuses(report, queue).await,
            agent_message::Message::Description(described) => {
                self.describe(&self.store_state(), described).await
            }
            _ => Ok(()),
        }
    }

    async fn process_statuses(
        &self,
        report: StatusReport,
        queue: &mpsc::Sender<Update>,
    ) -> Result<(), Status> {
        let mut state = self.store_state();
        // A task that is missing from this replica was either removed, or assigned through a
        // manager whose replica is more recent.
        if report
            .updates
            .iter()
            .any(|update| state.task(&update.task_id).is_none())
        {
            state = self.newest_state().await?;
        }
        let updates = report
            .updates
            .into_iter()
            .filter_map(|update| self.checked(&state, update));
        let mut actions: Vec<StoreAction> = updates
            .map(|update| StoreAction::from(store_action::Action::TaskStatus(update)))
            .collect();
        // Split a large report. The parts are committed in order, so only the last one triggers the
        // acknowledgement.
        while actions.len() > REPORT_ACTIONS {
            let rest = actions.split_off(REPORT_ACTIONS);
            let part = std::mem::replace(&mut actions, rest);
            self.sessions
                .intake
                .put(Report {
                    actions: part,
                    ack: None,
                })
                .await?;
        }
        let ack = Some((queue.clone(), report.sequence));
        self.sessions.intake.put(Report { actions, ack }).await
    }

    /// Validates, masks and truncates a status update. Returns `None` if the agent may not report it.
    fn checked(&self, state: &State, mut update: TaskStatusUpdate) -> Option<TaskStatusUpdate> {
        let task = state.task(&update.task_id)?;
        if task.node_id != *self.node_id {
            tracing::warn!(task = %update.task_id, "ignoring a status report for another node's task");
            return None;
        }
        let status = update.status.as_mut()?;
        let agents = |(state, writer): &(_, Writer)| {
            *state as i32 == status.state && *writer == Writer::Agent
        };
        if !WRITERS.iter().any(agents) {
            tracing::warn!(task = %update.task_id, state = status.state, "ignoring a task state that agents may not report");
            return None;
        }
        status.err = swarm_text::secrets::mask(&status.err).into_owned();
        if status.encoded_len() > STATUS_MAX {
            cut(&mut status.message, 1024);
            cut(&mut status.err, 1024);
            status.reason = None;
        }
        if status.encoded_len() > STATUS_MAX {
            status.ports.clear();
            status.container = None;
            status.mounts = None;
        }
        Some(update)
    }
}

/// Shortens a text to at most `max` bytes.
fn cut(text: &mut String, max: usize) {
    text.truncate(text.floor_char_boundary(max));
}
