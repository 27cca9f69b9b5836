//! Relays connections to the nodes' APIs. Nodes listen on no port: an agent opens the connection
//! when a manager requests it.
//!
//! A node has a session with one manager. Other managers look up that manager and have it forward
//! the bytes. Each relayed connection is a gRPC call on its own transport connection, so a stalled
//! reader blocks no other connection. Starts one task per forwarded connection.

mod direct;

use std::collections::HashMap;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures::future::BoxFuture;
use futures::stream::{FuturesUnordered, Stream, StreamExt as _};
use parking_lot::Mutex;
use swarm_identity::tunnel::CHUNKS;
use swarm_identity::{Caller, Tunnel};
use swarm_node_client::half_closed::splice;
use swarm_node_client::{Io, Nodes};
use swarm_proto::v1::relay_client::RelayClient;
use swarm_proto::v1::relay_server::{self, RelayServer};
use swarm_proto::v1::{
    FindNodeRequest, FindNodeResponse, InviteRequest, InviteResponse, ManagerMessage,
    OpenConnection, RelayChunk, manager_message,
};
use swarm_proto::{NodeId, SessionId};
use swarm_store::Consensus;
use tokio::sync::{mpsc, oneshot, watch};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tonic::transport::Channel;
use tonic::{Code, Request, Response, Status, Streaming};

pub use self::direct::DirectRelay;
use super::liveness::Connect;
use crate::timing::{RELAY_LOOKUP_DELAY, RELAY_MAX};

/// Maximum message size: a 64 KiB chunk plus its envelope.
const MESSAGE: usize = 80 << 10;

/// Opens connections to nodes. Clones share their state.
#[derive(Clone)]
pub struct Relay(Arc<Inner>);

impl Nodes for Relay {
    fn connect(&self, node_id: &str) -> BoxFuture<'_, Result<Box<dyn Io>, Status>> {
        let node_id = NodeId::from(node_id);
        Box::pin(async move { Ok(Box::new(Self::connect(self, &node_id).await?) as Box<dyn Io>) })
    }

    fn allowance(&self) -> Duration {
        *self.0.allowance.borrow()
    }
}

struct Inner {
    consensus: Arc<dyn Consensus>,
    /// This manager's node.
    node_id: NodeId,
    connect: Connect,
    /// The cluster's largest allowance for distance.
    allowance: watch::Receiver<Duration>,
    sessions: Mutex<HashMap<NodeId, (SessionId, mpsc::WeakSender<SessionMessage>)>>,
    awaited: Mutex<HashMap<u64, Awaited>>,
    last: AtomicU64,
    /// Cached channels to the other managers, for `Find` and `Invite` requests.
    managers: Mutex<HashMap<String, Channel>>,
    running: TaskTracker,
    cancel: CancellationToken,
}

/// The sender of a session's messages. Messages are boxed to save memory: every node has a session,
/// and each channel allocates room for 32 messages at once.
pub(super) type Outbound = mpsc::Sender<SessionMessage>;

type SessionMessage = Result<Box<ManagerMessage>, Status>;
type Opened = Result<Tunnel, Status>;
type Chunks = Pin<Box<dyn Stream<Item = Result<RelayChunk, Status>> + Send>>;

/// A connection that an agent was requested to open.
struct Awaited {
    node_id: NodeId,
    opened: oneshot::Sender<Opened>,
}

/// Removes the pending connection when its requester gives up.
struct Waiting<'a> {
    relay: &'a Inner,
    connection: u64,
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        self.relay.awaited.lock().remove(&self.connection);
    }
}

impl Relay {
    /// Returns the number of agents that have a session with this manager.
    #[must_use]
    pub fn sessions(&self) -> usize {
        self.0.sessions.lock().len()
    }

    /// Creates the relay. `connect` opens a new connection to another manager on each call.
    /// `cancel` closes all relayed connections.
    pub(super) fn new(
        consensus: Arc<dyn Consensus>,
        node_id: NodeId,
        connect: Connect,
        allowance: watch::Receiver<Duration>,
        running: TaskTracker,
        cancel: CancellationToken,
    ) -> Self {
        Self(Arc::new(Inner {
            consensus,
            node_id,
            connect,
            allowance,
            sessions: Mutex::default(),
            awaited: Mutex::default(),
            last: AtomicU64::new(0),
            managers: Mutex::default(),
            running,
            cancel,
        }))
    }

    pub(super) fn service(&self) -> RelayServer<Self> {
        RelayServer::new(self.clone()).max_decoding_message_size(MESSAGE)
    }

    /// Registers the node's session with this manager.
    pub(super) fn began(&self, node: &NodeId, session: &SessionId, outbound: &Outbound) {
        let session = (session.clone(), outbound.downgrade());
        self.0.sessions.lock().insert(node.clone(), session);
    }

    /// Unregisters the session, unless a newer one has replaced it.
    pub(super) fn ended(&self, node: &NodeId, session: &SessionId) {
        let mut sessions = self.0.sessions.lock();
        if sessions.get(node).is_some_and(|(id, _)| id == session) {
            sessions.remove(node);
        }
    }

    fn session(&self, node: &NodeId) -> Option<mpsc::Sender<SessionMessage>> {
        let sessions = self.0.sessions.lock();
        sessions
            .get(node)
            .and_then(|(_, session)| session.upgrade())
    }

    /// Opens a new connection to the API of a node of this cluster.
    ///
    /// # Errors
    /// Fails with `NotFound` if there is no such node,
    /// and `Unavailable` if it does not respond within a few seconds.
    pub async fn connect(&self, node_id: &NodeId) -> Result<Tunnel, Status> {
        let name = self.named(node_id)?;
        let opening = async {
            let Some(session) = self.session(node_id) else {
                return self.open_via_managers(node_id, &name).await;
            };
            // A node that has left over a broken path could not close its session here.
            let elsewhere = async {
                tokio::time::sleep(RELAY_LOOKUP_DELAY).await;
                self.open_via_managers(node_id, &name).await
            };
            tokio::select! {
                biased;
                opened = self.open_via_session(node_id, session) => opened,
                Ok(tunnel) = Box::pin(elsewhere) => Ok(tunnel),
            }
        };
        let limit = self.limit();
        match tokio::time::timeout(limit, opening).await {
            Ok(Err(status)) if status.code() == Code::NotFound => Err(not_connected(&name)),
            Ok(opened) => opened,
            Err(_) => Err(Status::unavailable(format!(
                "node {name} does not answer within {limit:.0?}"
            ))),
        }
    }

    /// Returns the timeout for opening a connection.
    fn limit(&self) -> Duration {
        RELAY_MAX + self.allowance()
    }

    /// Returns the node's hostname, or an error if it cannot be reached through the relay.
    fn named(&self, node_id: &NodeId) -> Result<String, Status> {
        let state = self.0.consensus.store().state();
        let node = state.node(node_id);
        let node = node.ok_or_else(|| Status::not_found(format!("node {node_id} not found")))?;
        let Some(described) = &node.description else {
            return Err(not_connected(node_id));
        };
        Ok(described.hostname.clone())
    }

    /// Requests a connection through the node's session with this manager.
    async fn open_via_session(
        &self,
        node_id: &NodeId,
        session: mpsc::Sender<SessionMessage>,
    ) -> Result<Tunnel, Status> {
        let (waiting, opening) = self.await_connection(node_id);
        let open = OpenConnection {
            connection: waiting.connection,
            manager_id: String::new(),
        };
        request_connection(session, open).await?;
        opening.await.map_err(|_| session_closed())?
    }

    /// Allows the node to open one connection, until the returned guard is dropped.
    fn await_connection(&self, node_id: &NodeId) -> (Waiting<'_>, oneshot::Receiver<Opened>) {
        let connection = self.0.last.fetch_add(1, Ordering::Relaxed) + 1;
        let (opened, opening) = oneshot::channel();
        let awaited = Awaited {
            node_id: node_id.clone(),
            opened,
        };
        self.0.awaited.lock().insert(connection, awaited);
        let waiting = Waiting {
            relay: &self.0,
            connection,
        };
        (waiting, opening)
    }

    /// Returns the address of each other manager, with a channel for short requests.
    fn other_managers(&self) -> Vec<(String, Channel)> {
        let state = self.0.consensus.store().state();
        let others = state.nodes().filter(|node| node.id != *self.0.node_id);
        let addrs = others.filter_map(|node| Some(node.manager_status.as_ref()?.addr.clone()));
        let mut known = self.0.managers.lock();
        let current: Vec<_> = addrs
            .filter_map(|addr| {
                let channel = known
                    .remove(&addr)
                    .or_else(|| (self.0.connect)(&addr).ok())?;
                Some((addr, channel))
            })
            .collect();
        *known = current.iter().cloned().collect();
        current
    }

    async fn open_via_managers(&self, node_id: &NodeId, name: &str) -> Result<Tunnel, Status> {
        // Several managers may have a session, of which the node uses one.
        let mut attempts: FuturesUnordered<_> = self
            .other_managers()
            .into_iter()
            .map(|(addr, channel)| async move {
                let request = FindNodeRequest {
                    node_id: node_id.to_string(),
                };
                RelayClient::new(channel).find(request).await.ok()?;
                Some(self.open_via(&addr, node_id).await)
            })
            .collect();
        while let Some(attempt) = attempts.next().await {
            match attempt {
                Some(Err(status)) if status.code() == Code::NotFound => {}
                Some(opened) => return opened,
                None => {}
            }
        }
        Err(not_connected(name))
    }

    /// Opens a connection that the manager at `addr` forwards.
    async fn open_via(&self, addr: &str, node_id: &NodeId) -> Result<Tunnel, Status> {
        let channel = (self.0.connect)(addr).map_err(Status::internal)?;
        let (outbound, sent) = mpsc::channel(CHUNKS);
        let first = RelayChunk {
            node_id: node_id.to_string(),
            ..RelayChunk::default()
        };
        let _ = outbound.try_send(first);
        let mut client = RelayClient::new(channel).max_decoding_message_size(MESSAGE);
        let inbound = client
            .forward(ReceiverStream::new(sent))
            .await?
            .into_inner();
        Ok(Tunnel::new(inbound, outbound, self.0.cancel.child_token()))
    }

    /// Wraps the server side of a streaming call in a tunnel.
    fn tunnel(&self, inbound: Streaming<RelayChunk>) -> (Tunnel, Response<Chunks>) {
        let (outbound, sent) = mpsc::channel(CHUNKS);
        let sent = ReceiverStream::new(sent).map(Ok);
        let tunnel = Tunnel::new(inbound, outbound, self.0.cancel.child_token());
        (tunnel, Response::new(Box::pin(sent)))
    }
}

impl relay_server::Relay for Relay {
    type OpenStream = Chunks;

    async fn open(
        &self,
        request: Request<Streaming<RelayChunk>>,
    ) -> Result<Response<Chunks>, Status> {
        let caller = Caller::of(&request);
        let node_id = caller.peer().map(|peer| peer.node_id.clone());
        let mut inbound = request.into_inner();
        let first = first(&mut inbound).await?;
        let awaited = {
            let mut awaited = self.0.awaited.lock();
            let known = awaited.get(&first.connection);
            // A node may open only those connections that a manager asked it to open.
            let own = known.is_some_and(|known| Some(&known.node_id) == node_id.as_ref());
            own.then(|| awaited.remove(&first.connection)).flatten()
        };
        let awaited = awaited
            .ok_or_else(|| Status::not_found("no request is waiting for this connection"))?;
        if !first.refusal.is_empty() {
            let _ = awaited.opened.send(Err(Status::unavailable(first.refusal)));
            return Ok(Response::new(Box::pin(futures::stream::empty())));
        }
        let (tunnel, response) = self.tunnel(inbound);
        // If the requester has given up, the agent sees a broken connection.
        let _ = awaited.opened.send(Ok(tunnel));
        Ok(response)
    }

    async fn find(
        &self,
        request: Request<FindNodeRequest>,
    ) -> Result<Response<FindNodeResponse>, Status> {
        let node_id = NodeId::from(request.into_inner().node_id);
        match self.session(&node_id) {
            Some(_) => Ok(Response::new(FindNodeResponse {})),
            None => Err(no_session()),
        }
    }

    async fn invite(
        &self,
        request: Request<InviteRequest>,
    ) -> Result<Response<InviteResponse>, Status> {
        let manager_id = Caller::of(&request)
            .peer()
            .map(|peer| peer.node_id.to_string())
            .ok_or_else(|| Status::permission_denied("only a manager can invite a node"))?;
        let invitation = request.into_inner();
        let node_id = NodeId::from(invitation.node_id);
        let session = self.session(&node_id).ok_or_else(no_session)?;
        let open = OpenConnection {
            connection: invitation.connection,
            manager_id,
        };
        request_connection(session, open).await?;
        Ok(Response::new(InviteResponse {}))
    }

    type ForwardStream = Chunks;

    async fn forward(
        &self,
        request: Request<Streaming<RelayChunk>>,
    ) -> Result<Response<Chunks>, Status> {
        let mut inbound = request.into_inner();
        let node_id = NodeId::from(first(&mut inbound).await?.node_id);
        let session = self.session(&node_id).ok_or_else(no_session)?;
        let opened =
            tokio::time::timeout(self.limit(), self.open_via_session(&node_id, session)).await;
        let node = opened.map_err(|_| {
            Status::unavailable("the node did not respond to the relayed request")
        })??;
        let (caller, response) = self.tunnel(inbound);
        self.0.running.spawn(async move {
            // An error at either end closes the other.
            if let Err(error) = splice(caller, node).await {
                tracing::debug!(%error, node = %node_id, "a forwarded connection failed");
            }
        });
        Ok(response)
    }
}

/// Sends `open` to a node. Consumes the session's sender, which would keep its stream open.
async fn request_connection(session: Outbound, open: OpenConnection) -> Result<(), Status> {
    let message = Box::new(ManagerMessage {
        message: Some(manager_message::Message::Open(open)),
    });
    session
        .send(Ok(message))
        .await
        .map_err(|_| session_closed())
}

/// Reads the first chunk of a call, which identifies the connection.
async fn first(inbound: &mut Streaming<RelayChunk>) -> Result<RelayChunk, Status> {
    let first = tokio::time::timeout(RELAY_MAX, inbound.message()).await;
    let first = first.map_err(|_| {
        Status::deadline_exceeded("timed out waiting for the first chunk of the relayed connection")
    })??;
    first.ok_or_else(|| {
        Status::invalid_argument("the stream ended before the chunk that identifies the connection")
    })
}

fn session_closed() -> Status {
    Status::unavailable("the node's session has just closed: try again")
}

fn no_session() -> Status {
    Status::not_found("the node has no session with this manager")
}

fn not_connected(name: &str) -> Status {
    Status::unavailable(format!("node {name} is not connected to any manager"))
}
