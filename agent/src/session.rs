//! Keeps a session with a manager: chooses one, connects and registers.
//!
//! Losing the session changes nothing on the node: the session loop tries another manager
//! immediately, and backs off with jitter once all have failed. If the manager reports that it
//! cannot reach a leader, or a heartbeat's response is overdue, the session is kept until another
//! manager is found that can. Heartbeats have their own timer, and the loop does no slow work. The
//! [`Connector`] must enable TCP timeouts, which detect a dead host, and HTTP/2 keep-alive, which
//! detects a hung process.

mod connector;
mod error;
mod heartbeats;
mod leader_search;
mod live;
pub(crate) mod manager_selector;
pub mod reporter;
pub(crate) mod request;
mod state;

use std::sync::Arc;
use std::time::Duration;

use futures::future::OptionFuture;
use swarm_identity::identity::trust::Distrust;
use swarm_proto::SessionId;
use swarm_proto::defaults::{HEARTBEAT, MESSAGE_MAX};
use swarm_proto::liveness::lease;
use swarm_proto::v1::agent_message::Message as ToManager;
use swarm_proto::v1::dispatcher_client::DispatcherClient;
use swarm_proto::v1::manager_message::Message as FromManager;
use swarm_proto::v1::{
    AgentMessage, Heartbeat, NodeDescription, Register, Registered, SessionInfo,
};
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::transport::Channel;

pub use self::connector::Connector;
use self::error::SessionError;
use self::heartbeats::Heartbeats;
use self::leader_search::{Found, find_manager_with_leader, other_managers, wait_until_ready};
use self::live::{Context, Live, message};
use self::manager_selector::{ManagerSelector, is_alias_of_only_manager};
use self::reporter::Reporter;
use self::request::Request;
pub use self::state::{SessionState, SessionTiming};
use super::assignments::tables::Programmed;
use crate::relay::Relay;
use crate::timing::{PREEMPTION_DELAY, SESSION_RETRY_MAX};

/// Capacity of the outgoing message queue.
const OUTBOX: usize = 16;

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
        let mut stall: Option<Duration> = None;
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
                    .session(addr.as_deref(), channel, stall, selector.register_timeout())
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
                Ok(()) => return,
                Err(SessionError::GivenReady(given)) => {
                    selector.prefer(given);
                    continue;
                }
                Err(error) => error,
            };
            tracing::info!(%error, "no session with a manager");
            let registered = self.state.borrow().manager.is_some();
            let was_overdue = registered && matches!(error, SessionError::Overdue { .. });
            stall = self.state.borrow().timing.patience.filter(|_| was_overdue);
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
        stall: Option<Duration>,
        register_timeout: Duration,
    ) -> Result<(), SessionError> {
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
        let period = heartbeat_period(&registered);
        self.verify_manager(addr, &registered, &outbox).await?;
        if epoch(registered.info.as_ref()) > epoch(self.state.borrow().info.as_ref()) {
            self.reporter.revoke_acknowledgements();
        }
        let mut heartbeats = Heartbeats::new(period, Instant::now());
        heartbeats.inherited_stall = stall;
        self.begin(addr, registered);
        let mut live = Live::new(addr, outbox, inbox, heartbeats);
        live.run(&mut self.context()).await
    }

    /// Checks that the manager with which the node has registered belongs to the current cluster.
    async fn verify_manager(
        &self,
        addr: &str,
        registered: &Registered,
        outbox: &mpsc::Sender<AgentMessage>,
    ) -> Result<(), SessionError> {
        if epoch(registered.info.as_ref()) < epoch(self.state.borrow().info.as_ref()) {
            return Err(Distrust::Outdated(addr.to_owned()).into());
        }
        let period = heartbeat_period(registered);
        let mut verified = self
            .connector
            .verify(addr, Some(epoch(registered.info.as_ref())));
        // Verifying this manager may involve waiting for other, unreachable managers. Keep sending
        // heartbeats meanwhile, so that this node is not marked as down.
        loop {
            match tokio::time::timeout(Heartbeats::interval(period), &mut verified).await {
                Ok(result) => return Ok(result?),
                Err(_) => {
                    drop(outbox.try_send(message(ToManager::Heartbeat(Heartbeat::default()))))
                }
            }
        }
    }

    fn context(&mut self) -> Context<'_> {
        Context {
            connector: &self.connector,
            description: &mut self.description,
            reporter: &self.reporter,
            programmed: &mut self.programmed,
            worker: &self.worker,
            state: &self.state,
            relay: &self.relay,
            end: &self.end,
            cancel: &self.cancel,
            leave: &self.leave,
        }
    }

    fn begin(&mut self, addr: &str, registered: Registered) {
        tracing::info!(manager = addr, session = %registered.session_id, "registered with a manager");
        let now = Instant::now();
        let longest = now + lease(heartbeat_period(&registered));
        self.state.send_modify(|state| {
            // Registering renews no lease: this manager may not reach the leader either.
            let lease_end = state.timing.lease_end.unwrap_or(now).min(longest);
            state.timing.lease_end = Some(lease_end);
            state.timing.granted_until = state.timing.granted_until.min(state.timing.lease_end);
            state.timing.round_trip = Duration::ZERO;
            state.manager = Some(addr.to_owned());
            state.session_id = Some(SessionId::from(registered.session_id));
            state.last_error = None;
            state.is_removed = false;
            state.is_contested = false;
        });
        self.given = None;
        if let Some(info) = registered.info {
            self.context().learn(info);
        }
        self.reporter.restart();
    }
}

fn heartbeat_period(registered: &Registered) -> Duration {
    let period = registered
        .heartbeat_period
        .and_then(|period| Duration::try_from(period).ok())
        .unwrap_or(HEARTBEAT);
    period.clamp(Duration::from_millis(20), Duration::from_secs(600))
}

fn epoch(info: Option<&SessionInfo>) -> u64 {
    info.map_or(0, |info| info.epoch)
}
