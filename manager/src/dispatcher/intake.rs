//! Batches the agents' reports into transactions.
//!
//! Reports of all sessions accumulate while the previous transaction commits, so batches grow with
//! the load and an idle cluster has no added latency. A report is acknowledged once it is
//! committed. Until then it is retried, which is harmless because the state machine merges
//! statuses.

use std::sync::Arc;

use prost::Message as _;
use swarm_proto::NodeId;
use swarm_proto::bug_injection::Bug;
use swarm_proto::defaults::TRANSACTION_MAX;
use swarm_proto::v1::{StoreAction, Transaction};
use swarm_store::{Consensus, ProposeError};
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;
use tonic::Status;

use super::hub::Update;
use crate::clock::Clock;
use crate::timing::RETRY;

/// Capacity of the report queue. When it is full, backpressure slows the reading from agents.
const QUEUE: usize = if cfg!(test) { 8 } else { 1024 };
/// Maximum number of actions per transaction.
const ACTIONS: usize = 2000;

/// The store actions for one message of an agent.
#[derive(Debug)]
pub(super) struct Report {
    pub(super) actions: Vec<StoreAction>,
    /// The session queue and sequence number to acknowledge after the commit.
    pub(super) ack: Option<(mpsc::Sender<Update>, u64)>,
}

/// The handle through which sessions submit reports.
#[derive(Clone, Debug)]
pub(super) struct Intake {
    reports: mpsc::Sender<Report>,
}

impl Intake {
    /// Queues a report, waiting if the queue is full.
    pub(super) async fn put(&self, report: Report) -> Result<(), Status> {
        let sent = self.reports.send(report).await;
        sent.map_err(|_| Status::unavailable("the manager is stopping"))
    }
}

/// Creates the intake. Returns its handle and its loop.
pub(super) fn intake(
    consensus: Arc<dyn Consensus>,
    node_id: NodeId,
    clock: Clock,
    cancel: CancellationToken,
) -> (Intake, impl Future<Output = ()> + Send) {
    let (reports, received) = mpsc::channel(QUEUE);
    let worker = IntakeLoop {
        consensus,
        node_id,
        clock,
        cancel,
    };
    (Intake { reports }, worker.run(received))
}

struct IntakeLoop {
    consensus: Arc<dyn Consensus>,
    node_id: NodeId,
    clock: Clock,
    cancel: CancellationToken,
}

impl IntakeLoop {
    async fn run(self, mut reports: mpsc::Receiver<Report>) {
        let mut held_over = None;
        loop {
            let first = match held_over.take() {
                Some(report) => report,
                None => tokio::select! {
                    () = self.cancel.cancelled() => return,
                    report = reports.recv() => match report {
                        Some(report) => report,
                        None => return,
                    },
                },
            };
            let mut actions = Vec::new();
            let mut acks = Vec::new();
            let mut size = 0;
            let mut next = Some(first);
            while let Some(report) = next.take() {
                let length: usize = report
                    .actions
                    .iter()
                    .map(|action| action.encoded_len() + 8)
                    .sum();
                let full = actions.len() + report.actions.len() > ACTIONS
                    || size + length > TRANSACTION_MAX - 1024;
                if full && !actions.is_empty() {
                    held_over = Some(report);
                    break;
                }
                size += length;
                actions.extend(report.actions);
                acks.extend(report.ack);
                next = reports.try_recv().ok();
            }
            if Bug::StatusAckedEarly.enabled() {
                for (queue, sequence) in acks.drain(..) {
                    let _ = queue.try_send(Update::StatusAck(sequence));
                }
                let transaction = Transaction::new(actions, self.node_id.as_str(), (self.clock)());
                let _ = self.consensus.propose(transaction).await;
                continue;
            }
            if !self.commit(actions).await {
                return;
            }
            for (queue, sequence) in acks {
                // Ignore errors. A full queue means that the agent has too many unacknowledged
                // reports; acknowledgements are cumulative, so the next one replaces this one. A
                // closed queue means that the session has ended.
                let _ = queue.try_send(Update::StatusAck(sequence));
            }
        }
    }

    /// Commits the actions, retrying as needed. Returns false when the manager stops.
    async fn commit(&self, mut actions: Vec<StoreAction>) -> bool {
        let mut leadership = self.consensus.leadership();
        while !actions.is_empty() {
            leadership.mark_unchanged();
            let transaction =
                Transaction::new(actions.clone(), self.node_id.as_str(), (self.clock)());
            let proposed = tokio::select! {
                () = self.cancel.cancelled() => return false,
                proposed = self.consensus.propose(transaction) => proposed,
            };
            match proposed {
                Ok(_) => return true,
                Err(ProposeError::Rejected(rejection)) => {
                    // Sessions have already validated the reports, so a rejection means that
                    // managers run different versions. Drop the rejected action.
                    let place = (rejection.action as usize).min(actions.len() - 1);
                    let action = actions.remove(place);
                    tracing::error!(reason = %rejection.message, ?action, "an agent's report was rejected");
                }
                Err(ProposeError::Stopping) => return false,
                Err(error @ (ProposeError::TooLarge { .. } | ProposeError::TooNew(_))) => {
                    tracing::error!(%error, "agents' status reports were dropped");
                    return true;
                }
                Err(
                    error @ (ProposeError::NoLeader(_)
                    | ProposeError::Unknown(_)
                    | ProposeError::Denied(_)),
                ) => {
                    tracing::debug!(%error, "keeping agents' status reports until there is a leader");
                    tokio::select! {
                        () = self.cancel.cancelled() => return false,
                        _ = leadership.changed() => {}
                        () = tokio::time::sleep(RETRY) => {}
                    }
                }
            }
        }
        true
    }
}
