//! A registered session: sends heartbeats and statuses, and receives assignments.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use futures::future::{BoxFuture, OptionFuture};
use prost::Message as _;
use swarm_proto::liveness::allowance_of;
use swarm_proto::v1::agent_message::Message as ToManager;
use swarm_proto::v1::manager_message::Message as FromManager;
use swarm_proto::v1::{
    AgentMessage, Assignments, AssignmentsAck, Goodbye, HeartbeatAck, ManagerMessage,
    NodeDescription, OpenConnection, SessionInfo,
};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;
use tonic::Streaming;

use super::connector::Connector;
use super::error::SessionError;
use super::heartbeats::Heartbeats;
use super::leader_search::{Found, find_manager_with_leader, other_managers};
use super::reporter::Reporter;
use super::request::{ApplyError, Request};
use super::state::{SessionState, SessionTiming};
use crate::assignments::state::Assembler;
use crate::assignments::tables::Programmed;
use crate::relay::{CONNECTIONS_MAX, Relay};
use crate::timing::GOODBYE_TIMEOUT;

/// Number of consecutive heartbeats that may fail on a full outgoing queue before the session ends.
const STUCK_MAX: u32 = 3;
/// Maximum number of managers remembered.
const MANAGERS_MAX: usize = 64;
/// Bytes of waiting assignments at which the session stops reading.
const BACKLOG_MAX: usize = 4 << 20;

/// What a session borrows from the session loop.
pub(super) struct Context<'a> {
    pub connector: &'a Arc<dyn Connector>,
    pub description: &'a mut watch::Receiver<NodeDescription>,
    pub reporter: &'a Reporter,
    pub programmed: &'a mut watch::Receiver<Programmed>,
    pub worker: &'a mpsc::Sender<Request>,
    pub state: &'a watch::Sender<SessionState>,
    pub relay: &'a Relay,
    pub end: &'a CancellationToken,
    pub cancel: &'a CancellationToken,
    pub leave: &'a CancellationToken,
}

impl Context<'_> {
    /// Publishes new session information. The worker watches the state and persists it.
    pub fn learn(&self, mut info: SessionInfo) {
        info.managers.truncate(MANAGERS_MAX);
        self.connector.learn(&info);
        self.state.send_modify(|state| state.info = Some(info));
    }
}

/// A registered session.
pub(super) struct Live {
    addr: String,
    outbox: mpsc::Sender<AgentMessage>,
    inbox: Streaming<ManagerMessage>,
    /// Assignments that wait for the worker. The session reads past them, so that a slow disk does
    /// not hold up the responses that renew the lease.
    backlog: VecDeque<Assignments>,
    backlog_bytes: usize,
    assembler: Assembler,
    /// Receives the result of the assignment set that the worker is applying.
    applying: Option<oneshot::Receiver<Result<(), ApplyError>>>,
    /// Whether an assignment set from this session has been applied.
    applied: bool,
    acked: Option<u64>,
    /// The search for another manager, which runs while the current one cannot reach the leader.
    leader_search: Option<BoxFuture<'static, Found>>,
    /// The search for a working connection, which runs while a response is overdue.
    path_search: Option<BoxFuture<'static, Found>>,
    heartbeats: Heartbeats,
    /// Relay connections that are being opened.
    opening: JoinSet<()>,
}

impl Live {
    pub fn new(
        addr: &str,
        outbox: mpsc::Sender<AgentMessage>,
        inbox: Streaming<ManagerMessage>,
        heartbeats: Heartbeats,
    ) -> Self {
        Self {
            addr: addr.to_owned(),
            outbox,
            inbox,
            backlog: VecDeque::new(),
            backlog_bytes: 0,
            assembler: Assembler::default(),
            applying: None,
            applied: false,
            acked: None,
            leader_search: None,
            path_search: None,
            heartbeats,
            opening: JoinSet::new(),
        }
    }

    /// Runs until the session fails, or the agent stops or leaves.
    pub async fn run(&mut self, at: &mut Context<'_>) -> Result<(), SessionError> {
        self.update_leader_search(at);
        let mut stuck = 0;
        loop {
            self.apply_next(at)?;
            // Send one message at a time and only if the queue has room, so that this loop never
            // blocks.
            let room = self.outbox.capacity() > 0;
            let is_reading = self.backlog_bytes < BACKLOG_MAX;
            let is_waiting = is_reading && self.path_search.is_none();
            let overdue = self.heartbeats.overdue_at().filter(|_| is_waiting);
            tokio::select! {
                // Wake up when the queue has room again.
                () = has_room(&self.outbox), if !room => {}
                () = sleep_until(self.heartbeats.due) => {
                    let heartbeat = self.heartbeats.send(Instant::now());
                    // If the outbox stays full, the manager has stopped reading.
                    if self.outbox.try_send(message(ToManager::Heartbeat(heartbeat))).is_ok() {
                        stuck = 0;
                    } else {
                        stuck += 1;
                    }
                    if stuck > STUCK_MAX {
                        return Err(SessionError::Stuck(self.addr.clone()));
                    }
                }
                next = self.inbox.next(), if is_reading => self.take(next, at)?,
                Some(result) = OptionFuture::from(self.applying.as_mut()) => {
                    self.applying = None;
                    if !is_reading {
                        self.heartbeats.progress = Instant::now();
                    }
                    match result {
                        Ok(Ok(())) => self.applied = true,
                        Ok(Err(ApplyError::Set(error))) => return Err(error.into()),
                        Ok(Err(ApplyError::Local(error))) => return Err(error.into()),
                        Err(_) => return Err(SessionError::Stopping),
                    }
                    self.acknowledge(at);
                }
                Some(other) = OptionFuture::from(self.leader_search.as_mut()) => {
                    return Err(SessionError::Leaderless { addr: self.addr.clone(), other: Box::new(other) });
                }
                Some(()) = OptionFuture::from(overdue.map(sleep_until)) => self.search_path(at),
                Some(other) = OptionFuture::from(self.path_search.as_mut()) => {
                    return Err(SessionError::Overdue { addr: self.addr.clone(), other: Box::new(other) });
                }
                Some(_) = self.opening.join_next() => {}
                () = at.reporter.changed(), if room => {
                    if let Some(report) = at.reporter.next_report() {
                        self.send(ToManager::Status(report));
                        // Check again: more statuses may be pending than fit into one report.
                        at.reporter.wake();
                    }
                }
                Ok(()) = at.programmed.changed(), if room => self.acknowledge(at),
                Ok(()) = at.description.changed(), if room => {
                    let description = at.description.borrow_and_update().clone();
                    self.send(ToManager::Description(description));
                }
                () = at.leave.cancelled() => {
                    self.leave(at).await;
                    return Ok(());
                }
                () = at.cancel.cancelled() => return Ok(()),
            }
        }
    }

    fn take(
        &mut self,
        next: Option<Result<ManagerMessage, tonic::Status>>,
        at: &Context<'_>,
    ) -> Result<(), SessionError> {
        let message = match next {
            None => return Err(SessionError::Closed(self.addr.clone())),
            Some(Err(status)) => return Err(SessionError::of(&self.addr, &status)),
            Some(Ok(message)) => message,
        };
        self.heartbeats.progress = Instant::now();
        self.path_search = None;
        match message.message {
            // Ignore a message type that only newer versions know.
            None => {}
            Some(FromManager::Registered(_)) => {
                return Err(SessionError::Protocol(self.addr.clone()));
            }
            Some(FromManager::StatusAck(ack)) => at.reporter.acknowledged(ack.sequence),
            Some(FromManager::HeartbeatAck(ack)) => self.measure(&ack, at),
            Some(FromManager::Info(info)) => {
                at.learn(info);
                self.update_leader_search(at);
            }
            Some(FromManager::Open(open)) => self.open(&open, at),
            Some(FromManager::Assignments(piece)) => {
                self.backlog_bytes += weight(&piece);
                self.backlog.push_back(piece);
            }
        }
        Ok(())
    }

    /// Passes the next complete assignment set to the worker, unless it is applying one.
    fn apply_next(&mut self, at: &Context<'_>) -> Result<(), SessionError> {
        while self.applying.is_none()
            && let Some(piece) = self.backlog.pop_front()
        {
            self.backlog_bytes -= weight(&piece);
            if let Some(set) = self.assembler.push(piece)? {
                let (done, result) = oneshot::channel();
                // A session has one set in flight, so this fails only if the worker has ended or hangs.
                at.worker
                    .try_send(Request::Apply(set, done))
                    .map_err(|_| SessionError::Stopping)?;
                self.applying = Some(result);
            }
        }
        Ok(())
    }

    fn measure(&mut self, ack: &HeartbeatAck, at: &Context<'_>) {
        let granted = self.heartbeats.acknowledged(ack, Instant::now());
        at.state.send_if_modified(|state| {
            let now = Instant::now();
            let was_expired = state.timing.is_expired(now);
            state.timing = SessionTiming {
                round_trip: self.heartbeats.round_trip(),
                allowance: allowance_of(ack.cluster_allowance_ms),
                lease_end: state.timing.lease_end.max(granted),
                granted_until: state.timing.granted_until.max(granted),
                patience: self.heartbeats.patience(),
            };
            was_expired && !state.timing.is_expired(now)
        });
    }

    /// Starts new connections to all managers. The current one is among them, because a NAT may only
    /// have dropped this connection.
    fn search_path(&mut self, at: &Context<'_>) {
        let mut addrs = other_managers(at.state.borrow().info.as_ref(), &self.addr);
        addrs.push(self.addr.clone());
        let search = find_manager_with_leader(at.connector.clone(), addrs, Duration::ZERO);
        self.path_search = Some(Box::pin(search));
    }

    fn open(&mut self, request: &OpenConnection, at: &Context<'_>) {
        if self.opening.len() >= CONNECTIONS_MAX {
            // Drop the request without a reply; it will time out on the manager.
            tracing::warn!(
                "too many concurrent relay requests from the manager; dropping the newest request"
            );
            return;
        }
        let addr = if request.manager_id.is_empty() {
            Some(self.addr.clone())
        } else {
            at.state.borrow().manager_addr(&request.manager_id)
        };
        if let Some(addr) = addr
            && let Ok(channel) = at.connector.channel(&addr)
        {
            let opening = at
                .relay
                .clone()
                .open(channel, request.connection, at.end.clone());
            self.opening.spawn(opening);
        }
    }

    /// Searches for another manager while the current one has no leader; otherwise ends the search.
    fn update_leader_search(&mut self, at: &Context<'_>) {
        let state = at.state.borrow();
        let info = state.info.as_ref().filter(|info| info.leaderless);
        match info {
            None => self.leader_search = None,
            Some(info) if self.leader_search.is_none() => {
                let others = other_managers(Some(info), &self.addr);
                let search = find_manager_with_leader(at.connector.clone(), others, Duration::ZERO);
                self.leader_search = Some(Box::pin(search));
            }
            Some(_) => {}
        }
    }

    /// Tells the manager which revision of the assignments is programmed into the kernel. Does
    /// nothing until assignments received in this session have been applied.
    fn acknowledge(&mut self, at: &mut Context<'_>) {
        let revision = at.programmed.borrow_and_update().revision;
        if self.applied
            && revision > 0
            && self.acked != Some(revision)
            && self.outbox.capacity() > 0
        {
            self.acked = Some(revision);
            self.send(ToManager::Ack(AssignmentsAck { revision }));
        }
    }

    fn send(&self, body: ToManager) {
        if self.outbox.try_send(message(body)).is_err() {
            // The caller checked that the queue had room, so a failure means that the queue is
            // closed. The next session resends everything.
            tracing::debug!("cannot send a message to the manager: the session is closing");
        }
    }

    async fn leave(&mut self, at: &Context<'_>) {
        let limit = GOODBYE_TIMEOUT + at.state.borrow().timing.allowance / 2;
        let farewell = async {
            while at.reporter.has_unsent() {
                let Some(report) = at.reporter.next_report() else {
                    // Wait until earlier reports are acknowledged.
                    match self.inbox.next().await {
                        Some(Ok(received)) => {
                            if let Some(FromManager::StatusAck(ack)) = received.message {
                                at.reporter.acknowledged(ack.sequence);
                            }
                        }
                        _ => return,
                    }
                    continue;
                };
                let report = message(ToManager::Status(report));
                if self.outbox.send(report).await.is_err() {
                    return;
                }
            }
            let goodbye = message(ToManager::Goodbye(Goodbye {}));
            if self.outbox.send(goodbye).await.is_err() {
                return;
            }
            // Ends our half of the stream; the manager ends its own when it has read everything.
            let (closed, _) = mpsc::channel(1);
            self.outbox = closed;
            while let Some(Ok(_)) = self.inbox.next().await {}
        };
        if tokio::time::timeout(limit, farewell).await.is_err() {
            tracing::warn!("timed out telling the manager that this node is leaving");
        }
    }
}

/// Returns what a message counts towards [`BACKLOG_MAX`]; never zero.
fn weight(piece: &Assignments) -> usize {
    size_of::<Assignments>() + piece.encoded_len()
}

async fn has_room(outbox: &mpsc::Sender<AgentMessage>) {
    if outbox.reserve().await.is_err() {
        // The outbox is closed. Never resolve, because reading the stream will report the error.
        std::future::pending::<()>().await;
    }
}

pub(super) fn message(body: ToManager) -> AgentMessage {
    AgentMessage {
        message: Some(body),
    }
}
