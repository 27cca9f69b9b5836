//! One agent's connection: registers it, receives its reports and sends its assignments.
//!
//! A session is one tokio task with two independent halves: the reader receives heartbeats and
//! reports, and the writer sends the hub's updates. It ends when either half does, when the agent
//! has sent nothing for ten grace periods, when a newer session of the node begins, or when the
//! node is removed. An agent's messages are bounded and validated: it may report only on its own
//! tasks.

mod description;
mod heartbeats;
mod reports;

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use futures::future::BoxFuture;
use futures::{Stream, TryStreamExt as _};
use parking_lot::Mutex;
use swarm_identity::Caller;
use swarm_proto::defaults::REPORTS_AHEAD;
use swarm_proto::liveness::to_millis;
use swarm_proto::v1::{
    AgentMessage, AssignmentsType, HeartbeatAck, ManagerMessage, NodeDescription, Registered,
    StatusAck, agent_message, dispatcher_server, manager_message,
};
use swarm_proto::{NodeId, SessionId};
use swarm_store::{Consensus, ReadError, State};
use tokio::sync::mpsc;
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tonic::{Request, Response, Status, Streaming};
use tracing::Instrument;

use self::heartbeats::{Missed, MissedHeartbeats, SESSION_MISSED_MAX};
use super::assignments::{CommonChanges, messages};
use super::hub::{Hub, Update, removed};
use super::intake::Intake;
use super::liveness::{Liveness, grace, heartbeat_period};
use super::machines::Machines;
use super::machines::rules::Tenure;
use super::relay::{Outbound, Relay};
use crate::timing::{JOIN_TIME, PATIENCE_PER_SESSION};

/// Capacity of the outbound queue. Each message holds at most 128 KiB or one object.
const OUTBOUND: usize = 2;
/// The `Dispatcher` gRPC service, with which agents open sessions.
#[derive(Clone)]
pub struct Sessions {
    pub(super) consensus: Arc<dyn Consensus>,
    pub(super) hub: Hub,
    pub(super) intake: Intake,
    pub(super) machines: Machines,
    pub(super) liveness: Liveness,
    pub(super) relay: Relay,
    pub(super) running: TaskTracker,
    pub(super) cancel: CancellationToken,
}

/// A future that processes one report from the agent.
type Processing<'a> = BoxFuture<'a, Result<(), Status>>;

impl dispatcher_server::Dispatcher for Sessions {
    type SessionStream = Pin<Box<dyn Stream<Item = Result<ManagerMessage, Status>> + Send>>;

    async fn session(
        &self,
        request: Request<Streaming<AgentMessage>>,
    ) -> Result<Response<Self::SessionStream>, Status> {
        let caller = Caller::of(&request);
        let node_id = match caller.peer() {
            Some(peer) => peer.node_id.clone(),
            None => {
                return Err(Status::unauthenticated(
                    "an agent session requires a node's certificate",
                ));
            }
        };
        if self.cancel.is_cancelled() {
            return Err(Status::unavailable("the manager is stopping"));
        }
        let (outbound, sent) = mpsc::channel(OUTBOUND);
        let session = Session {
            sessions: self.clone(),
            session_id: SessionId::random(),
            remote: swarm_identity::remote_addr(&request),
            node_id: node_id.clone(),
            outbound,
            withheld: Mutex::default(),
            is_returning: AtomicBool::default(),
            tenure: Mutex::default(),
            awaited: AtomicU64::new(0),
            sent: AtomicU64::new(0),
        };
        let span = tracing::info_span!("session", node = %node_id);
        let inbound = request.into_inner();
        self.running.spawn(session.run(inbound).instrument(span));
        let sent = ReceiverStream::new(sent).map_ok(|message| *message);
        Ok(Response::new(Box::pin(sent)))
    }
}

struct Session {
    sessions: Sessions,
    session_id: SessionId,
    remote: Option<SocketAddr>,
    node_id: NodeId,
    outbound: Outbound,
    /// The newest assignment revision sent to the agent that takes an endpoint out of load
    /// balancing. The leader may be waiting for its acknowledgement before it stops that task.
    awaited: AtomicU64,
    /// The node's full description, kept for a later write while only part of it can be stored.
    /// This happens while a manager would drop a field, or another node has its
    /// hostname.
    withheld: Mutex<Option<Box<NodeDescription>>>,
    /// Whether the stored description keeps a departure until the node is Ready.
    is_returning: AtomicBool,
    tenure: Mutex<Tenure>,
    /// The newest assignment revision sent to the agent. Its acknowledgement frees space in the
    /// flow-control window.
    sent: AtomicU64,
}

impl Session {
    async fn run(self, inbound: Streaming<AgentMessage>) {
        let cancel = self.sessions.cancel.clone();
        let ended = tokio::select! {
            () = cancel.cancelled() => Status::unavailable("the manager is stopping"),
            ended = self.serve(inbound) => ended,
        };
        tracing::debug!(reason = ended.message(), "the session has ended");
        let relay = &self.sessions.relay;
        relay.ended(&self.node_id, &self.session_id);
        self.sessions.hub.close(self.node_id, self.session_id).await;
        // Send the reason to the agent, best effort.
        let _ = self.outbound.try_send(Err(ended));
    }

    /// Runs the session. Returns the reason why it ended.
    async fn serve(&self, mut inbound: Streaming<AgentMessage>) -> Status {
        match Box::pin(self.begin(&mut inbound)).await {
            Ok((mut registered, period)) => {
                let updates = &mut registered.updates;
                tokio::select! {
                    // End the session, because an agent learns the heartbeat period only when it
                    // registers.
                    () = self.sessions.liveness.period_shortened(period) => {
                        Status::unavailable("the heartbeat period has changed")
                    }
                    ended = self.read(&mut inbound, &registered.queue) => ended,
                    ended = self.write(updates) => ended,
                    ended = &mut registered.ended => {
                        ended.unwrap_or_else(|_| Status::unavailable("the manager is stopping"))
                    }
                }
            }
            Err(refused) => refused,
        }
    }

    /// Reads the agent's registration and accepts it if the node is a member. Also returns the
    /// heartbeat period that the agent was given.
    async fn begin(
        &self,
        inbound: &mut Streaming<AgentMessage>,
    ) -> Result<(super::hub::Registered, std::time::Duration), Status> {
        let timeout = grace(heartbeat_period(&self.store_state())).max(JOIN_TIME);
        let first = tokio::time::timeout(timeout, inbound.message()).await;
        let first = first
            .map_err(|_| Status::deadline_exceeded("the agent did not register in time"))??;
        let Some(agent_message::Message::Register(register)) =
            first.and_then(|first| first.message)
        else {
            return Err(Status::invalid_argument(
                "the first message of a session must be a Register message",
            ));
        };
        let state = self.member_state().await?;
        if state.is_gathering() {
            // Refuse sessions during a recovery: the state is still empty, so the agent would be
            // told that it has no tasks.
            return Err(Status::unavailable(crate::ca::GATHERING));
        }
        if let Some(described) = register.description {
            self.admit_machine(&state, &described).await?;
            let state = self.store_state();
            self.describe(&state, described).await?;
        }
        let hub = &self.sessions.hub;
        let mut registered = hub
            .open(self.node_id.clone(), self.session_id.clone())
            .await?;
        let period = heartbeat_period(&state);
        let welcome = manager_message::Message::Registered(Registered {
            session_id: self.session_id.to_string(),
            heartbeat_period: prost_types::Duration::try_from(period).ok(),
            info: registered.info.take().map(|info| *info),
            acknowledges_heartbeats: true,
        });
        self.send(welcome).await?;
        self.sessions.liveness.opened(&self.node_id);
        let relay = &self.sessions.relay;
        relay.began(&self.node_id, &self.session_id, &self.outbound);
        tracing::debug!(session = %self.session_id, "the agent has registered");
        Ok((registered, period))
    }

    fn store_state(&self) -> Arc<State> {
        self.sessions.consensus.store().state()
    }

    /// Returns a state that contains the node. Falls back to a linearizable read, because the local
    /// replica may not know a new node yet.
    async fn member_state(&self) -> Result<Arc<State>, Status> {
        let state = self.store_state();
        if state.node(&self.node_id).is_some() {
            return Ok(state);
        }
        let state = self.newest_state().await?;
        match state.node(&self.node_id) {
            Some(_) => Ok(state),
            // Do not mark this error as permanent, so that the agent keeps retrying: the node may
            // be missing only because the state was restored from a backup.
            None => Err(Status::permission_denied(removed(&self.node_id))),
        }
    }

    async fn newest_state(&self) -> Result<Arc<State>, Status> {
        let read = self.sessions.consensus.read().await;
        read.map_err(|error: ReadError| Status::unavailable(error.to_string()))
    }

    // --- Reader ------------------------------------------------------------------

    /// Reads the agent's messages. Keeps counting heartbeats while earlier reports wait for Raft,
    /// so that a busy manager does not get the node marked Down.
    async fn read(
        &self,
        inbound: &mut Streaming<AgentMessage>,
        queue: &mpsc::Sender<Update>,
    ) -> Status {
        let mut revision = 0;
        // The sequence number of the heartbeat to acknowledge; 0 if there is none.
        let mut unacknowledged: u64 = 0;
        let mut waiting: VecDeque<agent_message::Message> = VecDeque::new();
        let mut processing: Option<Processing<'_>> = None;
        let mut missed_heartbeats = MissedHeartbeats::default();
        loop {
            if processing.is_none()
                && let Some(message) = waiting.pop_front()
            {
                processing = Some(Box::pin(self.process(message, queue)));
            }
            let period = heartbeat_period(&self.store_state());
            let due = Instant::now() + period;
            // Stop reading from an agent that has too many unprocessed reports.
            let room = waiting.len() < REPORTS_AHEAD;
            let is_idle = processing.is_none();
            // Read pending messages before checking the timeout.
            let message = tokio::select! {
                biased;
                taken = done(&mut processing) => {
                    processing = None;
                    match taken {
                        Ok(()) => continue,
                        Err(refused) => return refused,
                    }
                }
                Ok(permit) = self.outbound.reserve(), if unacknowledged > 0 => {
                    let ack = self.heartbeat_ack(std::mem::take(&mut unacknowledged));
                    permit.send(Ok(Box::new(ack)));
                    continue;
                }
                whole = self.description_after_return(), if is_idle => {
                    waiting.extend(whole.map(|whole| agent_message::Message::Description(*whole)));
                    continue;
                }
                message = inbound.message(), if room => message,
                () = tokio::time::sleep_until(due), if room => match missed_heartbeats.missed(due.elapsed(), period) {
                    Missed::Wait => continue,
                    Missed::Excused => {
                        self.sessions.liveness.heartbeat(&self.node_id, revision);
                        continue;
                    }
                    Missed::Over => return heartbeat_timeout(period * SESSION_MISSED_MAX),
                }
            };
            if self.is_displaced() {
                return Status::aborted("another machine has registered as this node");
            }
            missed_heartbeats = MissedHeartbeats::default();
            let message = match message {
                Ok(Some(message)) => message.message,
                Ok(None) => return Status::cancelled("the agent closed the session"),
                Err(status) => return status,
            };
            if let Some(agent_message::Message::Heartbeat(heartbeat)) = &message {
                unacknowledged = heartbeat.sequence;
                if let Some(allowance_ms) = heartbeat.allowance_ms {
                    self.sessions.liveness.measured(&self.node_id, allowance_ms);
                }
            }
            match message {
                Some(agent_message::Message::Ack(ack)) => {
                    let before = std::mem::replace(&mut revision, ack.revision);
                    self.acknowledged(before, revision).await;
                    continue;
                }
                Some(agent_message::Message::Goodbye(_)) => {
                    return self.leave(processing, waiting, queue).await;
                }
                Some(agent_message::Message::Register(_)) => {
                    return Status::invalid_argument(
                        "the agent sent a second Register message in the same session",
                    );
                }
                Some(
                    report @ (agent_message::Message::Status(_)
                    | agent_message::Message::Description(_)),
                ) => waiting.push_back(report),
                // An unknown message from a newer agent still counts as a heartbeat.
                Some(agent_message::Message::Heartbeat(_)) | None => {
                    let whole = self.withheld.lock().take_if(|_| waiting.is_empty());
                    waiting.extend(whole.map(|whole| agent_message::Message::Description(*whole)));
                }
            }
            self.sessions.liveness.heartbeat(&self.node_id, revision);
        }
    }

    /// Records that the agent, which had applied the revision `before`, has applied `revision`.
    async fn acknowledged(&self, before: u64, revision: u64) {
        let awaited = self.awaited.load(Ordering::Relaxed);
        let sent = self.sent.load(Ordering::Relaxed);
        if before < sent && sent <= revision {
            let hub = &self.sessions.hub;
            hub.settled(self.node_id.clone(), self.session_id.clone())
                .await;
        }
        if before < awaited && awaited <= revision {
            self.sessions.liveness.applied(&self.node_id, revision);
        } else {
            self.sessions.liveness.heartbeat(&self.node_id, revision);
        }
    }

    /// Ends the session of an agent that leaves the swarm, after its earlier reports.
    async fn leave(
        &self,
        processing: Option<Processing<'_>>,
        waiting: VecDeque<agent_message::Message>,
        queue: &mpsc::Sender<Update>,
    ) -> Status {
        if let Some(processing) = processing
            && let Err(refused) = processing.await
        {
            return refused;
        }
        for message in waiting {
            if let Err(refused) = self.process(message, queue).await {
                return refused;
            }
        }
        self.sessions.liveness.left(&self.node_id);
        Status::ok("the node is leaving the swarm")
    }

    fn heartbeat_ack(&self, sequence: u64) -> ManagerMessage {
        let liveness = &self.sessions.liveness;
        let period = heartbeat_period(&self.store_state());
        let sessions = u32::try_from(self.sessions.relay.sessions()).unwrap_or(u32::MAX);
        let ack = HeartbeatAck {
            sequence,
            lease_ms: to_millis(liveness.lease(&self.node_id, period)),
            cluster_allowance_ms: to_millis(*liveness.allowance().borrow()),
            patience_ms: to_millis(PATIENCE_PER_SESSION * sessions),
        };
        ManagerMessage {
            message: Some(manager_message::Message::HeartbeatAck(ack)),
        }
    }

    // --- Writer ------------------------------------------------------------------

    async fn write(&self, updates: &mut mpsc::Receiver<Update>) -> Status {
        loop {
            let Some(update) = updates.recv().await else {
                return Status::unavailable("the manager is stopping");
            };
            if let Err(ended) = self.write_one(update).await {
                return ended;
            }
        }
    }

    async fn write_one(&self, update: Update) -> Result<(), Status> {
        let is_ack = matches!(update, Update::StatusAck(_));
        match update {
            Update::Assignments {
                applies_to,
                results_in,
                shared,
                own,
            } => {
                if applies_to.is_none() || shared.iter().any(CommonChanges::withdraws) {
                    self.awaited.store(results_in, Ordering::Relaxed);
                }
                self.sent.store(results_in, Ordering::Relaxed);
                let kind = match applies_to {
                    Some(_) => AssignmentsType::Incremental,
                    None => AssignmentsType::Complete,
                };
                let applies_to = applies_to.unwrap_or(0);
                for message in messages(kind, applies_to, results_in, &shared, own) {
                    self.send(manager_message::Message::Assignments(message))
                        .await?;
                }
            }
            Update::Info(info) => self.send(manager_message::Message::Info(*info)).await?,
            Update::StatusAck(sequence) => {
                let ack = StatusAck { sequence };
                self.send(manager_message::Message::StatusAck(ack)).await?;
            }
        }
        if !is_ack {
            let hub = &self.sessions.hub;
            hub.ready(self.node_id.clone(), self.session_id.clone())
                .await;
        }
        Ok(())
    }

    async fn send(&self, message: manager_message::Message) -> Result<(), Status> {
        let message = Box::new(ManagerMessage {
            message: Some(message),
        });
        let sent = self.outbound.send(Ok(message)).await;
        sent.map_err(|_| Status::cancelled("the agent has closed the connection"))
    }
}

async fn done(processing: &mut Option<Processing<'_>>) -> Result<(), Status> {
    match processing {
        Some(processing) => processing.await,
        None => std::future::pending().await,
    }
}

fn heartbeat_timeout(timeout: Duration) -> Status {
    Status::deadline_exceeded(format!("no message from the agent for {timeout:?}"))
}
