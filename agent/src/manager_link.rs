//! The link to the manager that holds this node's session. Every request and watch of the agent
//! outside that session goes through it, and so follows the session to another manager.

pub(crate) mod attachments;
mod tasks;
pub(crate) mod volumes;

use std::sync::Arc;

use parking_lot::Mutex;
use swarm_proto::SessionId;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tonic::transport::Channel;
use tonic::{Response, Status, Streaming};

use crate::session::{Connector, SessionState};
use crate::timing::{LINK_BACKOFF, REQUEST_TIMEOUT};

/// One session with a manager.
#[derive(Clone, PartialEq)]
pub(crate) struct Session {
    id: Option<SessionId>,
    /// The address through which this node reaches the manager.
    pub addr: String,
    /// The address through which other nodes reach it.
    pub advertised: String,
    /// The manager's recovery epoch.
    pub epoch: u64,
}

impl Session {
    fn of(state: &SessionState) -> Option<Self> {
        let (addr, info) = (state.manager.as_ref()?, state.info.as_ref()?);
        // The agent of a manager may use a loopback address for that manager.
        let own_id = info.node.as_ref().map(|node| &node.id);
        let listed = info
            .managers
            .iter()
            .find(|peer| peer.addr == *addr)
            .or_else(|| {
                info.managers
                    .iter()
                    .find(|peer| Some(&peer.node_id) == own_id)
            });
        Some(Self {
            id: state.session_id.clone(),
            addr: addr.clone(),
            advertised: listed.map_or(addr, |peer| &peer.addr).clone(),
            epoch: info.epoch,
        })
    }
}

/// A client of the session's manager. Clones share one connection.
#[derive(Clone)]
pub struct ManagerLink {
    connector: Arc<dyn Connector>,
    pub(crate) state: watch::Receiver<SessionState>,
    shared: Arc<Mutex<Option<(Session, Channel)>>>,
}

impl ManagerLink {
    pub(crate) fn new(connector: Arc<dyn Connector>, state: watch::Receiver<SessionState>) -> Self {
        Self {
            connector,
            state,
            shared: Arc::default(),
        }
    }

    /// Returns the current session, if there is one.
    pub(crate) fn current(&self) -> Option<Session> {
        Session::of(&self.state.borrow())
    }

    /// Waits for a session other than `known`. Returns `None` if the agent has stopped.
    async fn next(&self, known: Option<&Session>) -> Option<Session> {
        let mut state = self.state.clone();
        let is_new = |state: &_| Session::of(state).is_some_and(|it| Some(&it) != known);
        Session::of(&*state.wait_for(is_new).await.ok()?)
    }

    /// Waits for a session.
    pub(crate) async fn session(&self) -> Session {
        match self.next(None).await {
            Some(session) => session,
            // The agent is stopping, and will drop this future.
            None => std::future::pending().await,
        }
    }

    /// Runs `work`, or returns `None` as soon as there is a session other than `known`.
    pub(crate) async fn during<T>(
        &self,
        known: Option<&Session>,
        work: impl Future<Output = T>,
    ) -> Option<T> {
        tokio::select! {
            biased;
            Some(_) = self.next(known) => None,
            done = work => Some(done),
        }
    }

    /// Opens a separate connection to the manager at `addr`, so that bulk data delays no request.
    pub(crate) fn connect(&self, addr: &str) -> Result<Channel, Status> {
        self.connector
            .channel(addr)
            .map_err(|error| Status::internal(error.to_string()))
    }

    /// Sends a request over the shared connection.
    async fn send<T, F>(&self, session: &Session, call: impl Fn(Channel) -> F) -> Result<T, Status>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        let channel = match &mut *self.shared.lock() {
            Some((of, channel)) if of == session => channel.clone(),
            shared => shared
                .insert((session.clone(), self.connect(&session.addr)?))
                .1
                .clone(),
        };
        call(channel)
            .await
            .map(Response::into_inner)
            .inspect_err(|_| {
                // The connection may have been authenticated with a certificate that no longer counts.
                self.shared.lock().take();
            })
    }

    /// Sends an idempotent request once there is a session, and again if a new session begins before
    /// the response.
    pub(crate) async fn request<T, F>(&self, call: impl Fn(Channel) -> F) -> Result<T, Status>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        with_timeout(async {
            loop {
                let session = self.next(None).await.ok_or_else(stopping)?;
                let sending = self.send(&session, &call);
                if let Some(response) = self.during(Some(&session), sending).await {
                    return response;
                }
            }
        })
        .await
    }

    /// Keeps a watch of `what` open, and passes each message to `apply` with the epoch of its manager.
    /// Opens the watch again after any failure, also of `apply`.
    pub(crate) async fn follow<T, F, A>(
        &self,
        what: &str,
        open: impl Fn(Channel) -> F,
        apply: impl Fn(u64, T) -> A,
    ) -> !
    where
        F: Future<Output = Result<Response<Streaming<T>>, Status>>,
        A: Future<Output = Result<(), Status>>,
    {
        let mut backoff = LINK_BACKOFF;
        loop {
            let session = self.session().await;
            let receiving = async {
                let mut messages = self.send(&session, &open).await?;
                while let Some(message) = messages.message().await? {
                    apply(session.epoch, message).await?;
                    backoff.reset();
                }
                Err::<!, _>(Status::unavailable("the manager has closed the stream"))
            };
            if let Some(Err(status)) = self.during(Some(&session), receiving).await {
                tracing::debug!(%status, "the watch of {what} has ended");
                let delay = backoff.next_delay();
                self.during(Some(&session), sleep(delay)).await;
            }
        }
    }
}

fn stopping() -> Status {
    Status::unavailable("this node is stopping")
}

async fn with_timeout<T>(work: impl Future<Output = Result<T, Status>>) -> Result<T, Status> {
    let done = timeout(REQUEST_TIMEOUT, work).await;
    done.unwrap_or_else(|_| Err(Status::deadline_exceeded("no manager responded in time")))
}

#[cfg(test)]
mod tests;
