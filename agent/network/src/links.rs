//! Connects sandboxes to cluster networks: interfaces, addresses, routes, policy and ingress rules.

use std::io;
use std::net::IpAddr;

use ipnet::IpNet;
use swarm_proto::NetworkId;
use swarm_proto::network::{Driver, GATEWAY_IPV6, INGRESS_IPV6, IPV6_MTU_MIN, embed, option};
use swarm_proto::v1::{Network, NetworkSpec};

use super::host::family::Family;
use super::host::netns::Netns;
use super::host::route::{Link, NewRoute, VethEnd};
use super::ingress::{LINK as INGRESS, sandbox as ingress, targets};
use super::inner::{Inner, no_data_path};
use super::overlay::{OverlayConfig, SANDBOX_LINKS, Underlay, mac_of};
use super::sandbox::{LiveSandbox, Routed};
use super::{NetworkError, NetworkView, failed_to};

/// The packet size that every IPv4 host accepts (RFC 791). Route MTUs never go below it, so that
/// one faulty path cannot force tiny packets on a whole network.
const IPV4_MTU_MIN: u32 = 576;

impl Inner {
    /// Creates a sandbox's interface on a network, with addresses and routes.
    pub(super) fn attach_network(
        &self,
        live: &mut LiveSandbox,
        network: &NetworkId,
    ) -> Result<(), NetworkError> {
        let owner = live.plan.spec.owner.clone();
        let step = format!("attach {} to network {network}", owner.describe());
        let underlay = *self.underlay.lock();
        let underlay = underlay.ok_or_else(|| match &*self.data_path.lock() {
            Some((_, addr, _)) => failed_to(&step)(no_data_path(*addr)),
            None => NetworkError::Invalid(
                "this node has no address for overlay networks: see --data-path-addr".to_owned(),
            ),
        })?;
        let view = self.known(network)?;
        let name = live.overlay_link(network).map_err(failed_to(&step))?;
        let (sandbox, nets) = (&live.netns, live.plan.addrs(network));
        let addrs: Vec<IpAddr> = nets.iter().map(IpNet::addr).collect();
        let link = match view.network.kind() {
            Driver::Macvlan => {
                self.plug_macvlan(sandbox, &name, addrs[0], &view.network, underlay)?
            }
            Driver::Overlay | Driver::Bridge => self.with_overlay(network, |overlay| {
                overlay
                    .plug(&owner, (&sandbox.route, sandbox.fd()), &name, &addrs)
                    .map_err(failed_to(&step))
            })?,
        };
        let is_egress = self.router_of(&live.plan) == Some(network);
        let set_up = || {
            if addrs.iter().any(IpAddr::is_ipv6) {
                // Loopback needs IPv6 too, for traffic to the container's own address.
                sandbox.allow_ipv6(&["lo", &name])?;
            }
            sandbox.route.set_up(link.index)?;
            nets.iter()
                .try_for_each(|addr| sandbox.route.add_address(link.index, *addr))?;
            let gateways = view
                .network
                .subnets
                .iter()
                .filter_map(|subnet| subnet.pool.as_ref()?.gateway.parse::<IpAddr>().ok());
            let mut routers = gateways
                .filter(|gateway| is_egress && nets.iter().any(|net| net.contains(gateway)));
            routers.try_for_each(|router| {
                sandbox
                    .route
                    .set_route(link.index, Family::of(router).all(), Some(router))
            })
        };
        set_up().map_err(failed_to(&step))?;
        live.routed.remove(network);
        self.route(live, network).map_err(failed_to(&step))
    }

    fn plug_macvlan(
        &self,
        sandbox: &Netns,
        name: &str,
        addr: IpAddr,
        network: &Network,
        underlay: Underlay,
    ) -> Result<Link, NetworkError> {
        let host = self.host.lock();
        let wanted = network
            .spec
            .as_ref()
            .and_then(|spec| spec.driver_opts.get(option::PARENT));
        let links = host
            .route
            .links()
            .map_err(failed_to("list the host's links"))?;
        let is_parent =
            |link: &&Link| wanted.map_or(link.index == underlay.link, |name| link.name == *name);
        let parent = links.iter().find(is_parent).ok_or_else(|| {
            let link = wanted.map_or("", String::as_str);
            let how = link.rsplit_once('.').map_or_else(String::new, |(on, id)| {
                format!(" (ip link add {link} link {on} up type vlan id {id})")
            });
            NetworkError::Invalid(format!(
                "this node has no interface {link} for the macvlan network {}: create it{how}, or keep \
                 the service off this node with --constraint",
                network.name()
            ))
        })?;
        let plug = || {
            if sandbox.route.link(name)?.is_none() {
                let end = VethEnd {
                    name,
                    mac: Some(mac_of(addr)),
                    netns: Some(sandbox.fd()),
                    master: None,
                    group: SANDBOX_LINKS,
                };
                // Use a temporary name: older kernels reject a name that a host interface has.
                let passing = VethEnd {
                    name: "swarm-new",
                    ..end
                };
                sandbox.route.remove_link(passing.name)?;
                host.route.add_macvlan(
                    parent.index,
                    passing,
                    if network.mtu == 0 {
                        parent.mtu
                    } else {
                        network.mtu
                    },
                )?;
                sandbox.route.rename(
                    sandbox
                        .route
                        .link(passing.name)?
                        .ok_or(io::ErrorKind::NotFound)?
                        .index,
                    name,
                )?;
            }
            io::Result::Ok(sandbox.route.link(name)?.ok_or(io::ErrorKind::NotFound)?)
        };
        plug().map_err(failed_to(format!(
            "create a macvlan interface on {}",
            parent.name
        )))
    }

    /// Adds a sandbox's routes to each subnet of a network. A low path MTU is set on the routes,
    /// not on the interface, which must still accept larger packets from other nodes.
    pub(super) fn route(&self, live: &mut LiveSandbox, network: &NetworkId) -> io::Result<()> {
        let underlay = *self.underlay.lock();
        let (Some(view), Some(underlay)) = (self.view(network), underlay) else {
            return Ok(());
        };
        let mtu = OverlayConfig::parse(&view, underlay)
            .map_err(io::Error::other)?
            .mtu;
        // The configured MTU may exceed what this node's underlay can carry.
        let max_payload = Some(underlay.of(&view.network).max_payload())
            .filter(|max_payload| view.network.kind() == Driver::Overlay && *max_payload < mtu);
        let wanted = Routed {
            subnets: view.network.cidrs().collect(),
            mtu,
            path_mtu: self.path_mtu(network).into_iter().chain(max_payload).min(),
            written: true,
        };
        if live.routed.get(network) == Some(&wanted) {
            return Ok(());
        }
        let old = live.routed.insert(
            network.clone(),
            Routed {
                written: false,
                ..wanted.clone()
            },
        );
        if view.network.is(NetworkSpec::is_encrypted) {
            // Add `unreachable` routes. Without them, packets would take the default route
            // unencrypted if the interface disappeared.
            wanted
                .subnets
                .iter()
                .try_for_each(|subnet| live.netns.route.set_unreachable_route(*subnet, true))?;
        }
        let name = live.overlay_link(network)?;
        let route = &live.netns.route;
        let link = route.link(&name)?.ok_or(io::ErrorKind::NotFound)?.index;
        if old.is_some_and(|old| old.mtu != wanted.mtu || !old.written)
            && view.network.kind() != Driver::Macvlan
        {
            route.set_mtu(link, wanted.mtu)?;
        }
        for own in live.plan.addrs(network) {
            let ipv4 = own.addr().is_ipv4();
            let narrow = wanted.path_mtu.filter(|mtu| *mtu < wanted.mtu);
            let mtu = narrow.map_or(0, |mtu| {
                mtu.max(if ipv4 { IPV4_MTU_MIN } else { IPV6_MTU_MIN })
            });
            for &destination in wanted
                .subnets
                .iter()
                .filter(|subnet| subnet.addr().is_ipv4() == ipv4)
            {
                let (source, connected) = (ipv4.then_some(own.addr()), destination == own.trunc());
                // Keep a previous process's route MTU until this process has measured the path.
                route.write_route(
                    NewRoute {
                        link,
                        destination,
                        gateway: None,
                        source,
                        mtu,
                        connected,
                    },
                    wanted.path_mtu.is_some(),
                )?;
            }
        }
        live.routed.insert(network.clone(), wanted);
        Ok(())
    }

    /// Syncs a sandbox's filter rules with the policies of its networks.
    pub(super) fn filter(&self, live: &mut LiveSandbox) -> Result<(), NetworkError> {
        let Some(views) = self.views_of(&live.plan) else {
            return Ok(());
        };
        let views: Vec<&NetworkView> = views.iter().map(AsRef::as_ref).collect();
        live.set_filters(&views).map_err(failed_to(format!(
            "install the network policy of {}",
            live.plan.spec.owner.describe()
        )))
    }

    /// Syncs a sandbox with a network's subnets, path MTU and policy.
    pub(super) fn follow(
        &self,
        live: &mut LiveSandbox,
        network: &NetworkId,
    ) -> Result<(), NetworkError> {
        let owner = live.plan.spec.owner.clone();
        // This can fail if the container changed its interface. Continue; the audit reports that.
        if let Err(error) = self.route(live, network) {
            tracing::warn!(%owner, %network, %error, "cannot write the routes of a sandbox");
        }
        self.filter(live)?;
        let ipv6 = self.ipv6_of(&live.plan);
        // The set of routed addresses may be wrong if the sandbox was adopted before its networks'
        // state was received.
        if self
            .ipv6
            .lock()
            .users
            .get(&owner)
            .is_some_and(|known| *known != ipv6)
        {
            self.set_ipv6_user(&self.host.lock(), &self.gateway.lock(), &owner, Some(ipv6))?;
        }
        Ok(())
    }

    /// Attaches a published task to the ingress network.
    pub(super) fn attach_ingress(
        &self,
        live: &mut LiveSandbox,
        network: &NetworkId,
        addr: IpNet,
    ) -> Result<(), NetworkError> {
        let (owner, view) = (&live.plan.spec.owner, self.known(network)?);
        self.with_overlay(network, |overlay| {
            let link = overlay.plug(
                owner,
                (&live.netns.route, live.netns.fd()),
                INGRESS,
                &[addr.addr()],
            );
            let connected = link.and_then(|link| {
                published_at(live, &view, addr).try_for_each(|(own, gateway)| {
                    ingress::connect(&live.netns, &link, own, addr.trunc(), gateway.is_some())
                })
            });
            connected.map_err(failed_to(format!(
                "attach {} to the ingress network",
                owner.describe()
            )))
        })?;
        self.open_ports(live)
    }

    /// Allows ingress traffic to a task's currently published ports, and blocks its other ports.
    pub(super) fn open_ports(&self, live: &mut LiveSandbox) -> Result<(), NetworkError> {
        let Some((network, addr)) = &live.plan.ingress else {
            return Ok(());
        };
        let Some(view) = self.view(network) else {
            return Ok(());
        };
        let owner = &live.plan.spec.owner;
        let wanted = (targets(&view, owner.as_str()), live.gateway_addr);
        if live.open.as_ref() == Some(&wanted) {
            return Ok(());
        }
        for (own, gateway) in published_at(live, &view, *addr) {
            let rules = ingress::rules(Family::of(own), addr.trunc(), gateway, &wanted.0);
            live.netns.nft.commit(rules).map_err(failed_to(format!(
                "write the rules of published ports of {}",
                owner.describe()
            )))?;
        }
        live.open = Some(wanted);
        Ok(())
    }
}

/// Returns a task's (ingress address, gateway bridge address) for each IP family that it serves.
fn published_at(
    live: &LiveSandbox,
    view: &NetworkView,
    addr: IpNet,
) -> impl Iterator<Item = (IpAddr, Option<IpAddr>)> + use<> {
    let has_ipv6 = live.plan.ipv6().next().is_some();
    let second = (has_ipv6 || view.network.is(|spec| spec.ipv6)).then(|| {
        let gateway = live
            .gateway_addr
            .filter(|_| has_ipv6)
            .map(|own| embed(GATEWAY_IPV6, own).addr());
        (embed(INGRESS_IPV6, addr.addr()).addr(), gateway)
    });
    std::iter::once((addr.addr(), live.gateway_addr)).chain(second)
}
