//! Docker's API on this node: its socket, and the services behind it.

use std::io;
use std::path::Path;
use std::sync::{Arc, Weak};

use futures::future::BoxFuture;
use futures::stream::{Stream, StreamExt as _, select};
use nix::unistd::{Group, chown};
use swarm_docker::answer::Refusal;
use swarm_docker::nodes::{Io, Nodes};
use swarm_docker::{About, Client, Services, on_behalf_of};
use swarm_identity::{AuthorizeLayer, Connection, LocalListener, Person, Tunnel};
use swarm_proto::NodeId;
use tokio::io::DuplexStream;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;
use tower::Layer as _;
use tower::util::BoxCloneSyncService;

use crate::Node;
use crate::switch::{ManagerSlot, Switch};
use crate::timing::OWN_API_MAX;

/// The group whose members may use Docker's socket, where there is one. As with Docker, that makes them root.
const GROUP: &str = "docker";
/// Bytes that may wait in each direction of a connection inside this process.
const BUFFER: usize = 64 << 10;
/// Connections inside this process that wait to be served.
const WAITING: usize = 64;

/// In the run directory: this node.
pub const NODE_SOCKET: &str = "docker.sock";
/// In the run directory: the whole cluster as one engine.
pub const CLUSTER_SOCKET: &str = "cluster.sock";

/// Listens for clients of Docker's API.
///
/// # Errors
/// The socket cannot be made.
pub async fn listen(path: &Path) -> io::Result<LocalListener> {
    let listener = LocalListener::bind(path).await?;
    if let Ok(Some(group)) = Group::from_name(GROUP) {
        chown(path, None, Some(group.gid))?;
    }
    Ok(listener)
}

/// What the engine says of itself.
#[must_use]
pub fn about(data_dir: &Path) -> About {
    About {
        version: env!("CARGO_PKG_VERSION").to_owned(),
        data_dir: data_dir.to_owned(),
    }
}

/// What the local socket serves, for callers in this process: with the same checks.
#[must_use]
pub fn services(switch: Switch) -> Services {
    let authorized = AuthorizeLayer::new().layer(switch);
    on_behalf_of(
        Arc::new(Person::admin("swarmd")),
        BoxCloneSyncService::new(authorized),
    )
}

/// The API of every node of the cluster, for as long as this one is a manager.
pub struct Reach {
    node: Weak<Node>,
    slot: ManagerSlot,
    own: mpsc::Sender<DuplexStream>,
}

impl Reach {
    /// With the connections to this node itself, for [`incoming`].
    #[must_use]
    pub fn new(node: &Arc<Node>, slot: ManagerSlot) -> (Arc<Self>, mpsc::Receiver<DuplexStream>) {
        let (own, connections) = mpsc::channel(WAITING);
        let node = Arc::downgrade(node);
        (Arc::new(Self { node, slot, own }), connections)
    }

    /// To this node itself: in memory.
    async fn here(&self) -> Result<Box<dyn Io>, Refusal> {
        let (near, far) = tokio::io::duplex(BUFFER);
        let sent = self.own.send_timeout(far, OWN_API_MAX).await;
        sent.map_err(|_| Status::unavailable("this node is too busy, or is stopping: try again"))?;
        Ok(Box::new(near))
    }
}

impl Nodes for Reach {
    fn connect(&self, node_id: &str) -> BoxFuture<'_, Result<Box<dyn Io>, Refusal>> {
        let node_id = NodeId::from(node_id);
        Box::pin(async move {
            let refused = || Status::unavailable(self.slot.refusal());
            let node = self.node.upgrade().ok_or_else(refused)?;
            let manager = node.ask_manager(|manager| (manager.node_id(), manager.relay().clone()));
            let (own, relay) = manager.await.ok_or_else(refused)?;
            if own == node_id {
                return self.here().await;
            }
            Ok(Box::new(relay.connect(&node_id).await?) as Box<dyn Io>)
        })
    }
}

/// Clients at a socket.
pub fn local(socket: LocalListener) -> impl Stream<Item = io::Result<Client>> {
    let client = |connection: Connection| {
        let person = connection.info().person.clone();
        let client = match connection.hung_up() {
            Some(gone) => Client::with_end(connection, gone),
            None => Client::new(connection),
        };
        client.of(person)
    };
    socket
        .incoming()
        .map(move |connection| connection.map(client))
}

/// All who ask this node's API: clients at its socket, managers of the cluster, and this process itself.
pub fn incoming(
    socket: LocalListener,
    managers: mpsc::Receiver<Tunnel>,
    own: mpsc::Receiver<DuplexStream>,
) -> impl Stream<Item = io::Result<Client>> {
    let managers = ReceiverStream::new(managers).map(|tunnel| Ok(Client::new(tunnel)));
    let own = ReceiverStream::new(own).map(|near| Ok(Client::new(near)));
    select(local(socket), select(managers, own))
}
