//! The packet rules of the host for all bridges: who reaches whom, and as whom.
//!
//! Nobody outside a bridge reaches the containers on it but by published ports, whatever his routes.

use ipnet::IpNet;

use super::bridges::{BridgePlan, FAMILY};
use super::gateway::Gateway;
use super::host::family::Family;
use super::host::nft::{
    Batch, Hook, TYPE_LINK, TYPE_PROTO_PORT, address_and_port, address_protocol_and_port,
};
use super::host::settings::OPENED;
use super::ingress::LINK as INGRESS;
use super::port::{Binding, PORTS, PORTS_AT};

impl Gateway {
    /// All packet rules of ours on the host, in place of what is there.
    pub(super) fn rules(&self) -> Batch {
        let mut batch = table(FAMILY);
        let bindings = self.bindings.values().flatten().map(Binding::element);
        for (map, element) in bindings.chain(self.unclaimed.iter().cloned()) {
            batch.add_elements(map, &[element]);
        }
        batch.add_set(OPENED, (TYPE_LINK, 16), None);
        batch.add_elements(OPENED, &self.settings.opened());
        for bridge in self.bridges.values() {
            of_bridge(
                &mut batch,
                &bridge.plan,
                bridge.plan.addr.trunc().into(),
                self.vxlan_port,
            );
        }
        for bridge in self.settings.bridges() {
            batch.add_rule("separate", |rule| {
                rule.arrives_by(bridge, true)
                    .leaves_by(bridge, true)
                    .accept();
            });
        }
        // The host is no router because of us.
        batch.add_rule("separate", |rule| {
            let rule = rule.arrives_by_one_of(OPENED).leaves_by(INGRESS, false);
            let links = self.links();
            let others = links
                .iter()
                .fold(rule, |rule, link| rule.leaves_by(link, false));
            others.drop();
        });
        batch
    }
}

/// A new table with the chains and the empty maps that both families have.
pub(super) fn table(family: Family) -> Batch {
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
        batch.spare_ipv6_loopback(chain);
        batch.add_rule(chain, |rule| {
            rule.is_local(true)
                .load_address_protocol_and_port()
                .look_up((PORTS_AT, None))
                .translate(true);
        });
        batch.add_rule(chain, |rule| {
            rule.is_local(true)
                .load_protocol_and_port()
                .look_up((PORTS, None))
                .translate(true);
        });
    }
    batch.add_chain("separate", hook("filter", 2, 0));
    batch.add_chain("leave", hook("nat", 4, 100));
    batch.add_chain("translated", hook("filter", 4, 200));
    batch
}

/// The rules of a bridge whose containers have addresses of `net`.
pub(super) fn of_bridge(
    batch: &mut Batch,
    bridge: &BridgePlan,
    net: IpNet,
    vxlan_port: Option<u16>,
) {
    // By this port of any node a container could write frames into a plain overlay, under any address.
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
        // Nor may it leave from that port: frames of other nodes would be taken for answers, and handed to it.
        batch.add_rule("translated", |rule| {
            rule.protocol(libc::IPPROTO_UDP as u8)
                .source_port(port)
                .arrives_by(&bridge.link, true)
                .leaves_by(&bridge.link, false)
                .drop();
        });
    }
    guard(batch, bridge, net);
    separate(batch, bridge);
    leave(batch, bridge, net);
}

fn guard(batch: &mut Batch, bridge: &BridgePlan, net: IpNet) {
    let loopback = batch.family.loopback();
    // The host's loopback is not the containers' business.
    batch.add_rule("guard", |rule| {
        rule.arrives_by(&bridge.link, true)
            .destination_in(loopback)
            .drop();
    });
    // Nobody outside has a reason to know the addresses behind the bridge, the bridge's own included.
    batch.add_rule("guard", |rule| {
        rule.arrives_by(&bridge.link, false)
            .arrives_by("lo", false)
            .destination_in(net)
            .drop();
    });
}

fn separate(batch: &mut Batch, bridge: &BridgePlan) {
    let link = bridge.link.as_str();
    if bridge.apart {
        // Only seen where br_netfilter shows bridged packets to these hooks; elsewhere the ports are isolated.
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
            .is_unasked()
            .drop();
    });
    // An answer that belongs to no connection cannot be translated back: it would come from a stranger.
    batch.add_rule("separate", |rule| {
        let rule = rule.arrives_by(link, true);
        // What containers say to each other is not translated, and none of our business.
        let rule = match bridge.is_gateway() {
            true => rule,
            false => rule.leaves_by(link, false),
        };
        rule.is_invalid().drop();
    });
}

/// To the outside; from the host itself (also from 127.0.0.1); and from one container to another's port.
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
        // Docker shows a container which of its addresses the host calls from, where that can be answered.
        let rule = match bridge.is_gateway() {
            true => rule.is_local(false),
            false => rule.source_in(loopback),
        };
        rule.masquerade();
    });
    batch.add_rule("leave", |rule| {
        rule.source_in(net)
            .leaves_by(link, true)
            .is_translated()
            .masquerade();
    });
}
