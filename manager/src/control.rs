//! The Control API: the gRPC interface through which users and programs manage the cluster.
//!
//! Each kind of object has its own file. Reads wait until this replica has applied everything that
//! was committed before the request. A write is validated ([`validate`]) and becomes one
//! transaction, which the state machine accepts or rejects as a whole. The API never returns
//! registry credentials; only dedicated methods return keys and tokens. It starts no background
//! tasks: a watch is driven by its connection. Access to methods is checked before this module, by
//! the connection's certificate; access to objects is checked in [`rights`].

mod access;
mod agent_api;
mod assess;
mod assets;
mod attachment;
mod backups;
mod binds;
mod certificates;
mod client_certificate;
mod cluster;
mod container;
mod dual_stack;
mod error;
mod files;
mod filter;
mod full_disk;
mod grpc;
mod held;
mod history;
mod ignored;
mod images;
mod network;
mod node;
mod node_volumes;
mod notifications;
mod page;
mod ports;
pub(crate) mod privileges;
mod pull_rules;
mod redact;
mod references;
mod restores;
mod revisions;
mod rights;
mod routes;
mod run;
mod service;
mod stack;
mod successor;
mod task;
mod transfers;
mod unconfirmed;
mod usage;
pub mod validate;
mod viewer;
mod volume;
mod volume_moves;
mod watch;

#[cfg(test)]
pub(crate) mod testing;

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use prost::Message;
use swarm_disk::Threads;
use swarm_identity::{Principal, principal_of};
use swarm_proto::NodeId;
use swarm_proto::v1::attachments_server::AttachmentsServer;
use swarm_proto::v1::control_server::ControlServer;
use swarm_proto::v1::tasks_server::TasksServer;
use swarm_proto::v1::{Author, Meta, Rights, StoreAction, TaskAccess, Transaction, Version};
use swarm_store::{Consensus, State};
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;
use tonic::{Request, Status};

pub(crate) use self::node_volumes::NodeVolumes;
pub use self::stack::advice::{Revertible, service_rollback};
use self::transfers::Transfers;
use self::unconfirmed::UnconfirmedRead;
pub use self::viewer::Viewer;
pub use self::watch::shown;
use crate::clock::Clock;
use crate::dispatcher::Relay;
use crate::timing::APPLY_MAX;

/// How long a request that accepts stale data waits for a leader before it is answered from the
/// local replica. It leaves the client enough time to print the response within two seconds.
pub const STALE_READ_AFTER: Duration = Duration::from_millis(1400);

/// Returns [`STALE_READ_AFTER`], plus the time that a read needs among distant managers: a new
/// connection to the leader, the request, and the leader's wait for a quorum.
#[must_use]
pub fn stale_read_after(consensus: &dyn Consensus) -> Duration {
    let members = consensus.members();
    let farthest = members.iter().filter_map(|member| member.round_trip).max();
    STALE_READ_AFTER + farthest.unwrap_or_default().min(Duration::from_secs(1)) * 6
}

/// Maximum number of concurrent watches on one manager.
const WATCHES_MAX: usize = 1024;

/// Makes a round trip to a node's agent, and returns whether the agent responded.
type Probe = Arc<dyn Fn(NodeId) -> BoxFuture<'static, bool> + Send + Sync>;

/// The Control API of one manager.
#[derive(Clone)]
pub struct Control {
    consensus: Arc<dyn Consensus>,
    node_id: NodeId,
    clock: Clock,
    /// Cancelled when the manager stops: ends the watches.
    stopping: CancellationToken,
    watches: Arc<Semaphore>,
    user_watches: swarm_identity::admission::Quota,
    transfers: Arc<Transfers>,
    probe: Probe,
    /// The calling user; `None` for an agent.
    principal: Option<Arc<Principal>>,
    /// Whether reads omit objects outside the user's access scope.
    hides: bool,
    /// The Raft term outside which writes are rejected; 0 = any.
    term: u64,
    /// The state that this request reads until its first write.
    unconfirmed: Option<Arc<UnconfirmedRead>>,
}

impl Control {
    /// Creates the API of the manager `node_id`. Cancelling `stopping` ends the watches. Templates
    /// are expanded on `threads`.
    #[must_use]
    pub fn new(
        consensus: Arc<dyn Consensus>,
        node_id: NodeId,
        clock: Clock,
        stopping: CancellationToken,
        threads: Threads,
    ) -> Self {
        Self {
            consensus,
            node_id,
            clock,
            stopping,
            watches: Arc::new(Semaphore::new(WATCHES_MAX)),
            user_watches: watch::user_quota(),
            transfers: Arc::new(Transfers::new(threads)),
            probe: Arc::new(|_| Box::pin(async { false })),
            principal: None,
            hides: false,
            term: 0,
            unconfirmed: None,
        }
    }

    /// Lets the API find out through `relay` whether a node is alive. Without it, none responds.
    pub(crate) fn probing_through(self, relay: Relay) -> Self {
        let probe: Probe = Arc::new(move |node_id| {
            let relay = relay.clone();
            Box::pin(async move { relay.connect(&node_id).await.is_ok() })
        });
        Self { probe, ..self }
    }

    /// Binds the API to a leader loop, whose writes must not outlive its term.
    pub(crate) fn in_term(self, term: u64) -> Self {
        Self { term, ..self }
    }

    /// Returns the gRPC service through which agents attach standalone containers to networks.
    #[must_use]
    pub fn attachments(&self) -> AttachmentsServer<Self> {
        AttachmentsServer::new(self.clone())
    }

    /// Returns the gRPC service for agents' requests about their tasks.
    #[must_use]
    pub fn tasks(&self) -> TasksServer<Self> {
        TasksServer::new(self.clone())
    }

    /// Wraps the API in a gRPC server with the message size limit.
    #[must_use]
    pub fn into_server(self) -> ControlServer<Self> {
        ControlServer::new(self).max_decoding_message_size(swarm_proto::defaults::MESSAGE_MAX)
    }

    /// Binds the API to the caller of a write request. Each write is checked against the caller's
    /// rights and records the caller as its author.
    #[must_use]
    pub fn changed_by<T>(&self, request: &Request<T>) -> Self {
        Self {
            principal: Some(principal_of(request)),
            ..self.clone()
        }
    }

    /// Binds the API to the caller of a read request, hiding objects outside the caller's access
    /// scope.
    fn seen_by<T>(&self, request: &Request<T>) -> Self {
        Self {
            hides: true,
            ..self.changed_by(request)
        }
    }

    /// Reads the state linearizably: it includes everything committed before this call.
    async fn state(&self) -> Result<Arc<State>, Status> {
        let state = match self.unconfirmed_read() {
            Some(read) => Arc::clone(&read.state),
            None => self.consensus.read().await.map_err(error::read)?,
        };
        Ok(self.visible(state))
    }

    /// Like [`Self::state`], but falls back to the local replica if no leader confirms the read
    /// within `patience`. Also returns why the state may be stale, or an empty string.
    async fn state_or_stale(&self, patience: Duration) -> (Arc<State>, String) {
        match tokio::time::timeout(patience, self.consensus.read()).await {
            Ok(Ok(state)) => (self.visible(state), String::new()),
            Ok(Err(_)) | Err(_) => (
                self.visible(self.consensus.store().state()),
                "the managers have no leader or have lost their quorum".to_owned(),
            ),
        }
    }

    /// Removes the objects that the caller may not see.
    fn visible(&self, state: Arc<State>) -> Arc<State> {
        match self.principal.as_ref().filter(|_| self.hides) {
            Some(principal) => rights::seen(state, &principal.rights),
            None => state,
        }
    }

    /// Returns a state on which to base a conditional update. If `has` returns true for the local
    /// replica, skips the linearizable read. A stale replica is safe here: the update depends only
    /// on the data that `has` checks, and the state machine checks the object's version again.
    async fn state_with(&self, has: impl Fn(&State) -> bool) -> Result<Arc<State>, Status> {
        let here = self.consensus.store().state();
        if has(&here) {
            return Ok(here);
        }
        self.state().await
    }

    /// Returns the caller's name and the host that it connects from. For a caller on the Unix
    /// socket, the host is this manager's hostname.
    fn author(&self, state: &State) -> Option<Author> {
        let mut author = self.principal.as_ref()?.author.clone();
        if author.from.is_empty()
            && let Some(node) = state.node(&self.node_id)
        {
            node.hostname().clone_into(&mut author.from);
        }
        Some(author)
    }

    /// Whether the caller's access is limited to objects with certain labels.
    fn is_limited(&self) -> bool {
        self.principal
            .iter()
            .any(|principal| principal.rights.are_limited())
    }

    /// Returns the caller's rights; an admin's if the caller is no user.
    fn rights(&self) -> Rights {
        let principal = self.principal.as_ref();
        principal.map_or_else(Rights::default, |principal| principal.rights.clone())
    }

    /// Returns the caller as the recipient of objects with secret values.
    fn viewer(&self) -> Viewer {
        Viewer::new(self.consensus.store().state(), self.rights())
    }

    fn check_rights(&self, state: &State, actions: &[StoreAction]) -> Result<(), Status> {
        let mut principal = self.principal.iter();
        if self.unconfirmed_read().is_some() {
            // A refused request runs again. Only that run explains and logs the refusal.
            return if principal.all(|principal| rights::allows(state, principal, actions)) {
                Ok(())
            } else {
                Err(Status::permission_denied("permission denied"))
            };
        }
        principal.try_for_each(|principal| rights::check(state, principal, actions))
    }

    fn record_grants(&self, state: &State, actions: &mut Vec<StoreAction>, is_undo: bool) {
        if let Some(principal) = &self.principal {
            rights::grants::record(state, principal, actions, is_undo);
        }
    }

    /// Commits the actions, and returns this replica's state once it has applied them.
    async fn write(&self, mut actions: Vec<StoreAction>) -> Result<Arc<State>, Status> {
        self.record_grants(&self.consensus.store().state(), &mut actions, false);
        self.commit(actions).await
    }

    /// Like [`Self::write`], but the actions must already record which user mounts each volume (the
    /// mount grants).
    async fn commit(&self, actions: Vec<StoreAction>) -> Result<Arc<State>, Status> {
        self.commit_with(actions, None).await
    }

    /// Like [`Self::commit`], and adds the user's `access` to a task to the audit.
    async fn commit_with(
        &self,
        actions: Vec<StoreAction>,
        access: Option<TaskAccess>,
    ) -> Result<Arc<State>, Status> {
        let here = self.consensus.store().state();
        if here.is_gathering() {
            return Err(Status::failed_precondition(crate::ca::GATHERING));
        }
        self.check_rights(&here, &actions)?;
        full_disk::check(&actions)?;
        let transaction = Transaction {
            author: self.author(&here),
            access,
            term: self.term,
            ..Transaction::new(actions, self.node_id.as_str(), (self.clock)())
        };
        let proposed = match self.unconfirmed_read() {
            Some(read) => read.confirm_with(&*self.consensus, transaction).await,
            None => self.consensus.propose(transaction).await,
        };
        let index = proposed.map_err(error::propose)?;
        let applied = self.consensus.store().wait_for(index);
        tokio::time::timeout(APPLY_MAX, applied).await.map_err(|_| {
            Status::deadline_exceeded(format!(
                "the write is committed, but this manager has not caught up with it in {} seconds",
                APPLY_MAX.as_secs()
            ))
        })
    }
}

/// Returns the metadata that makes an update conditional on `version`.
fn expecting(version: u64) -> Option<Meta> {
    Some(Meta {
        version: Some(Version { index: version }),
        ..Meta::default()
    })
}

/// Clones an object whose ID was just resolved, or returns `NotFound`.
fn found<T: Clone>(object: Option<&Arc<T>>, kind: &str, id: &str) -> Result<T, Status> {
    object
        .map(|object| T::clone(object))
        .ok_or_else(|| Status::not_found(format!("{kind} {id} not found")))
}

/// Clones an object that a transaction just wrote. If it was removed concurrently, the error is
/// `Unknown` rather than `NotFound`, because other clients may have seen the write.
fn written<T: Clone>(object: Option<&Arc<T>>, kind: &str, id: &str) -> Result<T, Status> {
    object.map(|object| T::clone(object)).ok_or_else(|| {
        Status::unknown(format!(
            "{kind} {id} was written, but a concurrent request removed it"
        ))
    })
}

/// Returns the response if it fits into one gRPC message. Otherwise fails with an error that
/// suggests pagination or filters.
fn bounded<M: Message>(response: M) -> Result<M, Status> {
    let size = response.encoded_len();
    if size <= swarm_proto::defaults::MESSAGE_MAX {
        return Ok(response);
    }
    Err(too_large(size))
}

/// Returns the error for an oversized response of at least `size` bytes.
fn too_large(size: usize) -> Status {
    Status::resource_exhausted(format!(
        "the response has at least {size} bytes, more than the limit of {}; request pages (page_size), narrow it with filters, or watch instead",
        swarm_proto::defaults::MESSAGE_MAX
    ))
}

#[cfg(test)]
mod tests;
