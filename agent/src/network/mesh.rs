//! The ways to the other nodes: one mesh for all plain networks, one for all encrypted ones.
//!
//! Each is a namespace in which every node has its [mesh address](swarm_proto::network::mesh_addr) and answers pings. The
//! encrypted mesh carries its networks ([`super::tunnel`]). The plain one is a VXLAN device for probes only, which take the
//! same way as containers' packets and disturb no container. Both are there only while a network needs them.

mod path;
mod peers;
mod words;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::os::fd::{AsFd as _, OwnedFd};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, SystemTime};

use swarm_proto::NetworkId;
use swarm_proto::defaults::VNI_MAX;
use swarm_proto::network::tunnel_port;
use swarm_proto::v1::{Hop, HopKind, NetworkSpec};

use self::peers::Peers;
use super::NetworkView;
use super::host::Host;
use super::host::family::Family;
use super::host::netns::{self, Netns};
use super::host::ping::ping;
use super::host::route::{Route, Vxlan};
use super::overlay::{Underlay, mac_of};
use super::tunnel::{Tunnel, Wanted};
use crate::timing::PROBE_MAX;

/// The link of the plain mesh.
const PROBES: &str = "swarm-probes";
/// Packets in one round. When many paths fail at once, some wait for the next.
const ROUND_MAX: usize = 2048;

/// One of the two.
#[derive(Debug)]
struct Mesh {
    file: PathBuf,
    netns: Option<Netns>,
    peers: Peers,
    /// Why it could not be built, the last time.
    trouble: Option<String>,
}

impl Mesh {
    fn open(file: PathBuf) -> io::Result<Self> {
        Ok(Self {
            netns: Netns::open(&file)?,
            file,
            peers: Peers::default(),
            trouble: None,
        })
    }

    /// Makes the namespace if it is not there, and has `fill` make the rest.
    fn build(&mut self, fill: impl FnOnce(&Netns, &Peers) -> io::Result<()>) -> io::Result<()> {
        let netns = match self.netns.take() {
            Some(netns) => netns,
            None => Netns::create(&self.file, |_| {
                netns::forbid_ipv6();
                // Inherited from the host. No peer is to reach another through this node.
                netns::sysctl("ipv4/ip_forward", "0")
            })?,
        };
        let built = netns.keep().and_then(|_| fill(&netns, &self.peers));
        self.netns = Some(netns);
        self.trouble = built.as_ref().err().map(ToString::to_string);
        built
    }

    fn remove(&mut self) -> io::Result<()> {
        self.trouble = None;
        self.netns.take().map_or(Ok(()), Netns::destroy)
    }
}

/// Both meshes.
#[derive(Debug)]
pub(super) struct Meshes {
    /// Sockets of their own, so that nobody waits for them.
    host: Host,
    plain: Mesh,
    encrypted: Mesh,
    pub tunnel: Tunnel,
    /// The highest `key_generation` of the networks.
    generation: u64,
    /// Networks that an earlier process has built, and whose tables are yet to come. Nothing is removed meanwhile.
    pub adopted: BTreeSet<NetworkId>,
    /// All such networks are known.
    pub reconciled: bool,
}

/// The probes of one mesh in one round.
pub(super) struct Round {
    encrypted: bool,
    netns: OwnedFd,
    /// The largest packet of a container, and what a probe has more.
    full: u32,
    more: u32,
    /// The sizes for each node.
    sizes: Vec<(Ipv4Addr, Vec<u32>)>,
    answers: Vec<Option<Duration>>,
}

impl Round {
    /// Sends them, and waits for the answers.
    pub fn run(mut self) -> io::Result<Self> {
        let probes = self.sizes.iter().flat_map(|(addr, sizes)| {
            sizes
                .iter()
                .map(|size| (IpAddr::V4(*addr), size + self.more))
        });
        let probes: Vec<_> = probes.collect();
        if !probes.is_empty() {
            self.answers = netns::run_in(Some(self.netns.as_fd()), || ping(&probes, PROBE_MAX))?;
        }
        Ok(self)
    }
}

impl Meshes {
    /// Adopts what is in `dir`, which only root may enter.
    pub fn open(dir: &Path, host: Host, exe: PathBuf) -> io::Result<Self> {
        Ok(Self {
            host,
            plain: Mesh::open(dir.join("plain"))?,
            encrypted: Mesh::open(dir.join("encrypted"))?,
            tunnel: Tunnel::open(dir, exe)?,
            generation: 0,
            adopted: BTreeSet::new(),
            reconciled: false,
        })
    }

    /// The port that an earlier process has used for plain networks.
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

    /// Takes in the table of a network that is built here. For an encrypted one the tunnel is made, and follows the table's keys.
    /// Returns the namespace that its VXLAN packets must leave from.
    pub fn join(&mut self, view: &NetworkView, underlay: Underlay) -> io::Result<&Route> {
        self.adopted.remove(view.network.id.as_str());
        if !view.network.is(NetworkSpec::is_encrypted) {
            self.plain.peers.set(view, underlay);
            return Ok(&self.host.route);
        }
        self.generation = self.generation.max(view.network.key_generation);
        if let Some(key) = self
            .encrypted
            .peers
            .set(view, underlay)
            .and_then(|own| own.key)
        {
            self.tunnel.keys.confirm(&key)?;
        }
        self.sync_tunnel(underlay)?;
        Ok(&self
            .encrypted
            .netns
            .as_ref()
            .ok_or(io::ErrorKind::NotFound)?
            .route)
    }

    /// A network is no longer built here.
    pub fn leave(&mut self, network: &NetworkId) -> io::Result<()> {
        self.adopted.remove(network);
        self.plain.peers.remove(network);
        self.encrypted.peers.remove(network);
        self.tidy()
    }

    /// Removes a mesh that no network needs.
    pub fn tidy(&mut self) -> io::Result<()> {
        if !self.reconciled || !self.adopted.is_empty() {
            return Ok(());
        }
        if self.plain.peers.all.is_empty() {
            self.plain.remove()?;
        }
        if !self.has_tunnel() {
            self.generation = 0;
            self.tunnel.dialer = Default::default();
            self.encrypted.remove()?;
        }
        Ok(())
    }

    /// Those that are built here.
    pub fn encrypted_networks(&self) -> impl Iterator<Item = &NetworkId> {
        self.encrypted.peers.networks()
    }

    fn has_tunnel(&self) -> bool {
        self.encrypted_networks().next().is_some()
    }

    /// Makes the WireGuard device what the tables say, and learns who was heard.
    pub fn sync_tunnel(&mut self, underlay: Underlay) -> io::Result<()> {
        if !self.has_tunnel() {
            return Ok(());
        }
        self.encrypted.build(|netns, peers| {
            let wanted = peers.all.iter().filter_map(|(addr, (peer, path))| {
                let silent = path.is_broken() && peers.shared(*addr).next().is_some();
                Some(Wanted {
                    addr: *addr,
                    key: peer.key?,
                    endpoints: &peer.endpoints,
                    silent,
                })
            });
            self.tunnel.sync(
                &self.host,
                netns,
                underlay,
                &wanted.collect::<Vec<_>>(),
                self.adopted.is_empty(),
            )?;
            self.tunnel.keys.rotate(self.generation, SystemTime::now())
        })
    }

    /// Makes the device for probes what the tables say.
    fn sync_plain(&mut self, underlay: Underlay) -> io::Result<()> {
        if self.plain.peers.all.is_empty() {
            return Ok(());
        }
        self.plain.build(|netns, peers| {
            let route = &netns.route;
            // Networks get their numbers from the other end.
            let vxlan = Vxlan {
                vni: VNI_MAX,
                local: underlay.addr,
                port: underlay.port,
            };
            let own = mac_of(underlay.mesh.into());
            let found = route
                .link(PROBES)?
                .map(|link| (link.vxlan, link.mtu, link.mac, link.up));
            let is_right = found == Some((Some(vxlan), underlay.room(), Some(own), true));
            if !is_right {
                route.remove_link(PROBES)?;
                self.host
                    .route
                    .add_vxlan(PROBES, vxlan, underlay.room(), netns.fd())?;
            }
            let link = route.link(PROBES)?.ok_or(io::ErrorKind::NotFound)?.index;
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

    /// Mesh addresses of the nodes with which there was no handshake yet.
    pub fn unheard(&self) -> BTreeSet<String> {
        let all = self.encrypted.peers.all.keys();
        all.filter(|addr| self.tunnel.dialer.heard_at(**addr).is_none())
            .map(ToString::to_string)
            .collect()
    }

    /// A first handshake with a node that serves is under way.
    pub fn awaits_handshake(&self) -> bool {
        self.encrypted
            .peers
            .probed()
            .any(|(addr, ..)| self.tunnel.dialer.awaits(addr, Instant::now()))
    }

    /// What to send now. `hurry`: to every node, also if it is not its turn.
    pub fn begin_round(&mut self, underlay: Underlay, hurry: bool) -> io::Result<Vec<Round>> {
        self.tidy()?;
        // It is told among the hops.
        let _ = self.sync_plain(underlay);
        let mut rounds = Vec::new();
        for (encrypted, mesh) in [(false, &mut self.plain), (true, &mut self.encrypted)] {
            let (Some(netns), None) = (&mesh.netns, &mesh.trouble) else {
                continue;
            };
            let inside = underlay.in_tunnel();
            // In the tunnel a probe has no VXLAN around it.
            let (full, more) = if encrypted {
                (inside.room(), inside.mtu - inside.room())
            } else {
                (underlay.room(), 0)
            };
            if hurry {
                mesh.peers
                    .all
                    .values_mut()
                    .for_each(|(_, path)| path.hurry());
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
            let netns = netns.fd().try_clone_to_owned()?;
            rounds.push(Round {
                encrypted,
                netns,
                full,
                more,
                sizes: sizes.collect(),
                answers: Vec::new(),
            });
        }
        Ok(rounds)
    }

    /// Takes in the answers.
    pub fn end_round(&mut self, round: Round) {
        let mesh = if round.encrypted {
            &mut self.encrypted
        } else {
            &mut self.plain
        };
        let mut answers = round.answers.into_iter();
        for (addr, sizes) in round.sizes {
            let answered = sizes
                .into_iter()
                .zip(&mut answers)
                .filter_map(|(size, took)| Some((size, took?)))
                .max();
            if let Some((_, path)) = mesh.peers.all.get_mut(&addr) {
                path.note(round.full, answered.map(|(size, _)| size));
                path.round_trip = answered.map_or(path.round_trip, |(_, took)| took);
            }
        }
    }

    /// More rounds are needed to say how some path is.
    pub fn is_in_doubt(&self) -> bool {
        self.plain
            .peers
            .probed()
            .chain(self.encrypted.peers.probed())
            .any(|(.., path)| path.is_in_doubt())
    }

    /// See [`Peers::mtus`].
    pub fn mtus(&self, underlay: Underlay) -> impl Iterator<Item = (NetworkId, u32)> {
        self.plain
            .peers
            .mtus(underlay.room())
            .chain(self.encrypted.peers.mtus(underlay.in_tunnel().room()))
    }

    /// How each other node is reached.
    pub fn hops(&self, underlay: Underlay) -> Vec<Hop> {
        let mut all = Vec::new();
        for (tunnel, mesh) in [(None, &self.plain), (Some(&self.tunnel), &self.encrypted)] {
            if let Some(trouble) = &mesh.trouble {
                let (kind, what, port) = match tunnel {
                    Some(_) => (HopKind::Encryption, "WireGuard", tunnel_port(underlay.port)),
                    None => (HopKind::Path, "the device for probes", underlay.port),
                };
                let hop = kind.broken(
                    format!("{what} cannot be set up: {trouble}"),
                    format!("does another program have UDP port {port}? `ss -ulpn`"),
                );
                all.push(Hop {
                    network_ids: mesh.peers.networks().map(ToString::to_string).collect(),
                    ..hop
                });
                continue;
            }
            for (addr, peer, path) in mesh.peers.probed() {
                let hops = match tunnel {
                    Some(tunnel) => words::encrypted(
                        peer,
                        path,
                        underlay,
                        tunnel.dialer.heard_at(addr),
                        tunnel.in_kernel,
                    ),
                    None => {
                        words::plain(peer, path, underlay, || self.host.route.way_to(peer.vtep))
                    }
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
