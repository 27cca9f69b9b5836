//! Connects the source of a move or a standby to its target: directly, or through a manager.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use swarm_identity::admission::HANDSHAKE_TIMEOUT;
use swarm_identity::net::BoxStream;
use swarm_proto::v1::{AssignedStandby, TransferEndpoint, TransferHello, VolumeMove};
use tokio::sync::mpsc;
use tokio::time::timeout;

use super::attempt::Node;
use super::wire;
use crate::manager_link::Session;
use crate::timing::LINK_BACKOFF;

/// Timeout of a direct connection. A firewall that drops packets delays each connection this long.
const DIRECT_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum number of the target's addresses that are tried.
const ADDRESSES_MAX: usize = 4;

/// What a connection is for, and the IDs of its nodes.
#[derive(Clone, Copy)]
pub(super) struct Link<'a> {
    /// The ID of a move, or the group of a standby.
    id: &'a str,
    attempt: u64,
    source: &'a str,
    target: &'a str,
}

impl<'a> From<&'a VolumeMove> for Link<'a> {
    fn from(moving: &'a VolumeMove) -> Self {
        Self {
            id: &moving.id,
            attempt: moving.attempt,
            source: &moving.source,
            target: &moving.target,
        }
    }
}

impl<'a> From<&'a AssignedStandby> for Link<'a> {
    fn from(standby: &'a AssignedStandby) -> Self {
        Self {
            id: &standby.group,
            attempt: 0,
            source: &standby.source,
            target: &standby.target,
        }
    }
}

impl Link<'_> {
    /// On the source: connects to the target.
    pub async fn connect(self, node: &Node, endpoint: &TransferEndpoint) -> io::Result<BoxStream> {
        for addr in endpoint.direct.iter().take(ADDRESSES_MAX) {
            let direct = async {
                addr.parse::<SocketAddr>().map_err(io::Error::other)?;
                let stream = timeout(DIRECT_TIMEOUT, node.identity.net().connect(addr)).await??;
                // Behind NAT, the target's private address may belong to an unrelated, silent server.
                timeout(2 * DIRECT_TIMEOUT, self.greet(node, stream)).await?
            };
            match direct.await {
                Ok(peer) => return Ok(peer),
                Err(error) => tracing::info!(addr, %error, "cannot connect to the target directly"),
            }
        }
        let relayed = node.managers.pair(&endpoint.manager, self.id).await?;
        tracing::info!(
            manager = endpoint.manager,
            "sending the volumes through a manager"
        );
        self.greet(node, relayed).await
    }

    async fn greet(self, node: &Node, stream: BoxStream) -> io::Result<BoxStream> {
        let handshake = node.identity.connect_node(stream, self.target);
        let mut peer = timeout(HANDSHAKE_TIMEOUT, handshake).await??;
        let hello = TransferHello {
            move_id: self.id.to_owned(),
            attempt: self.attempt,
        };
        wire::write(&mut peer, &hello).await?;
        Ok(peer)
    }

    /// On the target: returns the connections from the source.
    pub fn expect(self, node: &Node) -> mpsc::Receiver<BoxStream> {
        node.port.expect(self.id, self.attempt, self.source)
    }

    /// On the target: keeps a `Pair` call waiting at the manager.
    pub async fn accept_through(self, node: &Node, manager: &Session) -> ! {
        let mut backoff = LINK_BACKOFF;
        loop {
            let admitted = match node.managers.pair(&manager.addr, self.id).await {
                Ok(stream) => node.port.admit(stream).await,
                Err(error) => Err(error),
            };
            if let Err(error) = admitted {
                tracing::debug!(%error, "the source did not connect through the manager");
                tokio::time::sleep(backoff.next_delay()).await;
            }
        }
    }
}
