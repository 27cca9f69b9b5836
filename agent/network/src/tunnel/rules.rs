//! The nftables rules and sysctls that relays and detours need in the tunnel namespace.

use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;

use super::device::{DETOUR_LINK, DETOUR_PORT};
use super::relay::Relay;
use crate::host::family::Family;
use crate::host::netns::{Netns, run_in, sysctl};
use crate::host::nft::{Batch, Hook};

// The names of the tables.
const OUTSIDERS: &str = "swarm-outsiders";
const DETOUR: &str = "swarm-detour";
const RELAY: &str = "swarm-relay";

const UDP: u8 = libc::IPPROTO_UDP as u8;

/// Full-size packets cross a relay in two fragments. With the default timeout of 30 s, those whose
/// other half was lost would fill the reassembly memory.
const FRAGMENT_TIMEOUT: (&str, &str) = ("ipv4/ipfrag_time", "2");

fn empty_table(name: &'static str) -> Batch {
    let mut batch = Batch::of(Family::V4, name);
    batch.replace_table();
    batch
}

fn set_sysctls(netns: &Netns, values: &[(&str, &str)]) -> io::Result<()> {
    run_in(Some(netns.fd()), || {
        values
            .iter()
            .try_for_each(|(path, value)| sysctl(path, value))
    })
}

/// Drops the VXLAN packets of `outsiders`: the peers that share no network with this node.
pub fn exclude(netns: &Netns, outsiders: &BTreeSet<IpAddr>, vxlan_port: u16) -> io::Result<()> {
    let mut batch = empty_table(OUTSIDERS);
    if !outsiders.is_empty() {
        batch.add_chain("in", Some(Hook::filter(libc::NF_INET_LOCAL_IN, 0)));
        let set = batch.add_addresses(outsiders);
        batch.add_rule("in", |rule| {
            rule.source_among(set)
                .protocol(UDP)
                .destination_port(vxlan_port)
                .drop();
        });
    }
    netns.nft.commit(batch)
}

/// Prepares the namespace for the detour device.
pub fn allow_detours(netns: &Netns) -> io::Result<()> {
    let mut batch = empty_table(DETOUR);
    // Detours must not nest: two that use each other would loop.
    batch.add_chain("out", Some(Hook::filter(libc::NF_INET_POST_ROUTING, 0)));
    batch.add_rule("out", |rule| {
        rule.leaves_by(DETOUR_LINK, true)
            .protocol(UDP)
            .source_port(DETOUR_PORT)
            .drop();
    });
    netns.nft.commit(batch)?;
    // The two ends switch paths at different times, so accept a peer's packets on either device.
    set_sysctls(netns, &[("ipv4/conf/all/rp_filter", "2"), FRAGMENT_TIMEOUT])
}

/// Forwards the relay's ports to the detour devices of their targets, and nothing else. Established
/// flows continue without their rule.
pub fn forward(netns: &Netns, relay: &Relay) -> io::Result<()> {
    let mut batch = empty_table(RELAY);
    batch.add_chain("in", Some(Hook::nat(libc::NF_INET_PRE_ROUTING, -100)));
    for (port, target) in &relay.ports {
        batch.add_rule("in", |rule| {
            rule.protocol(UDP)
                .source_port(DETOUR_PORT)
                .destination_port(*port);
            rule.load_target(IpAddr::V4(*target), Some(DETOUR_PORT))
                .dnat(true);
        });
    }
    batch.add_chain("through", Some(Hook::filter(libc::NF_INET_FORWARD, 0)));
    batch.add_rule("through", |rule| {
        rule.is_dnat().accept();
    });
    batch.add_rule("through", |rule| {
        rule.drop();
    });
    // After a reboot, datagrams arrive before their port is forwarded. Unless they are dropped,
    // conntrack records their flow as untranslated for as long as the sender retries.
    batch.add_chain("early", Some(Hook::filter(libc::NF_INET_LOCAL_IN, 0)));
    batch.add_rule("early", |rule| {
        rule.protocol(UDP).destination_port(DETOUR_PORT).accept();
    });
    batch.add_rule("early", |rule| {
        rule.protocol(UDP).source_port(DETOUR_PORT).drop();
    });
    // The target accepts only this node's address from this node's tunnel.
    batch.add_chain("out", Some(Hook::nat(libc::NF_INET_POST_ROUTING, 100)));
    batch.add_rule("out", |rule| {
        rule.is_dnat().masquerade();
    });
    netns.nft.commit(batch)?;
    set_sysctls(netns, &[("ipv4/ip_forward", "1"), FRAGMENT_TIMEOUT])
}
