//! Tracks the other nodes that share a network with this node, from the endpoint tables.

use std::collections::{BTreeMap, HashMap};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use swarm_proto::NetworkId;
use swarm_proto::network::{mesh_addr, tunnel_port};

use super::path::Path;
use crate::NetworkView;
use crate::tunnel::Key;
use crate::underlay::Underlay;

/// Another node that shares a network with this node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Peer {
    pub id: String,
    pub hostname: String,
    /// The destination address of VXLAN packets for the node.
    pub vtep: IpAddr,
    pub key: Option<Key>,
    /// The candidate WireGuard endpoints of the node.
    pub endpoints: Vec<SocketAddr>,
}

/// The other nodes on a network, by the address at which they are pinged. The flag is true if the
/// node has created the network in its kernel, and so is expected to reply.
type NetworkPeers = BTreeMap<Ipv4Addr, (Peer, bool)>;

/// The deduplicated peers of several networks.
#[derive(Debug, Default)]
pub struct Peers {
    networks: BTreeMap<NetworkId, NetworkPeers>,
    /// All peer nodes and their probe state, by the address at which they are pinged.
    pub all: BTreeMap<Ipv4Addr, (Peer, Path)>,
}

fn named(view: &NetworkView, port: u16) -> NetworkPeers {
    let mut nodes = HashMap::new();
    for row in view.endpoints.values() {
        nodes.entry(&row.node_id).or_insert((row, false)).1 |= row.ready || row.is_node();
    }
    let endpoint = |text: &String| {
        text.parse()
            .or_else(|_| text.parse().map(|addr| SocketAddr::new(addr, port)))
            .ok()
    };
    let peers = nodes.into_values().filter_map(|(row, built)| {
        let info = row.peer.as_ref()?;
        let peer = Peer {
            id: row.node_id.clone(),
            hostname: info.hostname.clone(),
            vtep: row.vtep.parse().ok()?,
            key: info.tunnel_key[..].try_into().ok(),
            endpoints: info.tunnel_endpoints.iter().filter_map(endpoint).collect(),
        };
        Some((mesh_addr(&row.node_id), (peer, built)))
    });
    peers.collect()
}

impl Peers {
    /// Updates the peer nodes from a network's endpoints. Returns the entry for this node, if any.
    pub fn set(&mut self, view: &NetworkView, underlay: Underlay) -> Option<Peer> {
        let mut new = named(view, tunnel_port(underlay.port));
        let own = new.remove(&underlay.mesh).map(|(own, _)| own);
        let old = self.networks.entry((&view.network.id).into()).or_default();
        for (addr, (peer, built)) in &mut new {
            // Expect no probe replies while this node itself is missing from the endpoint table.
            *built &= own.is_some();
            // Update the peer only if this network's entry has changed: another network's endpoint
            // table may have newer data for it.
            if old.get(addr).is_none_or(|(before, _)| before != peer) {
                let path = self
                    .all
                    .get(addr)
                    .map(|(_, path)| *path)
                    .unwrap_or_default();
                self.all.insert(*addr, (peer.clone(), path));
            }
        }
        *old = new;
        self.tidy();
        own
    }

    /// Forgets a network that this node has left.
    pub fn remove(&mut self, network: &NetworkId) {
        self.networks.remove(network);
        self.tidy();
    }

    fn tidy(&mut self) {
        self.all
            .retain(|addr, _| self.networks.values().any(|named| named.contains_key(addr)));
    }

    /// Returns the mesh address and the VXLAN destination address of each peer.
    pub fn vteps(&self) -> Vec<(Ipv4Addr, IpAddr)> {
        let all = self.all.iter();
        all.map(|(addr, (peer, _))| (*addr, peer.vtep)).collect()
    }

    /// Returns the registered networks.
    pub fn networks(&self) -> impl Iterator<Item = &NetworkId> {
        self.networks.keys()
    }

    /// Returns the registered networks that also exist on the peer at `addr`.
    pub fn shared(&self, addr: Ipv4Addr) -> impl Iterator<Item = &NetworkId> {
        let built = self
            .networks
            .iter()
            .filter(move |(_, named)| named.get(&addr).is_some_and(|(_, built)| *built));
        built.map(|(id, _)| id)
    }

    /// Returns the peers that are expected to reply to probes.
    pub fn probed(&self) -> impl Iterator<Item = (Ipv4Addr, &Peer, &Path)> {
        let all = self
            .all
            .iter()
            .map(|(addr, (peer, path))| (*addr, peer, path));
        all.filter(|(addr, ..)| self.shared(*addr).next().is_some())
    }

    /// Returns the lowest path MTU of each network whose paths are all measured. The value is
    /// `u32::MAX` if every path carries `full`, the largest size of this node's own interface.
    pub fn mtus(&self, full: u32) -> impl Iterator<Item = (NetworkId, u32)> {
        self.networks.iter().filter_map(move |(id, named)| {
            let paths = named
                .iter()
                .filter_map(|(addr, (_, built))| Some((self.all.get(addr)?.1, *built)));
            let mut counted =
                paths.filter(|(path, built)| !path.is_broken() && (*built || path.mtu.is_some()));
            let least = counted.try_fold(full, |least, (path, _)| Some(least.min(path.mtu?)))?;
            Some((id.clone(), if least < full { least } else { u32::MAX }))
        })
    }
}
