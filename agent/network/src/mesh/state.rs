//! The network namespaces from which other nodes are pinged ("meshes"): one for plain VXLAN and one
//! for WireGuard.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Instant;

use swarm_proto::NetworkId;
use swarm_proto::defaults::VNI_MAX;
use swarm_proto::network::tunnel_port;
use swarm_proto::v1::{Hop, HopKind};

use super::admission::Admission;
use super::monitor::{Monitor, Monitors};
use super::peers::Peers;
use super::relay_table::RelayTable;
use super::report;
use super::round::Round;
use crate::NetworkView;
use crate::config::DataplaneConfig;
use crate::host::Host;
use crate::host::family::Family;
use crate::host::netns::{self, Netns};
use crate::host::route::{Route, Vxlan};
use crate::naming::mac_of;
use crate::tunnel::{DETOUR_LINK, Tunnel};
use crate::underlay::Underlay;

/// The name of the VXLAN interface that carries the unencrypted pings to other nodes.
const PROBES: &str = "swarm-probes";
/// Maximum probes per round. If many paths fail at once, some wait for the next round.
const ROUND_MAX: usize = 2048;

/// A network namespace for pinging other nodes, and the nodes to ping.
#[derive(Debug)]
struct Mesh {
    file: PathBuf,
    netns: Option<Netns>,
    peers: Peers,
    monitor: Arc<Monitor>,
    /// The error of the last attempt to set up the namespace.
    last_error: Option<String>,
}

impl Mesh {
    fn open(file: PathBuf, monitor: Arc<Monitor>) -> io::Result<Self> {
        Ok(Self {
            netns: Netns::open(&file)?,
            file,
            peers: Peers::default(),
            monitor,
            last_error: None,
        })
    }

    /// Creates the namespace if needed, and runs `fill` to configure it.
    fn build(&mut self, fill: impl FnOnce(&Netns, &Peers) -> io::Result<()>) -> io::Result<()> {
        let netns = match self.netns.take() {
            Some(netns) => netns,
            None => Netns::create(&self.file, |_| {
                netns::forbid_ipv6();
                // A new namespace inherits `ip_forward`. Disable it, so peers cannot route here.
                netns::sysctl("ipv4/ip_forward", "0")
            })?,
        };
        let built = netns
            .restore_mount()
            .and_then(|_| fill(&netns, &self.peers))
            .and_then(|()| self.monitor.open(&netns));
        self.netns = Some(netns);
        self.last_error = built.as_ref().err().map(ToString::to_string);
        self.update_monitor();
        built
    }

    /// Passes the current peers to the monitor.
    fn update_monitor(&self) {
        let can_probe = self.netns.is_some() && self.last_error.is_none();
        self.monitor.set_peers(&self.peers, can_probe);
    }

    fn remove(&mut self) -> io::Result<()> {
        self.last_error = None;
        self.monitor.close();
        let Some(netns) = self.netns.take() else {
            return Ok(());
        };
        self.update_monitor();
        // The helper of the detour device runs in the namespace, and would keep it alive.
        let removed = netns.route.remove_link(DETOUR_LINK);
        netns.destroy().and(removed)
    }
}

/// The state of the pings to other nodes, over plain VXLAN and over WireGuard.
#[derive(Debug)]
pub struct MeshState {
    /// Separate netlink sockets in the host's namespace, so that no shared lock is needed.
    host: Host,
    plain: Mesh,
    encrypted: Mesh,
    pub tunnel: Tunnel,
    pub relay_table: RelayTable,
    admission: Admission,
    /// The error of the last sync of the detours, which is logged once.
    detour_error: Option<String>,
    /// The `key_generation` of each encrypted network. An increase triggers a key rotation.
    generations: BTreeMap<NetworkId, u64>,
    /// Networks from before a `swarmd` restart whose endpoints the managers have not resent yet. No
    /// peer node is removed until this set is empty.
    pub adopted: BTreeSet<NetworkId>,
    /// Whether `adopted` is complete, because `reconcile` has run.
    pub reconciled: bool,
}

impl MeshState {
    /// Opens the probe and WireGuard namespaces in `dir`, which must be accessible only to root.
    pub fn open(
        dir: &Path,
        host: Host,
        config: &DataplaneConfig,
        monitors: &Monitors,
    ) -> io::Result<Self> {
        Ok(Self {
            host,
            plain: Mesh::open(dir.join("plain"), monitors.plain.clone())?,
            encrypted: Mesh::open(dir.join("encrypted"), monitors.encrypted.clone())?,
            tunnel: Tunnel::open(dir, config.key_file.clone(), config.helper_exe.clone()),
            relay_table: RelayTable::open(dir.join("has-relays")),
            admission: Admission::default(),
            detour_error: None,
            generations: BTreeMap::new(),
            adopted: BTreeSet::new(),
            reconciled: false,
        })
    }

    /// Returns the VXLAN port that a previous process used for unencrypted networks.
    pub fn vxlan_port(&self) -> Option<u16> {
        Some(
            self.plain
                .netns
                .as_ref()?
                .route
                .link(PROBES)
                .ok()??
                .vxlan?
                .port,
        )
    }

    /// Lets the members of an unencrypted network send VXLAN to this node. Call it before the
    /// network's devices are created.
    pub fn admit(&mut self, view: &NetworkView, underlay: Underlay) -> io::Result<()> {
        if view.is_encrypted() {
            return Ok(());
        }
        self.admission.set(view, underlay);
        let mut awaited = self.adopted.iter();
        let complete = self.reconciled && awaited.all(|id| id.as_str() == view.network.id);
        self.admission.sync(&self.host.nft, complete)
    }

    /// See [`super::Meshes::repair_admission`].
    pub fn repair_admission(&mut self) -> io::Result<bool> {
        let was_changed = self.admission.detect_change(&self.host.nft)?;
        if was_changed {
            let complete = self.reconciled && self.adopted.is_empty();
            self.admission.sync(&self.host.nft, complete)?;
        }
        Ok(was_changed)
    }

    /// Registers the peers of a network on this node. For an encrypted network, also updates the
    /// tunnel's keys. Returns an rtnetlink socket in the namespace that sends its VXLAN packets.
    pub fn join(&mut self, view: &NetworkView, underlay: Underlay) -> io::Result<&Route> {
        let was_adopted = self.adopted.remove(view.network.id.as_str());
        if !view.is_encrypted() {
            let before = self.plain.peers.vteps();
            self.plain.peers.set(view, underlay);
            // Answer the probes of a new peer at once, or it would skip this node's tasks. Ignore
            // the error here: it is stored, and `Self::hops` reports it.
            if self.plain.peers.vteps() != before {
                let _ = self.sync_plain(underlay);
            }
            self.plain.update_monitor();
            if was_adopted {
                self.plain.monitor.assume_contact();
            }
            return Ok(&self.host.route);
        }
        let generation = view.network.key_generation;
        let before = self
            .generations
            .insert((&view.network.id).into(), generation);
        if before.is_some_and(|before| generation > before) {
            self.tunnel.keys.rotate();
        }
        if let Some(key) = self
            .encrypted
            .peers
            .set(view, underlay)
            .and_then(|own| own.key)
        {
            self.tunnel.keys.confirm(&key);
        }
        self.sync_tunnel(underlay)?;
        if was_adopted {
            self.encrypted.monitor.assume_contact();
            for addr in self.tunnel.detours.routes() {
                self.encrypted.monitor.record_detour(addr);
            }
        }
        Ok(&self
            .encrypted
            .netns
            .as_ref()
            .ok_or(io::ErrorKind::NotFound)?
            .route)
    }

    /// Registers the peers of the relay table.
    pub fn set_relays(&mut self, table: &Arc<NetworkView>, underlay: Underlay) {
        if self.relay_table.set(table)
            && let Some(own) = self.encrypted.peers.set_relays(table, underlay)
            && let Some(key) = own.key
        {
            self.tunnel.keys.confirm(&key);
        }
    }

    /// Unregisters the relay table.
    pub fn remove_relays(&mut self) -> io::Result<()> {
        self.relay_table.clear();
        self.encrypted.peers.remove_relays();
        self.encrypted.update_monitor();
        self.tidy()
    }

    /// Unregisters a network that was removed from this node.
    pub fn leave(&mut self, network: &NetworkId) -> io::Result<()> {
        self.adopted.remove(network);
        self.generations.remove(network);
        self.admission.remove(network);
        for mesh in [&mut self.plain, &mut self.encrypted] {
            mesh.peers.remove(network);
            mesh.update_monitor();
        }
        self.tidy()
    }

    fn standby_mesh(&mut self, view: &NetworkView) -> &mut Mesh {
        if view.is_encrypted() {
            &mut self.plain
        } else {
            &mut self.encrypted
        }
    }

    /// Unregisters a network from the mesh that it does not send through.
    pub fn leave_standby(&mut self, view: &NetworkView) -> io::Result<()> {
        let (network, mesh) = (NetworkId::from(&view.network.id), self.standby_mesh(view));
        if !mesh.peers.networks().any(|id| *id == network) {
            return Ok(());
        }
        mesh.peers.remove(&network);
        mesh.update_monitor();
        if view.is_encrypted() {
            self.admission.remove(&network);
        }
        self.tidy()
    }

    /// See [`super::Meshes::unreached_on_standby`].
    pub fn unreached_on_standby(&mut self, view: &NetworkView) -> Vec<(String, bool)> {
        let peers = &self.standby_mesh(view).peers;
        let unreached = peers.probed().filter(|(addr, _, path)| {
            (path.mtu.is_none() || path.is_unreachable)
                && peers.shared(*addr).any(|id| id.as_str() == view.network.id)
        });
        unreached
            .map(|(_, peer, path)| (peer.id.clone(), path.is_broken()))
            .collect()
    }

    /// See [`super::Meshes::tunnel_error`].
    pub fn tunnel_error(&self) -> Option<String> {
        self.encrypted.last_error.clone()
    }

    /// See [`super::Meshes::unreached_relays`].
    pub fn unreached_relays(&self) -> Vec<(String, bool)> {
        let relays = || self.encrypted.peers.relays();
        if relays().any(|(addr, _)| self.tunnel.has_handshake(addr)) {
            return Vec::new();
        }
        relays()
            .map(|(addr, peer)| (peer.id.clone(), self.tunnel.dialer.has_failed(addr)))
            .collect()
    }

    /// Removes the probe and WireGuard namespaces if no network needs them.
    pub fn tidy(&mut self) -> io::Result<()> {
        if !self.reconciled || !self.adopted.is_empty() {
            return Ok(());
        }
        if self.plain.peers.all.is_empty() {
            self.plain.remove()?;
        }
        if !self.has_tunnel() && !self.relay_table.is_awaited() {
            self.tunnel.reset();
            self.encrypted.remove()?;
        }
        self.admission.sync(&self.host.nft, true)
    }

    /// Returns the encrypted networks that exist on this node.
    pub fn encrypted_networks(&self) -> impl Iterator<Item = &NetworkId> {
        self.encrypted.peers.networks()
    }

    fn has_tunnel(&self) -> bool {
        self.encrypted.peers.has_relay_tunnel || self.encrypted_networks().next().is_some()
    }

    /// Syncs the WireGuard device with the known peers, and reads back the handshake state.
    pub fn sync_tunnel(&mut self, underlay: Underlay) -> io::Result<()> {
        if !self.has_tunnel() {
            return Ok(());
        }
        self.tunnel.keys.retry_save();
        let complete = self.adopted.is_empty() && !self.relay_table.is_awaited();
        let monitor = Arc::clone(&self.encrypted.monitor);
        let (mut steered, mut rerouted) = (Ok(Vec::new()), Vec::new());
        self.encrypted.build(|netns, peers| {
            let (tunnel, contacts) = (&mut self.tunnel, peers.contacts(&monitor.unreachable()));
            tunnel.sync(&self.host, netns, underlay, &contacts, complete)?;
            let relays = contacts.iter().map(|it| tunnel.detours.relay_of(it.addr));
            let before: Vec<_> = relays.collect();
            steered = tunnel.steer(netns, underlay, &contacts, &monitor.inbox.take(), complete);
            for (contact, before) in contacts.iter().zip(before) {
                let relay = tunnel.detours.relay_of(contact.addr);
                if relay != before {
                    let (node, via) = (
                        peers.hostname(contact.addr),
                        relay.map(|it| peers.hostname(it)),
                    );
                    tracing::info!(?node, ?via, "the relay to a node has changed");
                    rerouted.extend(relay.map(|_| contact.addr));
                }
            }
            Ok(())
        })?;
        for addr in rerouted {
            monitor.record_detour(addr);
        }
        // The direct tunnels work without detours, so this error fails nothing.
        let sent = steered.and_then(|outbox| monitor.send(outbox));
        let error = sent.err().map(|error| error.to_string());
        if let Some(error) = error.as_ref().filter(|_| error != self.detour_error) {
            tracing::warn!(%error, "cannot set up relayed WireGuard tunnels; retrying");
        }
        self.detour_error = error;
        Ok(())
    }

    /// Syncs the VXLAN probe device with the known peers.
    fn sync_plain(&mut self, underlay: Underlay) -> io::Result<()> {
        if self.plain.peers.all.is_empty() {
            return Ok(());
        }
        self.plain.build(|netns, peers| {
            let route = &netns.route;
            // Use the highest VNI: it is free because networks get their VNIs in ascending order.
            let vxlan = Vxlan {
                vni: VNI_MAX,
                local: underlay.addr,
                port: underlay.port,
            };
            let own = mac_of(underlay.mesh.into());
            let found = route
                .link(PROBES)?
                .map(|link| (link.vxlan, link.mtu, link.mac, link.up));
            let is_right = found == Some((Some(vxlan), underlay.max_payload(), Some(own), true));
            if !is_right {
                route.remove_link(PROBES)?;
                self.host
                    .route
                    .add_vxlan(PROBES, vxlan, underlay.max_payload(), netns.fd())?;
            }
            let link = route.existing_link(PROBES)?.index;
            if !is_right {
                route.set_mac(link, own)?;
                route.add_address(link, IpAddr::V4(underlay.mesh).into())?;
                route.set_up(link)?;
            }
            route.set_route(link, Family::V4.all(), None)?;
            let mut others: BTreeMap<_, _> = route
                .forwarding()?
                .into_iter()
                .map(|(_, mac, vtep)| (mac, vtep))
                .collect();
            for (addr, (peer, _)) in &peers.all {
                let mac = mac_of((*addr).into());
                if others.remove(&mac) != Some(peer.vtep)
                    && Family::of(peer.vtep) == Family::of(underlay.addr)
                {
                    route.set_neighbour(link, (*addr).into(), mac)?;
                    route.set_forwarding(link, mac, peer.vtep)?;
                }
            }
            for mac @ [_, _, addr @ ..] in others.into_keys().filter(|_| self.adopted.is_empty()) {
                route.remove_neighbour(link, addr.into())?;
                route.remove_forwarding(link, mac)?;
            }
            Ok(())
        })
    }

    /// Returns the in-tunnel addresses of the nodes with no WireGuard handshake yet.
    pub fn without_handshake(&self) -> BTreeSet<String> {
        let all = self.encrypted.peers.all.keys();
        all.filter(|addr| !self.tunnel.has_handshake(**addr))
            .map(ToString::to_string)
            .collect()
    }

    /// Whether a first handshake with a needed node, or one through a relay, is in progress.
    pub fn awaits_handshake(&self) -> bool {
        let (tunnel, now) = (&self.tunnel, Instant::now());
        let mut needed = self.encrypted.peers.needed();
        needed.any(|(addr, peer, _)| {
            !peer.is_lost && tunnel.dialer.awaits(addr, now) && !tunnel.has_handshake(addr)
        }) || tunnel.detours.awaits(now)
    }

    /// Whether a previous process has left tunnels through relays.
    pub fn has_detour_device(&self) -> bool {
        let netns = self.encrypted.netns.as_ref();
        netns.is_some_and(|netns| matches!(netns.route.link(DETOUR_LINK), Ok(Some(_))))
    }

    /// Whether this node uses a relay, or lacks a direct path to a peer that the managers reach.
    /// `None` until the networks from before a restart are known again.
    pub fn needs_relay(&self) -> Option<bool> {
        if !self.reconciled || !self.adopted.is_empty() || self.relay_table.is_awaited() {
            return None;
        }
        let mut needed = self.encrypted.peers.needed();
        let lacks_path = needed.any(|(addr, peer, path)| {
            !peer.is_lost && (path.is_broken() || self.tunnel.dialer.has_failed(addr))
        });
        Some(lacks_path || !self.tunnel.detours.routes().is_empty())
    }

    /// Prepares the next pings over VXLAN and over WireGuard. If `probe_now` is true, includes the
    /// nodes whose next ping is not due yet.
    pub fn begin_round(&mut self, underlay: Underlay, probe_now: bool) -> io::Result<Vec<Round>> {
        self.tidy()?;
        // Ignore the error here: it is stored, and `Self::hops` reports it.
        let _ = self.sync_plain(underlay);
        let mut rounds = Vec::new();
        for (encrypted, mesh) in [(false, &mut self.plain), (true, &mut self.encrypted)] {
            let (Some(sockets), None) = (mesh.monitor.sockets(), &mesh.last_error) else {
                continue;
            };
            let inside = underlay.in_tunnel();
            // Tunnel probes are not VXLAN-encapsulated, so pad them by the VXLAN overhead.
            let (full, more) = if encrypted {
                (inside.max_payload(), inside.mtu - inside.max_payload())
            } else {
                (underlay.max_payload(), 0)
            };
            if probe_now {
                mesh.peers
                    .all
                    .values_mut()
                    .for_each(|(_, path)| path.probe_now());
            }
            let mut count = 0;
            let sizes = mesh
                .peers
                .probed()
                .map(|(addr, _, path)| (addr, path.probes(full)))
                .filter(|(_, sizes)| {
                    count += sizes.len();
                    count <= ROUND_MAX || sizes.len() <= 2
                });
            rounds.push(Round {
                encrypted,
                sockets,
                full,
                more,
                sizes: sizes.collect(),
                timeout: mesh.monitor.probe_timeout(),
                sent: Instant::now(),
                answers: Vec::new(),
            });
        }
        Ok(rounds)
    }

    /// Records the replies of a round.
    pub fn end_round(&mut self, round: Round) {
        let mesh = if round.encrypted {
            &mut self.encrypted
        } else {
            &mut self.plain
        };
        let mut answers = round.answers.into_iter();
        for (addr, sizes) in round.sizes {
            let was_probed = !sizes.is_empty();
            let probes: Vec<_> = sizes.into_iter().zip(&mut answers).collect();
            let replies: Vec<_> = probes
                .iter()
                .map(|(size, took)| (*size, took.is_some()))
                .collect();
            let answered = probes
                .into_iter()
                .filter_map(|(size, took)| Some((size, took?)))
                .max();
            if let Some((_, path)) = mesh.peers.all.get_mut(&addr) {
                path.note_replies(round.full, &replies);
                let round_trip = answered.map(|(_, took)| took);
                path.round_trip = round_trip.unwrap_or(path.round_trip);
                if was_probed {
                    path.is_unreachable = mesh.monitor.record_probe(addr, round.sent, round_trip);
                }
            }
        }
    }

    /// Whether a path's reachability or MTU is still unknown, so that more probes are needed.
    pub fn is_undecided(&self) -> bool {
        self.plain
            .peers
            .probed()
            .chain(self.encrypted.peers.needed())
            .any(|(.., path)| path.is_undecided())
    }

    /// See [`Peers::mtus`].
    pub fn mtus(&self, underlay: Underlay) -> impl Iterator<Item = (NetworkId, u32)> {
        self.plain.peers.mtus(underlay.max_payload()).chain(
            self.encrypted
                .peers
                .mtus(underlay.in_tunnel().max_payload()),
        )
    }

    /// Reports the state of the path to each other node.
    pub fn hops(&self, underlay: Underlay) -> Vec<Hop> {
        let mut all = Vec::new();
        for (tunnel, mesh) in [(None, &self.plain), (Some(&self.tunnel), &self.encrypted)] {
            if let Some(last_error) = &mesh.last_error {
                let (kind, what, port) = match tunnel {
                    Some(_) => (HopKind::Encryption, "WireGuard", tunnel_port(underlay.port)),
                    None => (HopKind::Path, "the VXLAN probe device", underlay.port),
                };
                let hop = kind.broken(
                    format!("cannot set up {what}: {last_error}"),
                    format!("check whether another program uses UDP port {port}: `ss -ulpn`"),
                );
                all.push(Hop {
                    network_ids: mesh.peers.networks().map(ToString::to_string).collect(),
                    ..hop
                });
                continue;
            }
            for (addr, peer, path) in mesh.peers.needed() {
                let hops = match tunnel {
                    Some(tunnel) => report::encrypted(
                        peer,
                        path,
                        underlay,
                        tunnel.dialer.last_endpoint(addr),
                        tunnel
                            .detours
                            .relay_of(addr)
                            .map(|relay| mesh.peers.hostname(relay)),
                        tunnel.direct.in_kernel,
                    ),
                    None => report::plain(peer, path, underlay, || {
                        self.host.route.lookup_route(peer.vtep)
                    }),
                };
                let shared: Vec<String> =
                    mesh.peers.shared(addr).map(ToString::to_string).collect();
                all.extend(hops.into_iter().map(|hop| Hop {
                    peer_id: peer.id.clone(),
                    network_ids: shared.clone(),
                    ..hop
                }));
            }
        }
        all
    }
}
