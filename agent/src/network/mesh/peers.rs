//! The other nodes on this node's networks, as their tables name them. Pure.

use std::collections::{BTreeMap, HashMap};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use swarm_proto::NetworkId;
use swarm_proto::network::{mesh_addr, tunnel_port};

use super::path::Path;
use crate::network::NetworkView;
use crate::network::overlay::Underlay;
use crate::network::tunnel::Key;

/// Another node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Peer {
    pub id: String,
    pub hostname: String,
    /// Where VXLAN packets for it are sent.
    pub vtep: IpAddr,
    pub key: Option<Key>,
    /// Where its WireGuard may be reached.
    pub endpoints: Vec<SocketAddr>,
}

/// By mesh address, with whether it has built the network, so that it must answer.
type Named = BTreeMap<Ipv4Addr, (Peer, bool)>;

/// The nodes of several networks, each once.
#[derive(Debug, Default)]
pub struct Peers {
    networks: BTreeMap<NetworkId, Named>,
    /// By mesh address.
    pub all: BTreeMap<Ipv4Addr, (Peer, Path)>,
}

fn named(view: &NetworkView, port: u16) -> Named {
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
        let told = row.peer.as_ref()?;
        let peer = Peer {
            id: row.node_id.clone(),
            hostname: told.hostname.clone(),
            vtep: row.vtep.parse().ok()?,
            key: told.tunnel_key[..].try_into().ok(),
            endpoints: told.tunnel_endpoints.iter().filter_map(endpoint).collect(),
        };
        Some((mesh_addr(&row.node_id), (peer, built)))
    });
    peers.collect()
}

impl Peers {
    /// Takes in a network's table. Returns this node as the table has it.
    pub fn set(&mut self, view: &NetworkView, underlay: Underlay) -> Option<Peer> {
        let mut new = named(view, tunnel_port(underlay.port));
        let own = new.remove(&underlay.mesh).map(|(own, _)| own);
        let old = self.networks.entry((&view.network.id).into()).or_default();
        for (addr, (peer, built)) in &mut new {
            // Nobody answers a node that is not in the table.
            *built &= own.is_some();
            // Only news counts: the table of another network may be ahead of this one.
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

    /// This node is no longer on the network.
    pub fn remove(&mut self, network: &NetworkId) {
        self.networks.remove(network);
        self.tidy();
    }

    fn tidy(&mut self) {
        self.all
            .retain(|addr, _| self.networks.values().any(|named| named.contains_key(addr)));
    }

    /// The networks.
    pub fn networks(&self) -> impl Iterator<Item = &NetworkId> {
        self.networks.keys()
    }

    /// The networks that a node has built.
    pub fn shared(&self, addr: Ipv4Addr) -> impl Iterator<Item = &NetworkId> {
        let built = self
            .networks
            .iter()
            .filter(move |(_, named)| named.get(&addr).is_some_and(|(_, built)| *built));
        built.map(|(id, _)| id)
    }

    /// The nodes that must answer.
    pub fn probed(&self) -> impl Iterator<Item = (Ipv4Addr, &Peer, &Path)> {
        let all = self
            .all
            .iter()
            .map(|(addr, (peer, path))| (*addr, peer, path));
        all.filter(|(addr, ..)| self.shared(*addr).next().is_some())
    }

    /// For each network whose paths are all measured: the largest packet that reaches all its nodes; `u32::MAX`
    /// if no path is narrower than `full`.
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
