//! Recovers the host's bridges, address leases and published ports from the kernel at startup.

use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;

use ipnet::IpNet;
use swarm_sys::owner::Owner;

use super::{
    BRIDGE_NETWORK_GROUP, Bridge, Gateway, Lease, STANDALONE_VETH_PREFIX, TASK_VETH_PREFIX,
    check_bridge, create_bridge, gateway_id, port_name,
};
use crate::bridges::{BridgePlan, FAMILY};
use crate::host::Host;
use crate::host::netns::Netns;
use crate::host::nft::Value;
use crate::host::route::Link;
use crate::host_port::{PORTS, PORTS_AT, PublishedPort};
use crate::overlay::mac_of;
use crate::sandbox::BridgeAttachment;
use crate::{BRIDGE, NetworkError, failed_to};

/// A sandbox of a previous process that is being adopted.
#[derive(Clone, Copy, Debug)]
pub(crate) struct AdoptedSandbox<'a> {
    pub(crate) owner: &'a Owner,
    pub(crate) netns: &'a Netns,
    pub(crate) attachments: &'a [BridgeAttachment],
    pub(crate) ports: &'a [PublishedPort],
}

impl Gateway {
    /// Adopts the gateway bridge and the addresses and ports of these task sandboxes from a
    /// previous process. Removes the interfaces and ports of all other tasks.
    pub(crate) fn adopt(
        &mut self,
        host: &Host,
        sandboxes: &[AdoptedSandbox<'_>],
    ) -> Result<(), NetworkError> {
        let links = self.find_gateway(host, sandboxes)?;
        self.unclaimed.clear();
        for bridge in self.bridges.values_mut() {
            bridge.reserved.clear();
        }
        if self.bridges.is_empty() {
            return Ok(());
        }
        self.claim(host, sandboxes)?;
        self.remove_orphans(host, &links, TASK_VETH_PREFIX)?;
        let ours = self.links();
        self.settings
            .adopt(host, &ours)
            .map_err(failed_to("read the host's forwarding settings"))?;
        self.prepare_host(host)
    }

    /// Adopts bridge networks and standalone containers from a previous process, and removes the
    /// unlisted ones. `tasks` are the addresses that task sandboxes use.
    pub(crate) fn adopt_standalone(
        &mut self,
        host: &Host,
        plans: Vec<BridgePlan>,
        sandboxes: &[AdoptedSandbox<'_>],
        tasks: &[IpAddr],
    ) -> Result<(), NetworkError> {
        let links = self.find_gateway(host, sandboxes)?;
        // A bridge that fails must not prevent the adoption of the others.
        let (mut result, mut missing) = (Ok(()), Vec::new());
        for plan in plans {
            let link = links.iter().find(|link| link.name == plan.link);
            if let Err(error) = check_bridge(&plan, link) {
                result = result.and(Err(error));
                continue;
            }
            match link {
                Some(link) => {
                    let bridge = Bridge::new(plan, link.index);
                    self.bridges.insert(bridge.plan.id.clone(), bridge);
                }
                None => missing.push(plan),
            }
        }
        let mine = self.links();
        for link in &links {
            if link.group == BRIDGE_NETWORK_GROUP && !mine.contains(&link.name) {
                let removed = host.route.remove_link(&link.name);
                removed.map_err(failed_to(format!("remove the bridge {}", link.name)))?;
            }
        }
        // Recreate the bridges that were lost in a reboot or removed by another program.
        for plan in missing {
            let id = plan.id.clone();
            match create_bridge(host, &plan) {
                Ok(index) => {
                    self.bridges.insert(id, Bridge::new(plan, index));
                }
                Err(error) => {
                    let step = format!("create the bridge {}", plan.link);
                    result = result.and(Err(failed_to(step)(error)));
                }
            }
        }
        if let Some(gateway) = self.bridges.get_mut(BRIDGE) {
            let net = gateway.plan.addr;
            let tasks = tasks.iter().filter_map(|addr| match addr {
                IpAddr::V4(addr) => Some(*addr),
                IpAddr::V6(_) => None,
            });
            gateway.reserved = tasks.filter(|addr| net.contains(addr)).collect();
            let reserved = gateway.reserved.clone();
            for map in [PORTS, PORTS_AT] {
                let known = host.nft.elements(FAMILY, map);
                let known = known.map_err(failed_to("read the published ports"))?;
                let unclaimed = known.into_iter().filter(|(_, to)| {
                    let addr = to.get(..4).and_then(|addr| <[u8; 4]>::try_from(addr).ok());
                    addr.is_some_and(|addr| reserved.contains(&addr.into()))
                });
                let unclaimed = unclaimed.map(|(key, to)| (map, (key, Value::Data(to))));
                self.unclaimed.extend(unclaimed);
            }
        }
        if self.bridges.is_empty() {
            return result;
        }
        self.claim(host, sandboxes)?;
        self.remove_orphans(host, &links, STANDALONE_VETH_PREFIX)?;
        let ours = self.links();
        self.settings
            .adopt(host, &ours)
            .map_err(failed_to("read the host's forwarding settings"))?;
        self.prepare_host(host).and(result)
    }

    /// Discovers the gateway bridge if it is not yet known. Returns the host's interfaces.
    fn find_gateway(
        &mut self,
        host: &Host,
        sandboxes: &[AdoptedSandbox<'_>],
    ) -> Result<Vec<Link>, NetworkError> {
        let links = host
            .route
            .links()
            .map_err(failed_to("list the host's links"))?;
        if self.bridges.contains_key(BRIDGE) {
            return Ok(links);
        }
        let addresses = host
            .route
            .addresses()
            .map_err(failed_to("list the host's addresses"))?;
        let link = links.iter().find(|link| link.name == BRIDGE);
        let on_host = addresses
            .iter()
            .find(|(of, _)| link.is_some_and(|link| link.index == *of));
        // If the bridge was removed, recover its address from a container's default route.
        let addr = on_host.map(|(_, addr)| *addr).or_else(|| {
            let of_gateway = sandboxes
                .iter()
                .filter(|adopted| adopted.attachments.is_empty());
            let mut gateways = of_gateway.map(|adopted| gateway_from_default_route(adopted.netns));
            gateways.find_map(|route| route.ok().flatten())
        });
        if let Some(IpNet::V4(addr)) = addr {
            let mtu = link.map_or(1500, |link| link.mtu);
            let bridge = Bridge::new(
                BridgePlan::gateway(addr, mtu),
                link.map_or(0, |link| link.index),
            );
            self.bridges.insert(gateway_id(), bridge);
        }
        Ok(links)
    }

    /// Reads addresses and ports of these sandboxes back from the kernel.
    fn claim(&mut self, host: &Host, sandboxes: &[AdoptedSandbox<'_>]) -> Result<(), NetworkError> {
        let mut known = Vec::new();
        for map in [PORTS, PORTS_AT] {
            let elements = host.nft.elements(FAMILY, map);
            known.extend(elements.map_err(failed_to("read the published ports"))?);
        }
        for adopted in sandboxes {
            let inside = adopted
                .netns
                .route
                .addresses()
                .map_err(failed_to("list a sandbox's addresses"))?;
            let links = adopted
                .netns
                .route
                .links()
                .map_err(failed_to("list a sandbox's links"))?;
            let mut attachments = adopted.attachments.to_vec();
            attachments.push(BridgeAttachment::on(gateway_id()));
            for attachment in attachments {
                let Some(bridge) = self.bridges.get_mut(&attachment.network) else {
                    continue;
                };
                let found = inside.iter().find_map(|(link, addr)| match addr.addr() {
                    IpAddr::V4(addr) if bridge.plan.addr.contains(&addr) => Some((*link, addr)),
                    _ => None,
                });
                let Some((link, addr)) = found else { continue };
                let link = links.iter().find(|found| found.index == link);
                let lease = Lease {
                    addr,
                    mac: link
                        .and_then(|link| link.mac)
                        .unwrap_or_else(|| mac_of(addr.into())),
                    names: attachment.names,
                };
                bridge.leases.insert(adopted.owner.clone(), lease);
            }
            let egress_bridge = self.egress_bridge(adopted.attachments).cloned();
            let egress_bridge = egress_bridge.unwrap_or_else(gateway_id);
            if let Some(target) = self.target(&egress_bridge, adopted.owner) {
                self.adopt_ports(host, &known, adopted.owner, target, adopted.ports);
            }
        }
        Ok(())
    }

    fn remove_orphans(
        &self,
        host: &Host,
        links: &[Link],
        prefix: &str,
    ) -> Result<(), NetworkError> {
        let mut mine = BTreeSet::new();
        for (id, bridge) in &self.bridges {
            mine.extend(bridge.leases.keys().map(|owner| port_name(id, owner)));
        }
        for link in links.iter().filter(|link| link.name.starts_with(prefix)) {
            if !mine.contains(&link.name) {
                host.route
                    .remove_link(&link.name)
                    .map_err(failed_to("remove an orphaned veth interface"))?;
            }
        }
        Ok(())
    }
}

/// Returns the gateway bridge's address, taken from a sandbox's default route.
fn gateway_from_default_route(sandbox: &Netns) -> io::Result<Option<IpNet>> {
    let Some(gateway) = sandbox.route.default_gateway()? else {
        return Ok(None);
    };
    let inside = sandbox.route.addresses()?;
    let links = sandbox.route.links()?;
    // On a macvlan network the default gateway is an external router.
    let is_ours = |index: u32| {
        links
            .iter()
            .any(|link| link.index == index && link.kind == "veth")
    };
    let own = inside
        .iter()
        .find(|(link, addr)| addr.contains(&gateway) && is_ours(*link));
    Ok(own.and_then(|(_, addr)| IpNet::new(gateway, addr.prefix_len()).ok()))
}
