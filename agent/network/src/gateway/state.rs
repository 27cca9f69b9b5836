//! The set of host bridges, with the nftables table and the host settings that they share.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, Ipv4Addr};

use ipnet::IpNet;
use swarm_proto::NetworkId;
use swarm_proto::defaults::INGRESS_LINK as INGRESS;
use swarm_sys::owner::Owner;

use super::bridge::{
    BRIDGE_NETWORK_GROUP, Bridge, BridgeUser, Bridges, Lease, STANDALONE_VETH_PREFIX,
    TASK_VETH_PREFIX, check_bridge, create_bridge, port_name,
};
use super::host_port::{PORTS, PORTS_AT, Target};
use super::plan::{BridgeAttachment, BridgePlan, FAMILY, check_subnet, gateway_id};
use super::publish::HostPorts;
use super::repair::{RepairReport, open_firewall, read_rules, repair_bridges, repair_ports};
use super::{adopt, rules};
use crate::BRIDGE;
use crate::error::{NetworkError, failed_to};
use crate::host::Host;
use crate::host::family::Family;
use crate::host::netns::Netns;
use crate::host::nft::Value;
use crate::host::route::Link;
use crate::host::settings::{self, HostSettings};
use crate::proxy::Proxy;

/// The host's bridges, their published ports, and the host settings they need.
#[derive(Debug, Default)]
pub struct GatewayState {
    bridges: Bridges,
    pub ports: HostPorts,
    settings: HostSettings,
    /// UDP port of the overlays, once it is known.
    vxlan_port: Option<u16>,
}

impl GatewayState {
    pub fn new(vxlan_port: Option<u16>) -> Self {
        Self {
            vxlan_port,
            ..Self::default()
        }
    }

    pub fn vxlan_port(&self) -> Option<u16> {
        self.vxlan_port
    }

    pub fn bridge(&self, id: &str) -> Option<&Bridge> {
        self.bridges.get(id)
    }

    /// Returns the subnets of all bridges.
    pub fn subnets(&self) -> Vec<IpNet> {
        let bridges = self.bridges.values();
        bridges
            .map(|bridge| IpNet::V4(bridge.plan.addr.trunc()))
            .collect()
    }

    /// Returns the subnet of a bridge, if the bridge exists.
    pub fn subnet_of(&self, bridge: &NetworkId) -> Option<IpNet> {
        let bridge = self.bridges.get(bridge)?;
        Some(IpNet::V4(bridge.plan.addr.trunc()))
    }

    /// Chooses a sandbox's egress bridge as Docker does: by highest priority, then by name.
    /// Returns `None` if all its bridges are internal.
    pub fn egress_bridge<'a>(&self, attachments: &'a [BridgeAttachment]) -> Option<&'a NetworkId> {
        let open = attachments.iter().filter_map(|attachment| {
            let plan = &self.bridges.get(&attachment.network)?.plan;
            let order = (Reverse(attachment.priority), plan.name.as_str());
            (!plan.internal).then_some((order, &attachment.network))
        });
        open.min().map(|(_, bridge)| bridge)
    }

    /// Returns the host's address on a bridge, if the bridge exists.
    pub fn host_addr(&self, bridge: &NetworkId) -> Option<IpAddr> {
        let bridge = self.bridges.get(bridge)?;
        Some(bridge.plan.addr.addr().into())
    }

    /// Returns the interface names of all bridges.
    pub fn links(&self) -> Vec<String> {
        let bridges = self.bridges.values();
        bridges.map(|bridge| bridge.plan.link.clone()).collect()
    }

    /// Returns a sandbox's lease on a bridge.
    pub fn lease(&self, bridge: &NetworkId, owner: &Owner) -> Option<&Lease> {
        self.bridges.get(bridge)?.leases.get(owner)
    }

    /// Sets the MTU for veth pairs added to the gateway bridge later. Returns false if that bridge
    /// does not exist.
    pub fn set_gateway_mtu(&mut self, mtu: u32) -> bool {
        self.bridges
            .get_mut(BRIDGE)
            .map(|bridge| bridge.plan.mtu = mtu)
            .is_some()
    }

    /// Creates a bridge with its host settings and rules. Succeeds if an identical one exists.
    pub fn add(&mut self, host: &Host, plan: BridgePlan) -> Result<(), NetworkError> {
        let id = plan.id.clone();
        if let Some(there) = self.bridges.get_mut(&id) {
            if there.plan == plan {
                return Ok(());
            }
            return Err(NetworkError::Invalid(format!(
                "network {} already exists with a different configuration",
                plan.name
            )));
        }
        check_subnet(plan.addr.trunc(), &self.subnets())?;
        if self.links().contains(&plan.link) {
            return Err(NetworkError::Invalid(format!(
                "cannot create network {}: another network already uses the bridge {}",
                plan.name, plan.link
            )));
        }
        let what = if plan.is_gateway() {
            "the gateway bridge".to_owned()
        } else {
            format!("the bridge {}", plan.link)
        };
        let there = host
            .route
            .link(&plan.link)
            .map_err(failed_to(format!("look up {what}")))?;
        check_bridge(&plan, there.as_ref())?;
        let link = plan.link.clone();
        let made = create_bridge(host, &plan)
            .map_err(failed_to(format!("create {what}")))
            .and_then(|index| {
                self.bridges.insert(id.clone(), Bridge::new(plan, index));
                self.prepare_host(host)
            });
        if made.is_err() {
            self.bridges.remove(&id);
            let _ = self.sync_host_after_removal(host, &[&link]);
            let _ = host.route.remove_link(&link);
        }
        made
    }

    /// Removes a bridge that has no sandboxes. Succeeds if it is already gone.
    pub fn remove(&mut self, host: &Host, id: &NetworkId) -> Result<(), NetworkError> {
        let Some(bridge) = self.bridges.get(id) else {
            return Ok(());
        };
        if !bridge.leases.is_empty() {
            return Err(NetworkError::InUse(bridge.plan.name.clone()));
        }
        let link = bridge.plan.link.clone();
        host.route
            .remove_link(&link)
            .map_err(failed_to(format!("remove the bridge {link}")))?;
        self.bridges.remove(id);
        self.sync_host_after_removal(host, &[&link])
    }

    /// Updates the host's rules and settings after the interfaces in `gone` were removed.
    fn sync_host_after_removal(&mut self, host: &Host, gone: &[&str]) -> Result<(), NetworkError> {
        let refused = failed_to("remove swarm's rules from the iptables FORWARD chain");
        let closed = Family::BOTH
            .into_iter()
            .try_for_each(|family| settings::forget_links(host, family, gone))
            .map_err(refused);
        if !self.bridges.is_empty() {
            return closed.and(self.prepare_host(host));
        }
        let withdrawn = self.settings.withdraw(host);
        self.settings = HostSettings::default();
        let cleared = host.nft.clear();
        closed
            .and(withdrawn.map_err(failed_to("restore the host's forwarding settings")))
            .and(cleared.map_err(failed_to("remove the host's nftables rules")))
    }

    /// Connects a sandbox to a bridge through its interface `name`, and assigns its address.
    pub fn attach(
        &mut self,
        host: &Host,
        user: BridgeUser<'_>,
        name: &str,
        attachment: &BridgeAttachment,
    ) -> Result<Ipv4Addr, NetworkError> {
        let network = &attachment.network;
        let bridge = self.bridges.get_mut(network).ok_or_else(|| {
            NetworkError::Invalid(format!("network {network} does not exist on this node"))
        })?;
        bridge.attach(host, user, name, attachment)
    }

    /// Sets a sandbox's default route through its interface `name` on this bridge.
    pub fn set_default_route(
        &self,
        sandbox: &Netns,
        name: &str,
        bridge: &NetworkId,
    ) -> Result<(), NetworkError> {
        let route = || -> io::Result<()> {
            let link = sandbox.route.existing_link(name)?;
            let gateway = self.host_addr(bridge);
            sandbox.route.set_route(link.index, FAMILY.all(), gateway)
        };
        route().map_err(failed_to("set the sandbox's default route"))
    }

    /// Returns the DNAT target of a sandbox's published ports. `bridge` must be its egress bridge.
    pub fn target(&self, bridge: &NetworkId, owner: &Owner) -> Option<Target> {
        let bridge = self.bridges.get(bridge)?;
        Some(Target {
            addr: bridge.leases.get(owner)?.addr.into(),
            published_at: bridge.plan.published_at,
        })
    }

    /// Disconnects a sandbox from one bridge. Succeeds if it is not connected.
    pub fn leave(
        &mut self,
        host: &Host,
        owner: &Owner,
        bridge: &NetworkId,
    ) -> Result<(), NetworkError> {
        let lease = self
            .bridges
            .get_mut(bridge)
            .and_then(|b| b.leases.remove(owner));
        if lease.is_none() {
            return Ok(());
        }
        let removed = host.route.remove_link(&port_name(bridge, owner));
        removed.map_err(failed_to("remove a veth interface from a bridge"))
    }

    /// Disconnects a sandbox from all bridges and unpublishes its ports. Idempotent.
    pub fn detach(
        &mut self,
        host: &Host,
        proxy: &Proxy,
        owner: &Owner,
    ) -> Result<(), NetworkError> {
        let mut result = self.ports.unpublish(host, proxy, owner);
        let bridges: Vec<NetworkId> = self.bridges.keys().cloned().collect();
        for bridge in bridges {
            result = result.and(self.leave(host, owner, &bridge));
        }
        result
    }

    /// Removes the gateway bridge, and the host's rules and settings if no other bridge is left.
    pub fn teardown(&mut self, host: &Host) -> Result<(), NetworkError> {
        self.bridges.remove(BRIDGE);
        self.vxlan_port = None;
        self.ports.drop_unclaimed();
        let settled = self.sync_host_after_removal(host, &[BRIDGE, INGRESS]);
        host.route
            .remove_link(BRIDGE)
            .map_err(failed_to("remove the gateway bridge"))
            .and(settled)
    }

    /// Enables forwarding and atomically replaces our nftables rules on the host.
    fn prepare_host(&mut self, host: &Host) -> Result<(), NetworkError> {
        let links = host
            .route
            .links()
            .map_err(failed_to("list the host's links"))?;
        let ours = self.links();
        self.settings
            .open(host, &links, &ours)
            .map_err(failed_to("enable IP forwarding"))?;
        self.write_rules(host)
    }

    /// Sets the VXLAN UDP port, and blocks containers from sending to or from it.
    pub fn set_vxlan_port(&mut self, host: &Host, port: u16) -> Result<(), NetworkError> {
        let changed = self.vxlan_port.replace(port) != Some(port);
        if changed && !self.bridges.is_empty() {
            self.write_rules(host)
        } else {
            Ok(())
        }
    }

    fn write_rules(&mut self, host: &Host) -> Result<(), NetworkError> {
        host.nft
            .commit(rules::ipv4(
                &self.bridges,
                &self.ports,
                &self.settings,
                self.vxlan_port,
            ))
            .map_err(failed_to("write the host's nftables rules"))?;
        self.settings.written = Some(read_rules(host)?);
        Ok(())
    }

    /// Restores missing bridges, ports, sysctls and rules. `also` names an extra interface that
    /// other programs' firewalls must let through.
    pub fn repair(
        &mut self,
        host: &Host,
        also: Option<&str>,
    ) -> Result<RepairReport, NetworkError> {
        let mut report = RepairReport::default();
        if self.bridges.is_empty() {
            return Ok(report);
        }
        let links = repair_bridges(&mut self.bridges, host, &mut report)?;
        repair_ports(&self.bridges, host, &links, &mut report)?;
        let mut ours = self.links();
        let reopened = self
            .settings
            .open(host, &links, &ours)
            .map_err(failed_to("enable IP forwarding"))?;
        let found = read_rules(host)?;
        let complete = self.settings.written.as_ref().is_some_and(|written| {
            (&written.chains, &written.rules, &written.opened)
                == (&found.chains, &found.rules, &found.opened)
        }) && found.ports == self.published();
        if !complete {
            report.restored.push("the nftables rules".to_owned());
        }
        if !complete || reopened {
            self.write_rules(host)?;
        }
        ours.extend(also.map(str::to_owned));
        report.problems = open_firewall(host, FAMILY, &ours, &mut report.restored)?;
        Ok(report)
    }

    fn published(&self) -> BTreeSet<(Vec<u8>, Vec<u8>)> {
        self.ports
            .elements()
            .map(|(_, (key, value))| match value {
                Value::Data(value) => (key, value),
                _ => (key, Vec::new()),
            })
            .collect()
    }

    /// After a restart, takes over the gateway bridge and the addresses and ports of the given task
    /// sandboxes. Removes the interfaces and ports of all other tasks.
    pub fn adopt_tasks(
        &mut self,
        host: &Host,
        proxy: &Proxy,
        sandboxes: &[BridgeUser<'_>],
    ) -> Result<(), NetworkError> {
        let links = adopt::find_gateway(&mut self.bridges, host, sandboxes)?;
        self.ports.drop_unclaimed();
        for bridge in self.bridges.values_mut() {
            bridge.reserved.clear();
        }
        self.claim(host, proxy, sandboxes, &links, TASK_VETH_PREFIX)
    }

    /// After a restart, takes over the given bridge networks and standalone containers, and removes
    /// all others. `tasks` lists the IP addresses that tasks use.
    pub fn adopt_standalone(
        &mut self,
        host: &Host,
        proxy: &Proxy,
        plans: Vec<BridgePlan>,
        sandboxes: &[BridgeUser<'_>],
        tasks: &[IpAddr],
    ) -> Result<(), NetworkError> {
        let links = adopt::find_gateway(&mut self.bridges, host, sandboxes)?;
        let each_bridge = adopt::bridge_networks(&mut self.bridges, host, &links, plans)?;
        if let Some(gateway) = self.bridges.get_mut(BRIDGE) {
            let on_bridge = tasks.iter().filter_map(|addr| match addr {
                IpAddr::V4(addr) if gateway.plan.addr.contains(addr) => Some(*addr),
                _ => None,
            });
            gateway.reserved = on_bridge.collect();
            self.ports
                .keep_unclaimed(adopt::ports_to(host, &gateway.reserved)?);
        }
        self.claim(host, proxy, sandboxes, &links, STANDALONE_VETH_PREFIX)
            .and_then(|()| self.forget_removed_bridges(host, &links))
            .and(each_bridge)
    }

    /// Removes the rules and settings of the bridge networks among `links` that were not adopted.
    fn forget_removed_bridges(&mut self, host: &Host, links: &[Link]) -> Result<(), NetworkError> {
        let ours = self.links();
        let removed: Vec<&str> = links
            .iter()
            .filter(|link| link.group == BRIDGE_NETWORK_GROUP && !ours.contains(&link.name))
            .map(|link| link.name.as_str())
            .collect();
        if removed.is_empty() {
            return Ok(());
        }
        // Without a bridge, `claim` has not read the settings that must be restored.
        if ours.is_empty() {
            self.settings
                .adopt(host, &ours)
                .map_err(failed_to("read the host's forwarding settings"))?;
        }
        self.sync_host_after_removal(host, &removed)
    }

    /// Reads the addresses and ports of the given sandboxes from the kernel, removes all other veth
    /// interfaces whose name starts with `veth_prefix`, and rewrites the host's nftables rules.
    fn claim(
        &mut self,
        host: &Host,
        proxy: &Proxy,
        sandboxes: &[BridgeUser<'_>],
        links: &[Link],
        veth_prefix: &str,
    ) -> Result<(), NetworkError> {
        if self.bridges.is_empty() {
            return Ok(());
        }
        let mut known = Vec::new();
        for map in [PORTS, PORTS_AT] {
            let elements = host.nft.elements(FAMILY, map);
            known.extend(elements.map_err(failed_to("read the published ports"))?);
        }
        for &adopted in sandboxes {
            adopt::leases(&mut self.bridges, adopted)?;
            let egress_bridge = self.egress_bridge(adopted.attachments).cloned();
            let egress_bridge = egress_bridge.unwrap_or_else(gateway_id);
            if let Some(target) = self.target(&egress_bridge, adopted.owner) {
                self.ports
                    .adopt(host, proxy, &known, adopted.owner, target, adopted.ports);
            }
        }
        adopt::remove_orphans(&self.bridges, host, links, veth_prefix)?;
        let ours = self.links();
        self.settings
            .adopt(host, &ours)
            .map_err(failed_to("read the host's forwarding settings"))?;
        self.prepare_host(host)
    }
}
