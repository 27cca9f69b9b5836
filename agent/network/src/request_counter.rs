//! Counts the requests that reach a container, with nftables counters in its network namespace.
//!
//! A request is one write by a client: a TCP segment with the PSH flag, or a UDP datagram. So
//! requests on keep-alive connections count too, whatever the application protocol. Responses to
//! the container's outbound requests do not count, because they arrive on ephemeral ports.

use std::io;
use std::ops::RangeInclusive;
use std::os::fd::AsFd as _;
use std::time::Duration;

use swarm_proto::defaults::INGRESS_LINK;

use crate::host::family::Family;
use crate::host::netns::{own_namespace_of, run_in};
use crate::host::nft::{Batch, Hook, Nft, Rule, TYPE_PROTO_PORT};

const TABLE: &str = "swarm-requests";
/// The name of the chain and of the counter set.
const NAME: &str = "requests";
/// The name of the chain that counts the requests which the container forwards.
const FORWARDED: &str = "forwarded";
/// The number of rules in both chains.
const RULES: usize = 7;
/// The ports that are counted: those below the default `ip_local_port_range`.
const SERVED: RangeInclusive<u16> = 1..=32767;
/// Maximum number of port counters. A counter expires after [`IDLE_MAX`] without requests.
const PORTS_MAX: u32 = 1024;
const IDLE_MAX: Duration = Duration::from_secs(3600);

fn rules(family: Family) -> Batch {
    let mut batch = Batch::of(family, TABLE);
    batch.add_table();
    batch.add_counters(NAME, (TYPE_PROTO_PORT, 8), PORTS_MAX, IDLE_MAX);
    // Run after the network policy, so that denied packets are not counted.
    for (chain, hook) in [
        (NAME, libc::NF_INET_LOCAL_IN),
        (FORWARDED, libc::NF_INET_FORWARD),
    ] {
        batch.add_chain(chain, Some(Hook::filter(hook, 10)));
        batch.flush_chain(chain);
    }
    batch.add_rule(NAME, |rule| {
        rule.arrives_by("lo", true).accept();
    });
    for protocol in [libc::IPPROTO_TCP, libc::IPPROTO_UDP] {
        let is_request = |rule: &mut Rule<'_>| {
            match protocol {
                libc::IPPROTO_TCP => rule.is_pushed(),
                _ => rule.protocol(protocol as u8),
            };
        };
        batch.add_rule(NAME, |rule| {
            is_request(rule);
            rule.destination_ports(&SERVED)
                .load_protocol_and_port()
                .count_in(NAME);
        });
        // Count what arrives from the container's networks, not what clients behind it send out.
        for links in ["eth", INGRESS_LINK] {
            batch.add_rule(FORWARDED, |rule| {
                is_request(rule);
                rule.arrives_by_prefix(links)
                    .is_original_direction(true)
                    .load_protocol_and_port()
                    .count_in(NAME);
            });
        }
    }
    batch
}

/// Returns the number of requests that the network namespace of `pid` has received since the first
/// call for it. Blocks the thread. The counters are removed with the namespace.
pub fn count(pid: i32) -> io::Result<u64> {
    let netns = own_namespace_of(pid)?.ok_or_else(|| {
        io::Error::other("cannot count the requests of a container that uses host networking")
    })?;
    let nft = run_in(Some(netns.as_fd()), Nft::open)?;
    let of = |family, number| -> io::Result<u64> {
        if nft.rules(number as u8, TABLE)?.len() != RULES {
            nft.commit(rules(family))?;
        }
        Ok(nft
            .counts(family, TABLE, NAME)?
            .iter()
            .map(|(_, count)| count)
            .sum())
    };
    // A kernel may have no IPv6.
    Ok(of(Family::V4, libc::NFPROTO_IPV4)? + of(Family::V6, libc::NFPROTO_IPV6).unwrap_or(0))
}
