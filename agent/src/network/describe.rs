//! What others are told of a sandbox: its container, and the name server.

use std::net::IpAddr;

use ipnet::IpNet;
use swarm_proto::NetworkId;
use swarm_proto::id::docker_id;
use swarm_proto::v1::PortConfig;

use super::bridges::DEFAULT;
use super::gateway::{Gateway, gateway_id};
use super::inner::Inner;
use super::names::upstream::HostFile;
use super::names::wire::{NetworkNames, SandboxNames, TaskNames};
use super::overlay::{mac_of, mac_text, short};
use super::sandbox::{LiveSandbox, is_persons, label};
use super::{Endpoint, Sandbox};

impl Inner {
    pub(super) fn describe(&self, live: &LiveSandbox) -> Sandbox {
        let host_ports = live
            .plan
            .spec
            .host_ports
            .iter()
            .zip(&live.bound)
            .map(|(port, bound)| PortConfig {
                published_port: u32::from(*bound),
                ..port.clone()
            })
            .collect();
        let gateway = self.gateway.lock();
        let gateway_id = gateway_id();
        let way_out = gateway.way_out(&live.plan.bridges).unwrap_or(&gateway_id);
        Sandbox {
            netns: live.netns.path().to_owned(),
            endpoints: endpoints(live, &gateway),
            gateway_addr: live.gateway_addr,
            host_addr: gateway.host_addr(way_out),
            host_ports,
            resolver: HostFile::new(self.config.resolv_conf.clone())
                .get()
                .as_ref()
                .clone(),
        }
    }

    /// What the name server is to know of a sandbox.
    pub(super) fn names_of(&self, live: &LiveSandbox) -> SandboxNames {
        let spec = &live.plan.spec;
        let has_router = self.router_of(&live.plan).is_some();
        let gateway = self.gateway.lock();
        let id = match is_persons(&spec.owner) {
            true => docker_id(spec.owner.as_str()),
            false => spec.owner.to_string(),
        };
        // On the default bridge nobody is found by name.
        let networks = spec.attachments.iter().map(|place| &place.network_id);
        let networks = networks.filter(|network| network.as_str() != DEFAULT);
        let addrs = endpoints(live, &gateway).into_iter();
        let addrs = addrs.filter_map(|endpoint| endpoint.addr.parse::<IpNet>().ok());
        let mut own = vec![short(&id).to_owned(), spec.name.clone()];
        if is_persons(&spec.owner) {
            let aliases = spec.attachments.iter().flat_map(|place| &place.aliases);
            own.extend(aliases.cloned());
        }
        SandboxNames {
            id: label(&spec.owner),
            netns: live.netns.path().to_owned(),
            networks: networks.map(ToString::to_string).collect(),
            own,
            links: (spec.attachments.iter())
                .flat_map(|place| place.links.iter().cloned())
                .collect(),
            addrs: addrs
                .chain(live.plan.second.values().copied())
                .map(|addr| addr.addr())
                .collect(),
            external: has_router
                || live.gateway_addr.is_some()
                || gateway.way_out(&live.plan.bridges).is_some(),
            nameservers: spec.nameservers.clone(),
            search: spec.search.clone(),
        }
    }

    /// The names on a bridge that a person has made; `None` if it is gone.
    pub(super) fn names_on(&self, bridge: &NetworkId) -> Option<NetworkNames> {
        let gateway = self.gateway.lock();
        let bridge = gateway.bridges.get(bridge)?;
        let containers = bridge.leases.iter().map(|(owner, lease)| TaskNames {
            id: owner.to_string(),
            service: String::new(),
            place: String::new(),
            addr: IpAddr::V4(lease.addr),
            aliases: lease.names.clone(),
            ready: true,
        });
        Some(NetworkNames {
            id: bridge.plan.id.to_string(),
            name: bridge.plan.name.clone(),
            services: Vec::new(),
            tasks: containers.collect(),
        })
    }
}

/// A sandbox's places, in the order of its spec.
fn endpoints(live: &LiveSandbox, gateway: &Gateway) -> Vec<Endpoint> {
    let owner = &live.plan.spec.owner;
    let places = live
        .plan
        .spec
        .attachments
        .iter()
        .map(|place| &place.network_id);
    let endpoint = |network: &NetworkId| {
        let (addr, mac) = match gateway.lease(network, owner) {
            Some(lease) => {
                let prefix = gateway.subnet_of(network)?.prefix_len();
                (IpNet::new(lease.addr.into(), prefix).ok()?, lease.mac)
            }
            None => {
                let mut overlays = live.plan.attachments.iter();
                let (_, addr) = overlays.find(|(id, _)| id == network)?;
                (*addr, mac_of(addr.addr()))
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
    places.filter_map(endpoint).collect()
}
