//! Recovers the host's bridges, address leases and published ports from the kernel at startup.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, Ipv4Addr};

use ipnet::IpNet;

use super::bridge::{
    BRIDGE_NETWORK_GROUP, Bridge, BridgeUser, Bridges, Lease, check_bridge, create_bridge,
    port_name,
};
use super::host_port::{PORTS, PORTS_AT};
use super::plan::{BridgeAttachment, BridgePlan, FAMILY, gateway_id};
use super::publish::Element;
use crate::BRIDGE;
use crate::error::{NetworkError, failed_to};
use crate::host::Host;
use crate::host::netns::Netns;
use crate::host::nft::Value;
use crate::host::route::Link;
use crate::naming::mac_of;

/// Discovers the gateway bridge if it is not yet known. Returns the host's interfaces.
pub fn find_gateway(
    bridges: &mut Bridges,
    host: &Host,
    sandboxes: &[BridgeUser<'_>],
) -> Result<Vec<Link>, NetworkError> {
    let links = host
        .route
        .links()
        .map_err(failed_to("list the host's links"))?;
    if bridges.contains_key(BRIDGE) {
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
        bridges.insert(gateway_id(), bridge);
    }
    Ok(links)
}

/// Takes over the configured bridges that exist in `links`, and removes swarm's other bridge
/// networks. Then recreates the configured bridges that a reboot or another program removed.
///
/// A bridge that fails does not stop the others. The inner `Result` holds the first such error.
pub fn bridge_networks(
    bridges: &mut Bridges,
    host: &Host,
    links: &[Link],
    plans: Vec<BridgePlan>,
) -> Result<Result<(), NetworkError>, NetworkError> {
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
                bridges.insert(bridge.plan.id.clone(), bridge);
            }
            None => missing.push(plan),
        }
    }
    for link in links {
        let is_known = bridges.values().any(|bridge| bridge.plan.link == link.name);
        if link.group == BRIDGE_NETWORK_GROUP && !is_known {
            let removed = host.route.remove_link(&link.name);
            removed.map_err(failed_to(format!("remove the bridge {}", link.name)))?;
        }
    }
    for plan in missing {
        let id = plan.id.clone();
        match create_bridge(host, &plan) {
            Ok(index) => {
                bridges.insert(id, Bridge::new(plan, index));
            }
            Err(error) => {
                let step = format!("create the bridge {}", plan.link);
                result = result.and(Err(failed_to(step)(error)));
            }
        }
    }
    Ok(result)
}

/// Returns the nftables entries of the published ports that are DNATed to one of `addrs`.
pub fn ports_to(host: &Host, addrs: &BTreeSet<Ipv4Addr>) -> Result<Vec<Element>, NetworkError> {
    let mut found = Vec::new();
    for map in [PORTS, PORTS_AT] {
        let elements = host
            .nft
            .elements(FAMILY, map)
            .map_err(failed_to("read the published ports"))?;
        for (key, target) in elements {
            if target
                .first_chunk::<4>()
                .is_some_and(|addr| addrs.contains(&(*addr).into()))
            {
                found.push((map, (key, Value::Data(target))));
            }
        }
    }
    Ok(found)
}

/// Rebuilds a sandbox's leases from the addresses in its namespace.
pub fn leases(bridges: &mut Bridges, adopted: BridgeUser<'_>) -> Result<(), NetworkError> {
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
        let Some(bridge) = bridges.get_mut(&attachment.network) else {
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
    Ok(())
}

/// Removes the veth interfaces whose name starts with `prefix` and that no known sandbox uses.
pub fn remove_orphans(
    bridges: &Bridges,
    host: &Host,
    links: &[Link],
    prefix: &str,
) -> Result<(), NetworkError> {
    let mut mine = BTreeSet::new();
    for (id, bridge) in bridges {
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
