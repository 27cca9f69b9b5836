//! Builds the nftables rules that record a connection's path and mark its packets with it.
//!
//! The path is a conntrack label, so the connection mark remains the host's. The packet mark is set
//! by the last chain before routing and cleared by the first one after it: no other chain can
//! overwrite it, and no tunnel inherits it.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::{IpNet, Ipv6Net};
use swarm_proto::defaults::INGRESS_LINK as INGRESS;

use super::plan::{Evidence, PATHS_MAX, Path, Plan};
use crate::host::family::Family;
use crate::host::marks;
use crate::host::nft::{Batch, Hook, REPLIES_TABLE};

/// The label of connections from outside the host, whether or not a path leads back to the client.
const EXTERNAL: u8 = 127;
/// The label of the path in slot 0.
const FIRST_PATH: u8 = EXTERNAL - PATHS_MAX as u8;
/// The MTU from which a client's own maximum segment size is trusted.
const ETHERNET_MTU: u32 = 1500;
/// The IPv6 addresses that are valid on one link only.
const LINK_LOCAL: Ipv6Net = Ipv6Net::new_assert(Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 0), 10);

/// Returns a batch that replaces the table. Clients in the subnet of an entry in `overlaps` are
/// masqueraded when they connect to the container with that entry's address.
pub fn table(family: Family, plan: &Plan, overlaps: &BTreeSet<(IpAddr, IpNet)>) -> Batch {
    let mut batch = Batch::of(family, REPLIES_TABLE);
    batch.replace_table();
    add_disguise(&mut batch, plan);
    for path in &plan.paths {
        add_path(&mut batch, path);
    }
    add_choice(&mut batch, plan);
    add_marking(&mut batch, plan);
    add_local_clients(&mut batch, plan);
    add_restoring(&mut batch);
    if plan.has_proxy {
        add_proxy(&mut batch);
    }
    if !overlaps.is_empty() {
        batch.add_chain("leave", Some(Hook::nat(libc::NF_INET_POST_ROUTING, 100)));
    }
    for (container, subnet) in overlaps {
        batch.add_rule("leave", |rule| {
            rule.destination(*container)
                .source_in(*subnet)
                .is_dnat()
                .masquerade();
        });
    }
    batch
}

/// Adds the base chain that marks the packets of published ports.
fn add_marking(batch: &mut Batch, plan: &Plan) {
    batch.add_chain("follow", None);
    for path in &plan.paths {
        batch.add_rule("follow", |rule| {
            rule.has_label(FIRST_PATH + path.slot, true)
                .goto(&chain_of(path));
        });
    }
    batch.add_chain("published", None);
    batch.add_rule("published", |rule| {
        rule.has_label(EXTERNAL, true).jump("follow");
    });
    // The destination tells our connections from those that other programs have translated.
    for subnet in &plan.own_subnets {
        batch.add_rule("published", |rule| {
            rule.is_original_direction(true)
                .destination_in(*subnet)
                .goto("choose");
        });
    }
    // Connections from containers, and those that are older than this table, use the main table.
    batch.add_rule("published", |rule| {
        rule.arrives_by(INGRESS, true)
            .has_label(EXTERNAL, false)
            .is_for_another_host()
            .mark(marks::UNRECORDED);
    });
    batch.add_chain(
        "before-routing",
        Some(Hook::filter(libc::NF_INET_PRE_ROUTING, i32::MAX)),
    );
    batch.add_rule("before-routing", |rule| {
        rule.is_dnat().goto("published");
    });
}

/// Adds the rules that keep the host's own connections to published ports, such as those of the
/// IPv6 proxy, out of a VPN that takes all its traffic. The DNAT rule marks the first packet.
fn add_local_clients(batch: &mut Batch, plan: &Plan) {
    // DNAT routes a local packet again, so the mark must be set before it.
    batch.add_chain(
        "before-dnat",
        Some(Hook::filter(libc::NF_INET_LOCAL_OUT, -102)),
    );
    for subnet in &plan.own_subnets {
        batch.add_rule("before-dnat", |rule| {
            rule.is_dnat()
                .is_original_direction(true)
                .reply_source_in(*subnet)
                .mark(marks::LOCAL_REQUEST);
        });
        // The reverse path filter needs the mark on replies.
        batch.add_rule("published", |rule| {
            rule.is_original_direction(false)
                .source_in(*subnet)
                .arrives_by(INGRESS, false)
                .is_local(true)
                .mark(marks::UNRECORDED);
        });
    }
}

/// Adds the rules that label the connections of the IPv6 proxy and mark its replies.
fn add_proxy(batch: &mut Batch) {
    // A link-local client can only be reached on its own link, and never through a router.
    batch.add_rule("before-routing", |rule| {
        rule.source_in(LINK_LOCAL.into()).accept();
    });
    batch.add_rule("before-routing", |rule| {
        rule.is_new()
            .is_local(true)
            .has_socket_marked(marks::PROXY)
            .goto("choose");
    });
    // A chain of type "route" routes a packet again if it has changed its mark.
    let output = Hook {
        kind: "route",
        ..Hook::filter(libc::NF_INET_LOCAL_OUT, i32::MAX)
    };
    batch.add_chain("reroute", Some(output));
    batch.add_rule("reroute", |rule| {
        rule.has_label(EXTERNAL, true)
            .is_original_direction(false)
            .jump("follow");
    });
    batch.add_rule("reroute", |rule| {
        rule.is_marked(marks::PROXY).mark(marks::NO_REPLY_PATH);
    });
    batch.add_chain(
        "after-rerouting",
        Some(Hook::filter(libc::NF_INET_POST_ROUTING, i32::MIN + 1)),
    );
    batch.add_rule("after-rerouting", |rule| {
        rule.is_marked(marks::ANY_REPLY_PATH)
            .has_label(EXTERNAL, true)
            .mark(marks::NO_REPLY_PATH);
    });
}

/// Adds the chain that finds the path of a request whose connection has none yet.
fn add_choice(batch: &mut Batch, plan: &Plan) {
    batch.add_chain("choose", None);
    for link in plan.own_links.iter().map(String::as_str).chain(["lo"]) {
        batch.add_rule("choose", |rule| {
            rule.arrives_by(link, true).accept();
        });
    }
    batch.add_rule("choose", |rule| {
        rule.label(EXTERNAL);
    });
    let tests = plan
        .paths
        .iter()
        .flat_map(|path| path.evidence.iter().map(move |it| (*it, path)));
    let mut tests: Vec<_> = tests.collect();
    tests.sort_by_key(|(evidence, _)| *evidence);
    for (evidence, path) in tests {
        batch.add_rule("choose", |rule| {
            let rule = rule.arrives_by(&path.link, true);
            let rule = match evidence {
                Evidence::Sender(mac) => rule.source_mac(mac),
                Evidence::Called(net) => rule.original_destination_in(net),
                Evidence::Interface => rule,
            };
            rule.jump(&clients_of(path));
        });
    }
}

/// Adds a path's chains: one labels connections from its clients, and one marks their packets.
fn add_path(batch: &mut Batch, path: &Path) {
    let (chain, clients) = (chain_of(path), clients_of(path));
    batch.add_chain(&chain, None);
    if path.mtu < ETHERNET_MTU {
        // A client behind a tunnel may not know the tunnel's MTU.
        let segment = batch.family.segment_size(path.mtu);
        batch.add_rule(&chain, |rule| {
            rule.is_syn().clamp_mss(segment);
        });
    }
    let mark = marks::reply_path(path.slot);
    batch.add_rule(&chain, |rule| {
        rule.is_dnat().mark(mark).goto("disguise");
    });
    // Requests to the proxy stay unmarked, or they could be forwarded instead of delivered.
    batch.add_rule(&chain, |rule| {
        rule.is_original_direction(false).mark(mark);
    });
    batch.add_rule(&chain, |rule| {
        rule.accept();
    });
    batch.add_chain(&clients, None);
    for subnet in &path.clients {
        batch.add_rule(&clients, |rule| {
            if subnet.prefix_len() > 0 {
                rule.source_in(*subnet);
            }
            rule.label(FIRST_PATH + path.slot).goto(&chain);
        });
    }
}

/// Adds the chain for external clients that have the address of one of our interfaces. The kernel
/// would drop their requests and keep their replies, so they are routed under a placeholder.
fn add_disguise(batch: &mut Batch, plan: &Plan) {
    let placeholder = placeholder(batch.family);
    batch.add_chain("disguise", None);
    // `nft` lists an empty set in a form that it cannot load again.
    for is_reply in [false, true]
        .into_iter()
        .filter(|_| !plan.own_addresses.is_empty())
    {
        let own = batch.add_addresses(&plan.own_addresses);
        batch.add_rule("disguise", |rule| {
            let rule = rule.is_original_direction(!is_reply);
            let rule = if is_reply {
                rule.destination_among(own)
            } else {
                rule.source_among(own)
            };
            rule.load_constant(placeholder).store_address(is_reply);
        });
    }
    batch.add_rule("disguise", |rule| {
        rule.accept();
    });
}

/// Adds the base chain that clears the mark and restores a disguised client's address.
fn add_restoring(batch: &mut Batch) {
    let placeholder = placeholder(batch.family);
    batch.add_chain("restore", None);
    batch.add_rule("restore", |rule| {
        rule.source_in(placeholder.into())
            .load_original_source()
            .store_address(false);
    });
    batch.add_rule("restore", |rule| {
        rule.destination(placeholder)
            .load_original_source()
            .store_address(true);
    });
    batch.add_chain(
        "after-routing",
        Some(Hook::filter(libc::NF_INET_FORWARD, i32::MIN + 1)),
    );
    // Other programs may use the same bits of the mark on their own connections.
    batch.add_rule("after-routing", |rule| {
        rule.is_marked(marks::ANY_REPLY_PATH)
            .has_label(EXTERNAL, true)
            .mark(marks::NO_REPLY_PATH)
            .goto("restore");
    });
    batch.add_rule("after-routing", |rule| {
        rule.is_marked(marks::UNRECORDED)
            .arrives_by(INGRESS, true)
            .mark(marks::NO_REPLY_PATH);
    });
}

/// Returns an address that no client has: the dummy address of RFC 7600, or one in the discard
/// prefix of RFC 6666.
fn placeholder(family: Family) -> IpAddr {
    match family {
        Family::V4 => Ipv4Addr::new(192, 0, 0, 8).into(),
        Family::V6 => Ipv6Addr::new(0x100, 0, 0, 0, 0, 0, 0, 8).into(),
    }
}

fn chain_of(path: &Path) -> String {
    format!("path-{}", path.slot)
}

fn clients_of(path: &Path) -> String {
    format!("clients-{}", path.slot)
}
