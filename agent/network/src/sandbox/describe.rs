//! Describes a live sandbox for the container runtime and for the DNS server.

use ipnet::IpNet;
use swarm_proto::NetworkId;
use swarm_proto::id::docker_id;
use swarm_proto::network::{GATEWAY_IPV6, INGRESS_IPV6};
use swarm_proto::v1::PortConfig;

use super::live::LiveSandbox;
use crate::BRIDGE;
use crate::bridges::DEFAULT;
use crate::dns::resolvconf::ResolvConf;
use crate::dns::wire::{SandboxDns, Subnet};
use crate::gateway::GatewayState;
use crate::model::{Endpoint, Sandbox};
use crate::naming::{is_standalone, label, mac_of, mac_text, short};

/// Returns what the container runtime needs to know about a sandbox.
pub fn for_runtime(live: &LiveSandbox, gateway: &GatewayState, resolver: ResolvConf) -> Sandbox {
    let bindings = gateway.ports.of(&live.plan.spec.owner);
    let host_ports = live
        .plan
        .spec
        .host_ports
        .iter()
        .zip(&live.granted.ports)
        .enumerate()
        .map(|(at, (port, bound))| PortConfig {
            published_port: u32::from(*bound),
            dual_stack: bindings
                .get(at)
                .is_some_and(|one| one.at.is_none() && one.is_proxied),
            ..port.clone()
        })
        .collect();
    let gateway_id = NetworkId::from(BRIDGE);
    let egress_bridge = gateway
        .egress_bridge(&live.plan.bridges)
        .unwrap_or(&gateway_id);
    Sandbox {
        netns: live.netns.path().to_owned(),
        endpoints: endpoints(live, gateway),
        gateway_addr: live.granted.gateway_addr,
        host_addr: gateway.host_addr(egress_bridge),
        host_ports,
        resolver,
    }
}

/// Returns the DNS server's configuration for a sandbox. `has_router` is true if the sandbox's
/// default gateway is a router on a macvlan network. `ingress` has the ingress network's subnets.
pub fn for_dns(
    live: &LiveSandbox,
    gateway: &GatewayState,
    has_router: bool,
    ingress: &[IpNet],
) -> SandboxDns {
    let spec = &live.plan.spec;
    let id = if is_standalone(&spec.owner) {
        docker_id(spec.owner.as_str())
    } else {
        spec.owner.to_string()
    };
    // As in Docker, containers on the default bridge have no DNS records.
    let networks = spec
        .attachments
        .iter()
        .map(|attachment| &attachment.network_id);
    let networks = networks.filter(|network| network.as_str() != DEFAULT);
    let addrs = endpoints(live, gateway).into_iter();
    let addrs = addrs.filter_map(|endpoint| endpoint.addr.parse::<IpNet>().ok());
    let aliases = spec
        .attachments
        .iter()
        .flat_map(|attachment| &attachment.aliases);
    let subnets = gateway
        .subnets()
        .into_iter()
        .chain(ingress.iter().copied())
        .chain([GATEWAY_IPV6, INGRESS_IPV6].map(IpNet::from));
    SandboxDns {
        id: label(&spec.owner),
        netns: live.netns.path().to_owned(),
        networks: networks.map(ToString::to_string).collect(),
        own: vec![short(&id).to_owned(), spec.name.clone()],
        aliases: aliases.cloned().collect(),
        links: spec
            .attachments
            .iter()
            .flat_map(|attachment| attachment.links.iter().cloned())
            .collect(),
        addrs: addrs
            .chain(live.plan.second.values().copied())
            .map(|addr| addr.addr())
            .collect(),
        subnets: subnets.map(Subnet::from).collect(),
        external: has_router
            || live.granted.gateway_addr.is_some()
            || gateway.egress_bridge(&live.plan.bridges).is_some(),
        nameservers: spec.nameservers.clone(),
        search: spec.search.clone(),
    }
}

/// Returns a sandbox's endpoints, in the order of its spec.
fn endpoints(live: &LiveSandbox, gateway: &GatewayState) -> Vec<Endpoint> {
    let owner = &live.plan.spec.owner;
    let attachments = live
        .plan
        .spec
        .attachments
        .iter()
        .map(|attachment| &attachment.network_id);
    let endpoint = |network: &NetworkId| {
        let (addr, mac) = match gateway.lease(network, owner) {
            Some(lease) => {
                let prefix = gateway.subnet_of(network)?.prefix_len();
                (IpNet::new(lease.addr.into(), prefix).ok()?, lease.mac)
            }
            None => {
                let mut overlays = live.plan.attachments.iter();
                let (_, addr) = overlays.find(|(id, _)| id == network)?;
                let requested = live.plan.requested_mac(network);
                (*addr, requested.unwrap_or_else(|| mac_of(addr.addr())))
            }
        };
        Some(Endpoint {
            network_id: network.clone(),
            addr: addr.to_string(),
            mac: mac_text(mac),
            gateway: gateway.host_addr(network),
            link: live.links.get(network)?.clone(),
        })
    };
    attachments.filter_map(endpoint).collect()
}
