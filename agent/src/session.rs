//! The session with a manager: connects, registers, sends heartbeats and statuses, and receives
//! assignments.
//!
//! Losing the session changes nothing on the node: the session loop tries another manager
//! immediately, and backs off with jitter once all have failed. If the manager reports that it
//! cannot reach a leader, or a heartbeat's response is overdue, the session is kept until another
//! manager is found that can. Heartbeats have their own timer, and the loop does no slow work. The
//! [`Connector`] must enable TCP timeouts, which detect a dead host, and HTTP/2 keep-alive, which
//! detects a hung process.

mod connector;
mod heartbeats;
mod leader_search;
pub(crate) mod manager_selector;
pub mod reporter;
pub(crate) mod request;
mod state;

use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use futures::future::{BoxFuture, OptionFuture};
use swarm_identity::identity::trust::Distrust;
use swarm_proto::SessionId;
use swarm_proto::defaults::{HEARTBEAT, MESSAGE_MAX};
use swarm_proto::errors::with_causes;
use swarm_proto::liveness::{allowance_of, lease};
use swarm_proto::v1::agent_message::Message as ToManager;
use swarm_proto::v1::dispatcher_client::DispatcherClient;
use swarm_proto::v1::manager_message::Message as FromManager;
use swarm_proto::v1::{
    AgentMessage, AssignmentsAck, Goodbye, Heartbeat, HeartbeatAck, ManagerMessage,
    NodeDescription, Register, Registered, SessionInfo,
};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::Streaming;
use tonic::transport::Channel;

pub use self::connector::Connector;
use self::heartbeats::Heartbeats;
use self::leader_search::{Found, find_manager_with_leader, other_managers, wait_until_ready};
use self::manager_selector::{ManagerSelector, is_alias_of_only_manager};
use self::reporter::Reporter;
use self::request::{ApplyError, Request};
pub use self::state::{SessionState, SessionTiming};
use super::assignments::state::Assembler;
use super::assignments::tables::Programmed;
use crate::relay::{CONNECTIONS_MAX, Relay};
use crate::timing::{GOODBYE_TIMEOUT, PREEMPTION_DELAY, SESSION_RETRY_MAX};

/// Capacity of the outgoing message queue.
const OUTBOX: usize = 16;
/// Number of consecutive heartbeats that may fail on a full outgoing queue before the session ends.
const STUCK_MAX: u32 = 3;
/// Maximum number of managers remembered.
const MANAGERS_MAX: usize = 64;

pub(crate) struct SessionLoop {
    pub connector: Arc<dyn Connector>,
    pub remotes: Vec<String>,
    /// The one of `remotes` that the operator has just given, until the first session begins. It is
    /// tried first, and an attempt at another manager is abandoned as soon as it is ready.
    pub given: Option<String>,
    pub description: watch::Receiver<NodeDescription>,
    pub reporter: Arc<Reporter>,
    pub programmed: watch::Receiver<Programmed>,
    pub worker: mpsc::Sender<Request>,
    pub state: watch::Sender<SessionState>,
    pub relay: Relay,
    /// Closes the relay connections.
    pub end: CancellationToken,
    /// Ends the loop at once.
    pub cancel: CancellationToken,
    /// Ends the loop after sending the pending statuses and `Goodbye`.
    pub leave: CancellationToken,
}

#[derive(Debug, thiserror::Error)]
enum SessionError {
    #[error("no manager address is known: join a cluster first")]
    NoManager,
    #[error("{0}")]
    Address(String),
    #[error("manager {addr} rejected the session: {status}")]
    Refused { addr: String, status: String },
    #[error(
        "manager {addr} reports that this node was removed from the cluster; the node's tasks are stopped; run `swarm leave` to reset the node: {status}"
    )]
    Removed { addr: String, status: String },
    #[error("manager {addr} has a session with another machine: {status}")]
    Contested { addr: String, status: String },
    #[error("manager {addr} did not register this node within {waited:?}")]
    Slow { addr: String, waited: Duration },
    #[error(transparent)]
    Distrusted(#[from] Distrust),
    #[error("manager {0} closed the session with this node")]
    Closed(String),
    #[error("manager {0} sent an unexpected message")]
    Protocol(String),
    #[error("manager {0} has stopped reading messages from this node")]
    Stuck(String),
    #[error("manager {addr} cannot reach a leader; switching to manager {}", .other.addr)]
    Leaderless { addr: String, other: Box<Found> },
    #[error("manager {addr} does not respond; switching to a new connection to manager {}", .other.addr)]
    Overdue { addr: String, other: Box<Found> },
    #[error("manager {0} is ready; abandoning the attempt at another manager")]
    GivenReady(String),
    #[error(transparent)]
    Set(#[from] super::assignments::state::SetError),
    #[error("cannot save the task assignments: {0}")]
    Local(#[from] super::assignments::store::LocalError),
    #[error("the agent is stopping")]
    Stopping,
}

impl SessionError {
    fn of(addr: &str, status: &tonic::Status) -> Self {
        let removed = swarm_identity::is_removed(status);
        let contested = status.code() == tonic::Code::AlreadyExists;
        let (addr, status) = (addr.to_owned(), describe(status));
        if removed {
            Self::Removed { addr, status }
        } else if contested {
            Self::Contested { addr, status }
        } else {
            Self::Refused { addr, status }
        }
    }
}

/// How a session ended.
#[derive(PartialEq, Eq)]
enum End {
    Stop,
    Left,
}

impl SessionLoop {
    /// Returns the session loop. Passes the stored manager list to the connector immediately, so
    /// that it is set before any other loop of the node connects.
    pub fn run(self) -> impl Future<Output = ()> {
        if let Some(info) = &self.state.borrow().info {
            self.connector.learn(info);
        }
        self.keep_session()
    }

    async fn keep_session(mut self) {
        let mut selector = ManagerSelector::default();
        if let Some(given) = self.given.clone() {
            selector.prefer(given);
        }
        let mut found: Option<Box<Found>> = None;
        loop {
            let known = self.state.borrow().info.clone();
            selector.learn(&self.remotes, known.as_ref());
            let addr = selector.next(&mut rand::rng());
            let open = found
                .take()
                .filter(|found| addr.as_ref() == Some(&found.addr));
            let channel = open.map(|found| found.channel);
            let began = Instant::now();
            let cancel = self.cancel.clone();
            let attempt = async {
                let result = self
                    .session(addr.as_deref(), channel, selector.register_timeout())
                    .await;
                // A "node removed" error stops all tasks, but may come from a manager that was left
                // out of a cluster recovery. The error itself does not show that, so verify the
                // manager first.
                if let Err(SessionError::Removed { addr, .. }) = &result {
                    self.connector.verify(addr, None).await?;
                }
                result
            };
            let result = tokio::select! {
                () = cancel.cancelled() => return,
                result = attempt => result,
            };
            let error = match result {
                Ok(_) => return,
                Err(SessionError::GivenReady(given)) => {
                    selector.prefer(given);
                    continue;
                }
                Err(error) => error,
            };
            tracing::info!(%error, "no session with a manager");
            let registered = self.state.borrow().manager.is_some();
            self.state.send_modify(|state| {
                state.manager = None;
                state.session_id = None;
                state.is_removed |= matches!(error, SessionError::Removed { .. });
                state.is_contested |= matches!(error, SessionError::Contested { .. });
                // The operator needs to know why the given manager failed, not the others.
                if self.given.is_none() || self.given == addr {
                    state.last_error = Some(error.to_string());
                }
            });
            if let Some(addr) = &addr {
                let held_long = registered && began.elapsed() > SESSION_RETRY_MAX;
                selector.failed(addr, held_long);
                let info = self.state.borrow().info.clone();
                if held_long && info.is_some_and(|info| is_alias_of_only_manager(addr, &info)) {
                    selector.prefer(addr.clone());
                }
            }
            match error {
                SessionError::Leaderless { other, .. } | SessionError::Overdue { other, .. } => {
                    selector.prefer(other.addr.clone());
                    found = Some(other);
                }
                // Stop all tasks: the managers have rescheduled them and may reuse their addresses.
                SessionError::Removed { .. } => self.end_tasks(),
                _ => {}
            }
            let mut wait = selector.wait(&mut rand::rng());
            if self.given.is_some() && !self.state.borrow().is_removed {
                // The given manager may begin to accept sessions at any moment, as after a recovery.
                wait = wait.min(PREEMPTION_DELAY);
            }
            tokio::select! {
                () = self.cancel.cancelled() => return,
                // Without a session, `Goodbye` cannot be sent.
                () = self.leave.cancelled() => return,
                () = tokio::time::sleep(wait) => {}
            }
        }
    }

    /// Makes the worker stop all tasks permanently. Idempotent.
    fn end_tasks(&self) {
        // If the queue is full, the request is sent again when the next session is rejected.
        let _ = self.worker.try_send(Request::End);
    }

    async fn session(
        &mut self,
        addr: Option<&str>,
        channel: Option<Channel>,
        register_timeout: Duration,
    ) -> Result<End, SessionError> {
        let addr = addr.ok_or(SessionError::NoManager)?;
        // The path to this manager may be broken, and the node has no time to wait for a timeout.
        let patience = self.state.borrow().timing.patience;
        let patience = patience.filter(|_| channel.is_none());
        let others = other_managers(self.state.borrow().info.as_ref(), addr);
        let search = OptionFuture::from(
            patience.map(|delay| find_manager_with_leader(self.connector.clone(), others, delay)),
        );
        let channel = match channel {
            Some(open) => open,
            None => self
                .connector
                .channel(addr)
                .map_err(SessionError::Address)?,
        };
        let (outbox, messages) = mpsc::channel(OUTBOX);
        let description = self.description.borrow_and_update().clone();
        let register = message(ToManager::Register(Register {
            description: Some(description),
        }));
        outbox
            .try_send(register)
            .expect("a new channel has room for one message");
        let mut client = DispatcherClient::new(channel)
            .max_decoding_message_size(MESSAGE_MAX)
            .max_encoding_message_size(MESSAGE_MAX);
        let refused = |status: tonic::Status| SessionError::of(addr, &status);
        let open = async {
            let response = tokio::select! {
                biased;
                response = client.session(ReceiverStream::new(messages)) => response,
                Some(other) = search => {
                    return Err(SessionError::Overdue { addr: addr.to_owned(), other: Box::new(other) });
                }
            };
            let mut inbox = response.map_err(refused)?.into_inner();
            let first = inbox.message().await.map_err(refused)?;
            match first.and_then(|first| first.message) {
                Some(FromManager::Registered(registered)) => Ok((inbox, registered)),
                Some(_) => Err(SessionError::Protocol(addr.to_owned())),
                None => Err(SessionError::Closed(addr.to_owned())),
            }
        };
        let leave = self.leave.clone();
        let other_given = self.given.clone().filter(|given| given != addr);
        let given_ready = wait_until_ready(self.connector.clone(), other_given);
        let (inbox, registered) = tokio::select! {
            // Without a session, `Goodbye` cannot be sent.
            () = leave.cancelled() => return Err(SessionError::Stopping),
            given = given_ready => return Err(SessionError::GivenReady(given)),
            opened = tokio::time::timeout(register_timeout, open) => {
                let addr = addr.to_owned();
                opened.map_err(|_| SessionError::Slow { addr, waited: register_timeout })??
            }
        };
        let epoch = |info: &Option<SessionInfo>| info.as_ref().map_or(0, |info| info.epoch);
        if epoch(&registered.info) < epoch(&self.state.borrow().info) {
            return Err(Distrust::Outdated(addr.to_owned()).into());
        }
        let period = heartbeat_period(&registered);
        let mut verified = self.connector.verify(addr, Some(epoch(&registered.info)));
        // Verifying this manager may involve waiting for other, unreachable managers. Keep sending
        // heartbeats meanwhile, so that this node is not marked as down.
        loop {
            match tokio::time::timeout(Heartbeats::interval(period), &mut verified).await {
                Ok(result) => break result?,
                Err(_) => {
                    drop(outbox.try_send(message(ToManager::Heartbeat(Heartbeat::default()))))
                }
            }
        }
        drop(verified);
        if epoch(&registered.info) > epoch(&self.state.borrow().info) {
            self.reporter.revoke_acknowledgements();
        }
        let heartbeats =
            Heartbeats::new(period, registered.acknowledges_heartbeats, Instant::now());
        self.begin(addr, registered);
        let mut live = Live {
            addr: addr.to_owned(),
            outbox,
            inbox,
            assembler: Assembler::default(),
            applying: None,
            applied: false,
            acked: None,
            heartbeats,
            leader_search: None,
            path_search: None,
            opening: JoinSet::new(),
        };
        live.update_leader_search(self);
        live.run(self).await
    }

    fn begin(&mut self, addr: &str, registered: Registered) {
        tracing::info!(manager = addr, session = %registered.session_id, "registered with a manager");
        let now = Instant::now();
        let longest = now + lease(heartbeat_period(&registered));
        self.state.send_modify(|state| {
            // Registering renews no lease: this manager may not reach the leader either.
            let lease_end = state.timing.lease_end.unwrap_or(now).min(longest);
            state.timing.lease_end = registered.acknowledges_heartbeats.then_some(lease_end);
            state.timing.round_trip = Duration::ZERO;
            state.manager = Some(addr.to_owned());
            state.session_id = Some(SessionId::from(registered.session_id));
            state.last_error = None;
            state.is_removed = false;
            state.is_contested = false;
        });
        self.given = None;
        if let Some(info) = registered.info {
            self.learn(info);
        }
        self.reporter.restart();
    }

    /// Publishes new session information. The worker watches the state and persists it.
    fn learn(&self, mut info: SessionInfo) {
        info.managers.truncate(MANAGERS_MAX);
        self.connector.learn(&info);
        self.state.send_modify(|state| state.info = Some(info));
    }
}

fn heartbeat_period(registered: &Registered) -> Duration {
    let period = registered
        .heartbeat_period
        .and_then(|period| Duration::try_from(period).ok())
        .unwrap_or(HEARTBEAT);
    period.clamp(Duration::from_millis(20), Duration::from_secs(600))
}

/// A registered session.
struct Live {
    addr: String,
    outbox: mpsc::Sender<AgentMessage>,
    inbox: Streaming<ManagerMessage>,
    assembler: Assembler,
    /// Receives the result of the assignment set that the worker is applying. No message from the
    /// manager is read until then.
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
    async fn run(&mut self, at: &mut SessionLoop) -> Result<End, SessionError> {
        let mut stuck = 0;
        loop {
            // Send one message at a time and only if the queue has room, so that this loop never
            // blocks.
            let room = self.outbox.capacity() > 0;
            let is_waiting = self.applying.is_none() && self.path_search.is_none();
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
                next = self.inbox.next(), if self.applying.is_none() => self.take(next, at)?,
                Some(result) = OptionFuture::from(self.applying.as_mut()) => {
                    self.applying = None;
                    self.heartbeats.progress = Instant::now();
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
                    return Ok(End::Left);
                }
                () = at.cancel.cancelled() => return Ok(End::Stop),
            }
        }
    }

    fn take(
        &mut self,
        next: Option<Result<ManagerMessage, tonic::Status>>,
        at: &SessionLoop,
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
            Some(FromManager::Open(open)) => self.open(open.connection, at),
            Some(FromManager::Assignments(piece)) => {
                let Some(set) = self.assembler.push(piece)? else {
                    return Ok(());
                };
                let (done, result) = oneshot::channel();
                // Only one assignment set is in flight, so this fails only if the worker has ended.
                at.worker
                    .try_send(Request::Apply(set, done))
                    .map_err(|_| SessionError::Stopping)?;
                self.applying = Some(result);
            }
        }
        Ok(())
    }

    fn measure(&mut self, ack: &HeartbeatAck, at: &SessionLoop) {
        let granted = self.heartbeats.acknowledged(ack, Instant::now());
        at.state.send_if_modified(|state| {
            state.timing = SessionTiming {
                round_trip: self.heartbeats.round_trip(),
                allowance: allowance_of(ack.cluster_allowance_ms),
                lease_end: state.timing.lease_end.max(granted),
                patience: self.heartbeats.patience(),
            };
            false
        });
    }

    /// Starts new connections to all managers. The current one is among them, because a NAT may only
    /// have dropped this connection.
    fn search_path(&mut self, at: &SessionLoop) {
        let mut addrs = other_managers(at.state.borrow().info.as_ref(), &self.addr);
        addrs.push(self.addr.clone());
        let search = find_manager_with_leader(at.connector.clone(), addrs, Duration::ZERO);
        self.path_search = Some(Box::pin(search));
    }

    fn open(&mut self, connection: u64, at: &SessionLoop) {
        if self.opening.len() >= CONNECTIONS_MAX {
            // Drop the request without a reply; it will time out on the manager.
            tracing::warn!(
                "too many concurrent relay requests from the manager; dropping the newest request"
            );
            return;
        }
        if let Ok(channel) = at.connector.channel(&self.addr) {
            let opening = at.relay.clone().open(channel, connection, at.end.clone());
            self.opening.spawn(opening);
        }
    }

    /// Searches for another manager while the current one has no leader; otherwise ends the search.
    fn update_leader_search(&mut self, at: &SessionLoop) {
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
    fn acknowledge(&mut self, at: &mut SessionLoop) {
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

    async fn leave(&mut self, at: &SessionLoop) {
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

async fn has_room(outbox: &mpsc::Sender<AgentMessage>) {
    if outbox.reserve().await.is_err() {
        // The outbox is closed. Never resolve, because reading the stream will report the error.
        std::future::pending::<()>().await;
    }
}

fn message(body: ToManager) -> AgentMessage {
    AgentMessage {
        message: Some(body),
    }
}

/// Formats a gRPC status with its source errors, which is where tonic puts connection failures.
fn describe(status: &tonic::Status) -> String {
    with_causes(format!("{:?}: {}", status.code(), status.message()), status)
}
