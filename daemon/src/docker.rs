//! Connects the Docker API to this node: unix sockets, gRPC backend and access to other nodes.

mod hijack_gate;

use std::io;
use std::path::Path;
use std::sync::{Arc, Weak};

use futures::future::BoxFuture;
use futures::stream::{Stream, StreamExt as _, select};
use nix::unistd::{Group, chown};
use swarm_docker::{Client, EngineInfo};
use swarm_docker_http::nodes::{Io, Nodes};
use swarm_docker_http::{Services, on_behalf_of};
use swarm_identity::{AuthorizeLayer, Connection, LocalListener, Principal, Tunnel};
use swarm_proto::NodeId;
use tokio::io::DuplexStream;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;
use tower::Layer as _;
use tower::util::BoxCloneSyncService;

use self::hijack_gate::HijackGate;
use crate::Node;
use crate::router::{LocalRouter, ManagerSlot};
use crate::timing::LOCAL_CONNECT_TIMEOUT;

/// Group that owns the Docker sockets, if it exists. As with Docker, its members are effectively
/// root.
const GROUP: &str = "docker";
/// Buffer size of an in-process connection, in bytes per direction.
const BUFFER: usize = 64 << 10;
/// Accept backlog for in-process connections.
const BACKLOG: usize = 64;

/// Name of the socket for this node's Docker API, in the run directory.
pub const NODE_SOCKET: &str = "docker.sock";
/// Name of the socket for the cluster-wide Docker API, in the run directory.
pub const CLUSTER_SOCKET: &str = "cluster.sock";

/// Binds a unix socket for the Docker API.
///
/// # Errors
/// Fails if the socket cannot be bound, or its group cannot be set.
pub async fn listen(path: &Path) -> io::Result<LocalListener> {
    let listener = LocalListener::bind(path).await?;
    if let Ok(Some(group)) = Group::from_name(GROUP) {
        chown(path, None, Some(group.gid))?;
        if let Some(dir) = path.parent() {
            crate::run_dir::admit(dir, group.gid)?;
        }
    }
    Ok(listener)
}

/// Returns the version and data directory that the Docker API reports.
#[must_use]
pub fn about(data_dir: &Path) -> EngineInfo {
    EngineInfo {
        version: env!("CARGO_PKG_VERSION").to_owned(),
        data_dir: data_dir.to_owned(),
        ..EngineInfo::default()
    }
}

/// Wraps the local socket's gRPC services for in-process callers, applying the same authorization
/// as on the socket.
#[must_use]
pub fn services(router: LocalRouter) -> Services {
    let authorized = AuthorizeLayer::new().layer(router);
    on_behalf_of(
        Arc::new(Principal::admin("swarmd")),
        BoxCloneSyncService::new(authorized),
    )
}

/// Connects to the Docker API of any node in the cluster. Works only on a manager.
pub struct NodeConnector {
    node: Weak<Node>,
    slot: ManagerSlot,
    own: mpsc::Sender<DuplexStream>,
}

impl NodeConnector {
    /// Creates the connector. Also returns a receiver for the connections that it opens to this
    /// node itself; pass that receiver to [`incoming`].
    #[must_use]
    pub fn new(node: &Arc<Node>, slot: ManagerSlot) -> (Arc<Self>, mpsc::Receiver<DuplexStream>) {
        let (own, connections) = mpsc::channel(BACKLOG);
        let node = Arc::downgrade(node);
        (Arc::new(Self { node, slot, own }), connections)
    }

    /// Opens an in-memory connection to this node.
    async fn connect_local(&self) -> Result<Box<dyn Io>, Status> {
        let (near, far) = tokio::io::duplex(BUFFER);
        let sent = self.own.send_timeout(far, LOCAL_CONNECT_TIMEOUT).await;
        sent.map_err(|_| Status::unavailable("cannot connect to the local Docker API: this node is overloaded or stopping; try again"))?;
        Ok(Box::new(near))
    }
}

impl Nodes for NodeConnector {
    fn connect(&self, node_id: &str) -> BoxFuture<'_, Result<Box<dyn Io>, Status>> {
        let node_id = NodeId::from(node_id);
        Box::pin(async move {
            let refused = || Status::unavailable(self.slot.unavailable_reason());
            let node = self.node.upgrade().ok_or_else(refused)?;
            let manager =
                node.query_manager(|manager| (manager.node_id(), manager.relay().clone()));
            let (own, relay) = manager.await.ok_or_else(refused)?;
            if own == node_id {
                return self.connect_local().await;
            }
            Ok(Box::new(relay.connect(&node_id).await?) as Box<dyn Io>)
        })
    }
}

/// Accepts Docker API clients on a unix socket.
pub fn local(socket: LocalListener) -> impl Stream<Item = io::Result<Client>> {
    let client = |connection: Connection| {
        let principal = connection.info().principal.clone();
        let gone = connection.hung_up();
        let connection = HijackGate::new(connection, Connection::as_unix);
        let client = match gone {
            Some(gone) => Client::with_disconnect_signal(connection, gone),
            None => Client::new(connection),
        };
        client.with_principal(principal)
    };
    socket
        .incoming()
        .map(move |connection| connection.map(client))
}

/// Merges the connections to this node's Docker API from the unix socket, from tunnels opened by
/// managers, and from this process.
pub fn incoming(
    socket: LocalListener,
    managers: mpsc::Receiver<Tunnel>,
    own: mpsc::Receiver<DuplexStream>,
) -> impl Stream<Item = io::Result<Client>> {
    let managers = ReceiverStream::new(managers).map(|tunnel| Ok(Client::new(tunnel)));
    let own = ReceiverStream::new(own).map(|near| Ok(Client::new(near)));
    select(local(socket), select(managers, own))
}
