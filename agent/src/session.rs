//! The session with a manager: find one, register, stay heard, carry
//! assignments in and statuses out.
//!
//! One loop. Losing the session changes nothing on the node: the loop goes to
//! another manager at once and, when all have been tried, waits longer and
//! longer with jitter. A manager that no leader hears says so: the session is kept,
//! and given up for the first other manager that is heard. Heartbeats leave on a timer of their own; nothing slow
//! happens in this loop. A connection to a host that is dead is ended by its kernel's silence, one
//! to a process that hangs by HTTP/2 keep-alive; the [`Connector`] must have switched on both.

pub(crate) mod choice;
pub mod reporter;
pub(crate) mod request;

use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use futures::future::BoxFuture;
use rand::seq::SliceRandom as _;
use swarm_identity::identity::trust::{self, Distrust};
use swarm_proto::SessionId;
use swarm_proto::defaults::{HEARTBEAT, MESSAGE_MAX};
use swarm_proto::errors::with_causes;
use swarm_proto::v1::agent_message::Message as ToManager;
use swarm_proto::v1::dispatcher_client::DispatcherClient;
use swarm_proto::v1::dispatcher_server::SERVICE_NAME as DISPATCHER;
use swarm_proto::v1::manager_message::Message as FromManager;
use swarm_proto::v1::{
    AgentMessage, AssignmentsAck, Goodbye, Heartbeat, ManagerMessage, NodeDescription, Register,
    Registered, SessionInfo,
};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, MissedTickBehavior};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::Streaming;
use tonic::transport::Channel;
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_client::HealthClient;

use self::choice::Choice;
use self::reporter::Reporter;
use self::request::{ApplyError, Request};
use super::assignments::held::Assembler;
use super::assignments::tables::Programmed;
use crate::relay::{CONNECTIONS_MAX, Relay};
use crate::timing::{GOODBYE_MAX, HEARD_MAX, HEARD_RETRY_MAX, SESSION_RETRY, SESSION_RETRY_MAX};

/// Messages on their way to the manager; a session that cannot send so many is stuck.
const OUTBOX: usize = 16;
/// Heartbeats that may find the outbox full before the session is given up.
const STUCK_MAX: u32 = 3;
/// Part of the period after which a heartbeat is sent: three of them, late ones too, are within the three
/// periods that a manager waits. Sent more often, it costs a manager of thousands of agents as much more.
const BEAT: f64 = 0.9;
/// More managers than this are not remembered.
const MANAGERS_MAX: usize = 64;

/// Makes connections to managers. They must notice by themselves that the other end is dead or hangs.
pub trait Connector: Send + Sync + 'static {
    /// A connection to the manager at `addr` (host:port); may be made when it is first used.
    ///
    /// # Errors
    /// A sentence, when `addr` makes no sense.
    fn channel(&self, addr: &str) -> Result<Channel, String>;

    /// Takes note of the current managers, which later connections are checked against.
    fn learn(&self, _info: &SessionInfo) {}

    /// Checks that this node may follow the manager at `addr`, which has reported `epoch` if that is given.
    fn verify<'a>(
        &'a self,
        _addr: &'a str,
        _epoch: Option<u64>,
    ) -> BoxFuture<'a, Result<(), Distrust>> {
        Box::pin(std::future::ready(Ok(())))
    }
}

impl Connector for Arc<swarm_identity::Identity> {
    fn channel(&self, addr: &str) -> Result<Channel, String> {
        swarm_identity::Identity::session_channel(self, addr).map_err(|error| error.to_string())
    }

    fn learn(&self, info: &SessionInfo) {
        trust::learn(self, info);
    }

    fn verify<'a>(
        &'a self,
        addr: &'a str,
        epoch: Option<u64>,
    ) -> BoxFuture<'a, Result<(), Distrust>> {
        Box::pin(async move {
            match epoch {
                Some(epoch) => trust::verify_epoch(self, addr, epoch).await,
                None => trust::verify(self, addr).await.map(drop),
            }
        })
    }
}

/// What the daemon may want to know of the session.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct SessionState {
    /// Address of the manager that holds the session; `None` while there is none.
    pub manager: Option<String>,
    /// The session's ID.
    pub session_id: Option<SessionId>,
    /// What a manager said last: the node with its role, all managers, the root certificate.
    pub info: Option<SessionInfo>,
    /// Why the last attempt or session ended.
    pub last_error: Option<String>,
}

impl SessionState {
    /// There is a session with a manager that a leader hears.
    #[must_use]
    pub fn is_heard(&self) -> bool {
        self.manager.is_some() && self.info.as_ref().is_some_and(|info| !info.leaderless)
    }
}

pub(crate) struct SessionLoop {
    pub connector: Arc<dyn Connector>,
    pub remotes: Vec<String>,
    pub description: watch::Receiver<NodeDescription>,
    pub reporter: Arc<Reporter>,
    pub programmed: watch::Receiver<Programmed>,
    pub worker: mpsc::Sender<Request>,
    pub state: watch::Sender<SessionState>,
    pub relay: Relay,
    /// Breaks the connections that managers have asked for.
    pub end: CancellationToken,
    /// Ends the loop at once.
    pub cancel: CancellationToken,
    /// Ends the loop after everything that waits was sent, with a goodbye.
    pub leave: CancellationToken,
}

#[derive(Debug, thiserror::Error)]
enum SessionError {
    #[error("no manager is known: join a cluster first")]
    NoManager,
    #[error("{0}")]
    Address(String),
    #[error("manager {addr} refuses the session: {status}")]
    Refused { addr: String, status: String },
    #[error(
        "manager {addr} says that this node was removed from the cluster; its tasks are stopped, `swarm leave` makes it forget the cluster: {status}"
    )]
    Removed { addr: String, status: String },
    #[error("manager {addr} did not register this node within {waited:?}")]
    Slow { addr: String, waited: Duration },
    #[error(transparent)]
    Distrusted(#[from] Distrust),
    #[error("manager {0} ended the session")]
    Closed(String),
    #[error("manager {0} answers out of turn")]
    Protocol(String),
    #[error("manager {0} takes no messages")]
    Stuck(String),
    #[error("no leader hears manager {addr}; manager {other} is heard")]
    Leaderless { addr: String, other: String },
    #[error(transparent)]
    Set(#[from] super::assignments::held::SetError),
    #[error("cannot take assignments: {0}")]
    Local(#[from] super::assignments::store::LocalError),
    #[error("the agent stops")]
    Stopping,
}

impl SessionError {
    fn of(addr: &str, status: &tonic::Status) -> Self {
        let removed = swarm_identity::is_removed(status);
        let (addr, status) = (addr.to_owned(), describe(status));
        if removed {
            Self::Removed { addr, status }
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
    /// Passes the stored managers to the connector at once, before any other loop of the node connects.
    pub fn run(self) -> impl Future<Output = ()> {
        if let Some(info) = &self.state.borrow().info {
            self.connector.learn(info);
        }
        self.keep_session()
    }

    async fn keep_session(mut self) {
        let mut choice = Choice::default();
        loop {
            let known = self.state.borrow().info.clone();
            choice.learn(&self.remotes, known.as_ref());
            let addr = choice.next(&mut rand::rng());
            let began = Instant::now();
            let cancel = self.cancel.clone();
            let attempt = async {
                let result = self.session(addr.as_deref(), choice.patience()).await;
                // A removal ends all tasks, and the error does not say which epoch it comes from.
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
                Err(error) => error,
            };
            tracing::info!(%error, "no session");
            let registered = self.state.borrow().manager.is_some();
            self.state.send_modify(|state| {
                state.manager = None;
                state.session_id = None;
                state.last_error = Some(error.to_string());
            });
            if let Some(addr) = &addr {
                choice.failed(addr, registered && began.elapsed() > SESSION_RETRY_MAX);
            }
            match error {
                SessionError::Leaderless { other, .. } => choice.prefer(other),
                // Others run in place of its tasks, and may have their addresses.
                SessionError::Removed { .. } => self.end_tasks(),
                _ => {}
            }
            let wait = choice.wait(&mut rand::rng());
            tokio::select! {
                () = self.cancel.cancelled() => return,
                // Without a session nobody is there to hear a goodbye.
                () = self.leave.cancelled() => return,
                () = tokio::time::sleep(wait) => {}
            }
        }
    }

    /// Has all tasks stopped, for good. Done again, it does nothing.
    fn end_tasks(&self) {
        // If there is no room, the next refusal does it.
        let _ = self.worker.try_send(Request::End);
    }

    async fn session(
        &mut self,
        addr: Option<&str>,
        patience: Duration,
    ) -> Result<End, SessionError> {
        let addr = addr.ok_or(SessionError::NoManager)?;
        let channel = self
            .connector
            .channel(addr)
            .map_err(SessionError::Address)?;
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
            let mut inbox = client
                .session(ReceiverStream::new(messages))
                .await
                .map_err(refused)?
                .into_inner();
            let first = inbox.message().await.map_err(refused)?;
            match first.and_then(|first| first.message) {
                Some(FromManager::Registered(registered)) => Ok((inbox, registered)),
                Some(_) => Err(SessionError::Protocol(addr.to_owned())),
                None => Err(SessionError::Closed(addr.to_owned())),
            }
        };
        let leave = self.leave.clone();
        let (inbox, registered) = tokio::select! {
            // Without a session nobody is there to hear a goodbye.
            () = leave.cancelled() => return Err(SessionError::Stopping),
            opened = tokio::time::timeout(patience, open) => {
                let addr = addr.to_owned();
                opened.map_err(|_| SessionError::Slow { addr, waited: patience })??
            }
        };
        let epoch = |info: &Option<SessionInfo>| info.as_ref().map_or(0, |info| info.epoch);
        if epoch(&registered.info) < epoch(&self.state.borrow().info) {
            return Err(Distrust::Outdated(addr.to_owned()).into());
        }
        let period = heartbeat_period(&registered);
        let mut verified = self.connector.verify(addr, Some(epoch(&registered.info)));
        // This may wait for unreachable managers, and the node must not be marked down meanwhile.
        loop {
            match tokio::time::timeout(period.mul_f64(BEAT), &mut verified).await {
                Ok(result) => break result?,
                Err(_) => drop(outbox.try_send(message(ToManager::Heartbeat(Heartbeat {})))),
            }
        }
        drop(verified);
        self.begin(addr, registered);
        let mut live = Live {
            addr: addr.to_owned(),
            outbox,
            inbox,
            assembler: Assembler::default(),
            applying: None,
            applied: false,
            acked: None,
            heard_manager: None,
            opening: JoinSet::new(),
        };
        live.stand(self);
        live.run(self, period).await
    }

    fn begin(&self, addr: &str, registered: Registered) {
        tracing::info!(manager = addr, session = %registered.session_id, "registered");
        self.state.send_modify(|state| {
            state.manager = Some(addr.to_owned());
            state.session_id = Some(SessionId::from(registered.session_id));
            state.last_error = None;
        });
        if let Some(info) = registered.info {
            self.learn(info);
        }
        self.reporter.restart();
    }

    /// The worker watches the state, and saves what is new.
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
    /// The worker takes a set; nothing more is read before it has.
    applying: Option<oneshot::Receiver<Result<(), ApplyError>>>,
    /// A set of this session was taken.
    applied: bool,
    acked: Option<u64>,
    /// While no leader hears this manager: looks for one that is heard.
    heard_manager: Option<BoxFuture<'static, String>>,
    /// Connections to this node's API that the manager has asked for.
    opening: JoinSet<()>,
}

impl Live {
    async fn run(&mut self, at: &mut SessionLoop, period: Duration) -> Result<End, SessionError> {
        let mut beat = tokio::time::interval(period.mul_f64(BEAT));
        beat.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut stuck = 0;
        loop {
            // One message at a time, and only when there is room: nothing here ever waits.
            let room = self.outbox.capacity() > 0;
            tokio::select! {
                // Looks again when there is.
                () = has_room(&self.outbox), if !room => {}
                _ = beat.tick() => {
                    // Any queued message counts as a heartbeat; a full outbox is a stuck session.
                    if self.outbox.try_send(message(ToManager::Heartbeat(Heartbeat {}))).is_ok() {
                        stuck = 0;
                    } else {
                        stuck += 1;
                    }
                    if stuck > STUCK_MAX {
                        return Err(SessionError::Stuck(self.addr.clone()));
                    }
                }
                next = self.inbox.next(), if self.applying.is_none() => self.take(next, at)?,
                result = taken(&mut self.applying) => {
                    self.applying = None;
                    match result {
                        Ok(Ok(())) => self.applied = true,
                        Ok(Err(ApplyError::Set(error))) => return Err(error.into()),
                        Ok(Err(ApplyError::Local(error))) => return Err(error.into()),
                        Err(_) => return Err(SessionError::Stopping),
                    }
                    self.acknowledge(at);
                }
                other = found(&mut self.heard_manager) => {
                    return Err(SessionError::Leaderless { addr: self.addr.clone(), other });
                }
                Some(_) = self.opening.join_next() => {}
                () = at.reporter.changed(), if room => {
                    if let Some(report) = at.reporter.next_report() {
                        self.send(ToManager::Status(report));
                        // There may be more than one message can carry.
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
        match message.message {
            // A newer manager may say more than this version understands.
            None => {}
            Some(FromManager::Registered(_)) => {
                return Err(SessionError::Protocol(self.addr.clone()));
            }
            Some(FromManager::StatusAck(ack)) => at.reporter.acknowledged(ack.sequence),
            Some(FromManager::Info(info)) => {
                at.learn(info);
                self.stand(at);
            }
            Some(FromManager::Open(open)) => self.open(open.connection, at),
            Some(FromManager::Assignments(piece)) => {
                let Some(set) = self.assembler.push(piece)? else {
                    return Ok(());
                };
                let (done, result) = oneshot::channel();
                // The only one under way: there is room unless the worker has ended.
                at.worker
                    .try_send(Request::Apply(set, done))
                    .map_err(|_| SessionError::Stopping)?;
                self.applying = Some(result);
            }
        }
        Ok(())
    }

    fn open(&mut self, connection: u64, at: &SessionLoop) {
        if self.opening.len() >= CONNECTIONS_MAX {
            // It waits for an answer no longer than they take.
            tracing::warn!("the manager asks for too many connections at once; one is left out");
            return;
        }
        if let Ok(channel) = at.connector.channel(&self.addr) {
            let opening = at.relay.clone().open(channel, connection, at.end.clone());
            self.opening.spawn(opening);
        }
    }

    /// Begins or ends the search for another manager, as this one says that it is heard.
    fn stand(&mut self, at: &SessionLoop) {
        let state = at.state.borrow();
        let info = state.info.as_ref().filter(|info| info.leaderless);
        match info {
            None => self.heard_manager = None,
            Some(info) if self.heard_manager.is_none() => {
                let others = info.managers.iter().map(|manager| manager.addr.clone());
                let others = others.filter(|addr| !addr.is_empty() && *addr != self.addr);
                let search = heard_manager(at.connector.clone(), others.collect());
                self.heard_manager = Some(Box::pin(search));
            }
            Some(_) => {}
        }
    }

    /// Tells the manager what the kernel has, once a set of this session was taken.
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
            // Checked before: only the end of the session closes the outbox, and then all is sent again.
            tracing::debug!("message not sent: the session ends");
        }
    }

    async fn leave(&mut self, at: &SessionLoop) {
        let farewell = async {
            while at.reporter.has_unsent() {
                let Some(report) = at.reporter.next_report() else {
                    // Once earlier ones are acknowledged.
                    match self.inbox.next().await {
                        Some(Ok(said)) => {
                            if let Some(FromManager::StatusAck(ack)) = said.message {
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
        if tokio::time::timeout(GOODBYE_MAX, farewell).await.is_err() {
            tracing::warn!("the manager did not take the goodbye in time");
        }
    }
}

async fn has_room(outbox: &mpsc::Sender<AgentMessage>) {
    if outbox.reserve().await.is_err() {
        // Closed: the other end of the stream says why.
        std::future::pending::<()>().await;
    }
}

async fn taken(
    applying: &mut Option<oneshot::Receiver<Result<(), ApplyError>>>,
) -> Result<Result<(), ApplyError>, oneshot::error::RecvError> {
    match applying {
        Some(result) => result.await,
        None => std::future::pending().await,
    }
}

async fn found(search: &mut Option<BoxFuture<'static, String>>) -> String {
    match search {
        Some(search) => search.await,
        None => std::future::pending().await,
    }
}

/// Asks managers until one says that a leader hears it.
async fn heard_manager(connector: Arc<dyn Connector>, addrs: Vec<String>) -> String {
    let mut others: Vec<(String, HealthClient<Channel>)> = addrs
        .into_iter()
        .filter_map(|addr| {
            let channel = connector.channel(&addr).ok()?;
            Some((addr, HealthClient::new(channel)))
        })
        .collect();
    let mut wait = SESSION_RETRY;
    loop {
        others.shuffle(&mut rand::rng());
        for (addr, client) in &mut others {
            let asked = client.check(HealthCheckRequest {
                service: DISPATCHER.into(),
            });
            let answer = tokio::time::timeout(HEARD_MAX, asked).await;
            if let Ok(Ok(answer)) = answer
                && answer.into_inner().status() == ServingStatus::Serving
            {
                return addr.clone();
            }
        }
        tokio::time::sleep(wait.mul_f64(rand::random_range(0.5..1.0))).await;
        wait = (wait * 2).min(HEARD_RETRY_MAX);
    }
}

fn message(body: ToManager) -> AgentMessage {
    AgentMessage {
        message: Some(body),
    }
}

/// tonic puts the reason of a failed connection into the sources only.
fn describe(status: &tonic::Status) -> String {
    with_causes(format!("{:?}: {}", status.code(), status.message()), status)
}
