//! Tracks the other nodes that share a network with this node, from the endpoint tables, and those
//! that the relay table adds.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use swarm_proto::NetworkId;
use swarm_proto::network::{mesh_addr, parse_endpoint, tunnel_port};

use super::designated;
use super::path::Path;
use crate::NetworkView;
use crate::tunnel::{Contact, Key};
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
    /// Whether the managers have lost contact with the node.
    pub is_lost: bool,
}

/// The other nodes on a network, by the address at which they are pinged. The flag is true if the
/// node has created the network in its kernel, and so is expected to reply.
type NetworkPeers = BTreeMap<Ipv4Addr, (Peer, bool)>;

/// The deduplicated peers of several networks.
#[derive(Debug, Default)]
pub struct Peers {
    networks: BTreeMap<NetworkId, NetworkPeers>,
    /// The designated relays, whose flag is true, and all other nodes if this node is one. `None`
    /// without a relay table.
    relays: Option<NetworkPeers>,
    /// Whether this node is a designated relay, or tests its paths to those.
    pub has_relay_tunnel: bool,
    /// All peer nodes and their probe state, by the address at which they are pinged.
    pub all: BTreeMap<Ipv4Addr, (Peer, Path)>,
}

fn named(view: &NetworkView, port: u16) -> NetworkPeers {
    let mut nodes = HashMap::new();
    for row in view.endpoints.values() {
        let is_built = row.ready || row.expendable || row.is_node();
        nodes.entry(&row.node_id).or_insert((row, false)).1 |= is_built;
    }
    let endpoint = |text: &String| parse_endpoint(text, port);
    let peers = nodes.into_values().filter_map(|(row, built)| {
        let info = row.peer.as_ref()?;
        let peer = Peer {
            id: row.node_id.clone(),
            hostname: info.hostname.clone(),
            vtep: row.vtep.parse().ok()?,
            key: info.tunnel_key[..].try_into().ok(),
            endpoints: info.tunnel_endpoints.iter().filter_map(endpoint).collect(),
            is_lost: info.is_lost,
        };
        Some((mesh_addr(&row.node_id), (peer, built)))
    });
    peers.collect()
}

/// Replaces the peers of one table, and updates them in `all`.
fn replace(all: &mut BTreeMap<Ipv4Addr, (Peer, Path)>, old: &mut NetworkPeers, new: NetworkPeers) {
    for (addr, (peer, _)) in &new {
        // Update the peer only if this table's entry has changed: another may have newer data.
        if old.get(addr).is_none_or(|(before, _)| before != peer) {
            let path = all.get(addr).map(|(_, path)| *path).unwrap_or_default();
            all.insert(*addr, (peer.clone(), path));
        }
    }
    *old = new;
}

impl Peers {
    /// Updates the peer nodes from a network's endpoints. Returns the entry for this node, if any.
    pub fn set(&mut self, view: &NetworkView, underlay: Underlay) -> Option<Peer> {
        let mut new = named(view, tunnel_port(underlay.port));
        let own = new.remove(&underlay.mesh).map(|(own, _)| own);
        for (_, built) in new.values_mut() {
            // Expect no probe replies while this node itself is missing from the endpoint table.
            *built &= own.is_some();
        }
        let old = self.networks.entry((&view.network.id).into()).or_default();
        replace(&mut self.all, old, new);
        self.tidy();
        own
    }

    /// Like [`Self::set`], for the relay table.
    pub fn set_relays(&mut self, table: &NetworkView, underlay: Underlay) -> Option<Peer> {
        let mut new = named(table, tunnel_port(underlay.port));
        let own = new.remove(&underlay.mesh).map(|(own, _)| own);
        let chosen = designated::choose(table);
        let is_designated = chosen.contains(&underlay.mesh);
        self.has_relay_tunnel = is_designated || table.network.has_standby_path();
        new.retain(|addr, (_, is_relay)| {
            *is_relay = chosen.contains(addr);
            *is_relay || is_designated
        });
        replace(&mut self.all, self.relays.get_or_insert_default(), new);
        self.tidy();
        own
    }

    /// Forgets the relay table.
    pub fn remove_relays(&mut self) {
        (self.relays, self.has_relay_tunnel) = (None, false);
        self.tidy();
    }

    /// Returns the hostname of the peer at `addr`.
    pub fn hostname(&self, addr: Ipv4Addr) -> &str {
        let found = self.all.get(&addr);
        found.map_or("a former peer", |(peer, _)| peer.hostname.as_str())
    }

    /// Returns the designated relays, without this node.
    pub fn relays(&self) -> impl Iterator<Item = (Ipv4Addr, &Peer)> {
        let all = self.all.iter().map(|(addr, (peer, _))| (*addr, peer));
        all.filter(|(addr, _)| self.is_relay(*addr))
    }

    fn is_relay(&self, addr: Ipv4Addr) -> bool {
        let found = self.relays.as_ref().and_then(|relays| relays.get(&addr));
        found.is_some_and(|(_, is_relay)| *is_relay)
    }

    fn is_probed(&self, addr: Ipv4Addr) -> bool {
        self.is_relay(addr) || self.shared(addr).next().is_some()
    }

    /// Returns the peers that have a WireGuard key, designated relays first.
    pub fn contacts(&self, unreachable: &BTreeSet<Ipv4Addr>) -> Vec<Contact<'_>> {
        let contacts = self.all.iter().filter_map(|(&addr, (peer, path))| {
            let is_member = self.networks.values().any(|it| it.contains_key(&addr));
            let is_dialed = is_member || self.is_relay(addr);
            Some(Contact {
                addr,
                key: peer.key?,
                endpoints: if is_dialed {
                    peer.endpoints.as_slice()
                } else {
                    &[]
                },
                is_member,
                can_relay: self.relays.is_some(),
                is_unreachable: unreachable.contains(&addr),
                is_broken: path.is_broken() && self.is_probed(addr),
            })
        });
        let mut contacts: Vec<_> = contacts.collect();
        contacts.sort_by_key(|contact| !self.is_relay(contact.addr));
        contacts
    }

    /// Forgets a network that this node has left.
    pub fn remove(&mut self, network: &NetworkId) {
        self.networks.remove(network);
        self.tidy();
    }

    fn tidy(&mut self) {
        self.all.retain(|addr, _| {
            self.networks
                .values()
                .chain(&self.relays)
                .any(|named| named.contains_key(addr))
        });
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
        all.filter(|(addr, ..)| self.is_probed(*addr))
    }

    /// Like [`Self::probed`], without the nodes that are only relays: no task depends on them.
    pub fn needed(&self) -> impl Iterator<Item = (Ipv4Addr, &Peer, &Path)> {
        self.probed()
            .filter(|(addr, ..)| self.shared(*addr).next().is_some())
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
