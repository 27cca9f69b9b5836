//! The host's nftables rules for all bridges: isolation, DNAT of published ports, and masquerading.
//!
//! From outside a bridge, its containers are reachable only through published ports, regardless of
//! the sender's routes.

use ipnet::IpNet;
use swarm_proto::defaults::INGRESS_LINK as INGRESS;

use super::bridge::Bridges;
use super::host_port::{PORTS, PORTS_AT};
use super::plan::{BridgePlan, FAMILY};
use super::publish::HostPorts;
use crate::host::family::Family;
use crate::host::nft::{
    Batch, Hook, Rule, TYPE_LINK, TYPE_PROTO_PORT, address_and_port, address_protocol_and_port,
    local_tests,
};
use crate::host::settings::{HostSettings, OPENED};
use crate::host::{marks, reset};
use crate::proxy::{RELAY_SUBNET, exempt_relay_subnet};

/// Returns a batch that replaces our IPv4 table on the host.
pub fn ipv4(
    bridges: &Bridges,
    ports: &HostPorts,
    settings: &HostSettings,
    vxlan_port: Option<u16>,
) -> Batch {
    let mut batch = table(FAMILY);
    for (map, element) in ports.elements() {
        batch.add_elements(map, &[element]);
    }
    // Only the IPv6 proxy may use the loopback addresses that stand for IPv6 host addresses.
    batch.add_rule("guard", |rule| {
        rule.arrives_by("lo", false)
            .destination_in(RELAY_SUBNET.into())
            .drop();
    });
    batch.add_set(OPENED, (TYPE_LINK, 16), None);
    batch.add_elements(OPENED, &settings.opened());
    for bridge in bridges.values() {
        of_bridge(
            &mut batch,
            &bridge.plan,
            bridge.plan.addr.trunc().into(),
            vxlan_port,
        );
    }
    for bridge in settings.bridges() {
        batch.add_rule("separate", |rule| {
            rule.arrives_by(bridge, true)
                .leaves_by(bridge, true)
                .accept();
        });
    }
    // On interfaces where we enabled forwarding, drop packets that are not for a container, so
    // that the host does not become an open router.
    batch.add_rule("separate", |rule| {
        let rule = rule.arrives_by_one_of(OPENED).leaves_by(INGRESS, false);
        let others = bridges.values().fold(rule, |rule, bridge| {
            rule.leaves_by(&bridge.plan.link, false)
        });
        others.drop();
    });
    batch
}

/// Returns a batch that creates swarm's table with the chains and empty maps that IPv4 and IPv6
/// both need.
pub fn table(family: Family) -> Batch {
    let hook = |kind, hook, priority| {
        Some(Hook {
            kind,
            hook,
            priority,
        })
    };
    let mut batch = Batch::new(family);
    batch.replace_table();
    let value = Some(address_and_port(family));
    batch.add_set(PORTS, (TYPE_PROTO_PORT, 8), value);
    batch.add_set(PORTS_AT, address_protocol_and_port(family), value);
    batch.add_chain("guard", hook("filter", 0, -300));
    for (chain, number) in [("publish", 0), ("publish-local", 3)] {
        batch.add_chain(chain, hook("nat", number, -100));
        batch.exempt_ipv6_loopback(chain);
        let translate = |rule: &mut Rule<'_>, map| {
            rule.look_up((map, None));
            if number == libc::NF_INET_LOCAL_OUT as u32 {
                rule.mark(marks::LOCAL_REQUEST);
            }
            rule.dnat(true);
        };
        for is_local in local_tests(number) {
            batch.add_rule(chain, |rule| {
                is_local(rule);
                translate(rule.load_address_protocol_and_port(), PORTS_AT);
            });
        }
        exempt_relay_subnet(&mut batch, chain);
        for is_local in local_tests(number) {
            batch.add_rule(chain, |rule| {
                is_local(rule);
                translate(rule.load_protocol_and_port(), PORTS);
            });
        }
    }
    reset::exempt_prompts(&mut batch);
    batch.add_chain("clamp", hook("filter", 2, -150));
    batch.add_chain("separate", hook("filter", 2, 0));
    batch.add_chain("leave", hook("nat", 4, 100));
    batch.add_chain("translated", hook("filter", 4, 200));
    batch
}

/// Adds the rules of a bridge whose containers have addresses in `net`.
pub fn of_bridge(batch: &mut Batch, bridge: &BridgePlan, net: IpNet, vxlan_port: Option<u16>) {
    // Block the VXLAN port: a container could inject spoofed frames into an unencrypted overlay.
    if let Some(port) = vxlan_port {
        for chain in ["guard", "separate"] {
            batch.add_rule(chain, |rule| {
                rule.arrives_by(&bridge.link, true)
                    .protocol(libc::IPPROTO_UDP as u8)
                    .destination_port(port);
                match chain {
                    "guard" => rule.is_local(true).drop(),
                    _ => rule.leaves_by(&bridge.link, false).drop(),
                };
            });
        }
        // Also block the VXLAN port as a source port, or conntrack would deliver other nodes' VXLAN
        // packets to the container as replies.
        batch.add_rule("translated", |rule| {
            rule.protocol(libc::IPPROTO_UDP as u8)
                .source_port(port)
                .arrives_by(&bridge.link, true)
                .leaves_by(&bridge.link, false)
                .drop();
        });
    }
    clamp(batch, bridge);
    guard(batch, bridge, net);
    separate(batch, bridge);
    leave(batch, bridge, net);
}

/// Limits the segments of each TCP connection to the MTU of its route out of the host. A bridge's own
/// MTU cannot do that: routes differ and change, and the ICMP errors of a remote link often get lost.
fn clamp(batch: &mut Batch, bridge: &BridgePlan) {
    for leaves in [true, false] {
        batch.add_rule("clamp", |rule| {
            let rule = rule.is_syn().arrives_by(&bridge.link, leaves);
            rule.leaves_by(&bridge.link, !leaves).clamp_mss_to_route();
        });
    }
}

fn guard(batch: &mut Batch, bridge: &BridgePlan, net: IpNet) {
    let loopback = batch.family.loopback();
    // Containers must not reach the host's loopback addresses.
    batch.add_rule("guard", |rule| {
        rule.arrives_by(&bridge.link, true)
            .destination_in(loopback)
            .drop();
    });
    // A packet from a VRF passes this chain a second time, after NAT. The first time, it has no
    // conntrack entry yet.
    batch.add_rule("guard", |rule| {
        rule.is_nat()
            .arrives_by(&bridge.link, false)
            .destination_in(net)
            .accept();
    });
    // External hosts must not address the bridge's subnet directly, including the bridge itself.
    batch.add_rule("guard", |rule| {
        rule.arrives_by(&bridge.link, false)
            .arrives_by("lo", false)
            .destination_in(net)
            .drop();
    });
}

fn separate(batch: &mut Batch, bridge: &BridgePlan) {
    let link = bridge.link.as_str();
    if bridge.icc_disabled {
        // Block traffic between containers. Without br_netfilter, bridge port isolation does this.
        batch.add_rule("separate", |rule| {
            rule.arrives_by(link, true)
                .leaves_by(link, true)
                .is_new_and_direct()
                .drop();
        });
    }
    if bridge.internal {
        for leaves in [true, false] {
            batch.add_rule("separate", |rule| {
                rule.arrives_by(link, !leaves)
                    .leaves_by(link, leaves)
                    .drop();
            });
        }
        return;
    }
    batch.add_rule("separate", |rule| {
        rule.arrives_by(link, false)
            .leaves_by(link, true)
            .is_unsolicited()
            .drop();
    });
    // Drop invalid packets: they would skip NAT and leave with the container's address.
    batch.add_rule("separate", |rule| {
        let rule = rule.arrives_by(link, true);
        // Exempt traffic within a bridge network from the drop, because it is not NATed.
        let rule = if bridge.is_gateway() {
            rule
        } else {
            rule.leaves_by(link, false)
        };
        rule.is_invalid().drop();
    });
}

/// Adds the masquerade rules: for egress, for connections from the host (including 127.0.0.1), and
/// for hairpin connections to a container's published port.
fn leave(batch: &mut Batch, bridge: &BridgePlan, net: IpNet) {
    let loopback = batch.family.loopback();
    let link = bridge.link.as_str();
    if bridge.masquerade && !bridge.internal {
        batch.add_rule("leave", |rule| {
            rule.source_in(net).leaves_by(link, false).masquerade();
        });
    }
    batch.add_rule("leave", |rule| {
        let rule = rule.leaves_by(link, true);
        // As in Docker, bridge networks masquerade only the host's loopback source addresses.
        let rule = if bridge.is_gateway() {
            rule.is_local(false)
        } else {
            rule.source_in(loopback)
        };
        rule.masquerade();
    });
    batch.add_rule("leave", |rule| {
        rule.source_in(net)
            .leaves_by(link, true)
            .is_dnat()
            .masquerade();
    });
}
