//! WireGuard tunnels to the nodes that share an encrypted network with this node, and to relays.
//!
//! WireGuard devices are the only interfaces of a dedicated namespace, and the VXLAN devices of
//! encrypted networks have their UDP sockets there. So unencrypted packets can neither leave nor
//! enter, without relying on any firewall rule or route.
//!
//! The direct device has its UDP socket on the host. A second device exists while a peer needs a
//! [`detour`]. Its socket is inside the namespace, so its datagrams go through the direct tunnel to
//! a [`relay`], whose kernel forwards them. A route per peer selects the device.

mod detour;
mod device;
mod dialer;
#[cfg(feature = "testing")]
pub(super) mod fuzzing;
mod interface;
mod kernel;
mod keys;
mod relay;
mod rules;
mod signal;
pub(super) mod userspace;

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::Instant;

use swarm_proto::network::tunnel_port;

use self::detour::{Detours, Member, Situation};
use self::device::DETOUR_PORT;
pub(super) use self::device::{DETOUR_LINK, Key, LINK};
use self::dialer::{Dialer, Wanted};
use self::interface::{Interface, Place};
use self::keys::Keys;
use self::relay::Relay;
pub(super) use self::signal::{Signal, Signals};
use crate::host::Host;
use crate::host::netns::Netns;
use crate::underlay::Underlay;

/// A node to which this node needs a tunnel.
#[derive(Debug)]
pub(super) struct Contact<'a> {
    pub addr: Ipv4Addr,
    pub key: Key,
    /// The endpoints to dial; empty if only the other node dials.
    pub endpoints: &'a [SocketAddr],
    /// Whether the node shares an encrypted network with this one.
    pub is_member: bool,
    /// Whether the node may relay or be relayed to. False without a relay table.
    pub can_relay: bool,
    /// Whether the node is unreachable now, and whether it has been for several seconds.
    pub is_unreachable: bool,
    pub is_broken: bool,
}

/// This node's end of all tunnels.
#[derive(Debug)]
pub(super) struct Tunnel {
    pub keys: Keys,
    pub dialer: Dialer,
    pub detours: Detours,
    relay: Relay,
    /// The peers whose VXLAN packets are dropped; `None` until this process has written the rule.
    outsiders: Option<BTreeSet<IpAddr>>,
    pub direct: Interface,
    detour: Interface,
}

impl Tunnel {
    /// Loads the keys. `dir`, which only root may access, is for the sockets of the helper `exe`.
    pub fn open(dir: &Path, key_file: PathBuf, exe: PathBuf) -> Self {
        Self {
            keys: Keys::open(key_file, crate::migrations::former_key_file(dir)),
            dialer: Dialer::default(),
            detours: Detours::default(),
            relay: Relay::default(),
            outsiders: None,
            direct: Interface::new(LINK, exe.clone(), dir.join("tunnel.sock")),
            detour: Interface::new(DETOUR_LINK, exe, dir.join("detour.sock")),
        }
    }

    /// Forgets the state of a namespace that is being removed.
    pub fn reset(&mut self) {
        (self.dialer, self.detours, self.relay, self.outsiders) = Default::default();
    }

    /// Whether a handshake with a peer has completed, directly or through a relay.
    pub fn has_handshake(&self, addr: Ipv4Addr) -> bool {
        self.dialer.last_endpoint(addr).is_some() || self.detours.relay_of(addr).is_some()
    }

    /// Creates the direct device if needed and configures its peers. If `complete` is true, also
    /// removes all other peers.
    pub fn sync(
        &mut self,
        host: &Host,
        netns: &Netns,
        underlay: Underlay,
        contacts: &[Contact<'_>],
        complete: bool,
    ) -> io::Result<()> {
        let outsiders = contacts.iter().filter(|contact| !contact.is_member);
        let outsiders: BTreeSet<IpAddr> = outsiders.map(|it| IpAddr::V4(it.addr)).collect();
        if complete && self.outsiders.as_ref() != Some(&outsiders) {
            rules::exclude(netns, &outsiders, underlay.port)?;
            self.outsiders = Some(outsiders);
        }
        let endpoints = contacts.iter().map(|contact| {
            let seen = self.detours.seen(contact.addr);
            let new = seen.filter(|seen| !contact.endpoints.contains(seen));
            new.chain(contact.endpoints).copied().collect()
        });
        let endpoints: Vec<Vec<SocketAddr>> = endpoints.collect();
        let wanted: Vec<_> = contacts
            .iter()
            .zip(&endpoints)
            .filter(|(contact, _)| complete || contact.is_member)
            .map(|(contact, endpoints)| Wanted {
                addr: contact.addr,
                key: contact.key,
                endpoints,
                unresponsive: contact.is_broken || self.detours.is_cut_off(contact.addr),
            })
            .collect();
        let place = Place {
            netns,
            underlay,
            outside: host.fd(),
            outside_route: &host.route,
            port: tunnel_port(underlay.port),
        };
        let state = self.direct.ensure(place)?;
        let (now, jitter) = (Instant::now(), rand::random());
        let change = self
            .dialer
            .plan(&state.remotes, &wanted, complete, now, jitter);
        self.direct
            .configure(place, state, change, self.keys.used())
    }

    /// Handles the messages in `inbox`, syncs the detours and returns the messages to send. Until
    /// `contacts` is `complete`, only reads the existing detours.
    pub fn steer(
        &mut self,
        netns: &Netns,
        underlay: Underlay,
        contacts: &[Contact<'_>],
        inbox: &[(Ipv4Addr, Signal)],
        complete: bool,
    ) -> io::Result<Signals> {
        let place = Place {
            netns,
            underlay,
            outside: Some(netns.fd()),
            outside_route: &netns.route,
            port: DETOUR_PORT,
        };
        let mut at = self.situation(underlay.mesh, contacts);
        let mut state = None;
        if let Some(link) = netns.route.link(DETOUR_LINK)? {
            let found = self.detour.ensure(place)?;
            at.remotes.clone_from(&found.remotes);
            at.routes = routes_by(netns, link.index)?;
            state = Some(found);
        }
        if !complete {
            self.detours.observe(&at, Instant::now());
            return Ok(Signals::new());
        }
        let (change, mut outbox) = self.detours.plan(&at, inbox, Instant::now());
        if !change.add.is_empty() || change.remove.len() < at.remotes.len() {
            let state = match state {
                Some(state) => state,
                None => rules::allow_detours(netns).and_then(|()| self.detour.ensure(place))?,
            };
            self.detour
                .configure(place, state, change, self.keys.used())?;
            set_routes(netns, &self.detours.routes())?;
        } else if state.is_some() {
            netns.route.remove_link(DETOUR_LINK)?;
        }
        if contacts.iter().any(|contact| contact.can_relay) {
            outbox.extend(self.serve(netns, inbox)?);
        }
        Ok(outbox)
    }

    /// Returns the endpoint of a peer whose traffic takes the direct tunnel.
    fn direct_endpoint(&self, addr: Ipv4Addr) -> Option<SocketAddr> {
        let is_direct = self.detours.relay_of(addr).is_none();
        self.dialer.last_endpoint(addr).filter(|_| is_direct)
    }

    fn situation(&self, own: Ipv4Addr, contacts: &[Contact<'_>]) -> Situation {
        let members = contacts.iter().filter(|it| it.is_member && it.can_relay);
        let members = members.map(|contact| {
            let member = Member {
                key: contact.key,
                is_unreachable: contact.is_unreachable,
                lacks_handshake: self.dialer.has_failed(contact.addr),
            };
            (contact.addr, member)
        });
        let relays = contacts.iter().filter(|it| {
            it.can_relay && !it.is_unreachable && self.direct_endpoint(it.addr).is_some()
        });
        Situation {
            own,
            members: members.collect(),
            relays: relays.map(|contact| contact.addr).collect(),
            remotes: Vec::new(),
            routes: BTreeSet::new(),
        }
    }

    /// Acts as a relay for the senders in `inbox`. Returns the messages to send.
    fn serve(&mut self, netns: &Netns, inbox: &[(Ipv4Addr, Signal)]) -> io::Result<Signals> {
        let mut relay = self.relay.clone();
        relay.ports.retain(|_, target| self.has_handshake(*target));
        let mut outbox = Signals::new();
        for &(from, signal) in inbox {
            outbox.extend(relay.pass(from, signal, |addr| self.direct_endpoint(addr)));
        }
        if relay != self.relay {
            rules::forward(netns, &relay)?;
            self.relay = relay;
        }
        Ok(outbox)
    }
}

/// Returns the peers that have a route through the interface with index `link`.
fn routes_by(netns: &Netns, link: u32) -> io::Result<BTreeSet<Ipv4Addr>> {
    let routes = netns.route.unicast_routes()?.into_iter();
    let peers = routes.filter_map(|(index, destination)| match destination.addr() {
        IpAddr::V4(peer) if index == link => Some(peer),
        _ => None,
    });
    Ok(peers.collect())
}

/// Routes exactly the `wanted` peers through the detour device.
fn set_routes(netns: &Netns, wanted: &BTreeSet<Ipv4Addr>) -> io::Result<()> {
    let link = netns.route.existing_link(DETOUR_LINK)?.index;
    let found = routes_by(netns, link)?;
    for peer in wanted.difference(&found) {
        netns
            .route
            .set_route(link, IpAddr::V4(*peer).into(), None)?;
    }
    for peer in found.difference(wanted) {
        netns.route.remove_route(link, IpAddr::V4(*peer).into())?;
    }
    Ok(())
}
