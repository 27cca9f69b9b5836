//! Counts the requests that reach a container, in its own network namespace, whatever their protocol.
//!
//! A request is what a caller writes at once: a TCP segment with the flag PSH, or a datagram. So requests on a connection
//! that is kept open count too. Answers to the container's own calls do not: they come to the ports that the kernel picks.

use std::fs::{self, File};
use std::io;
use std::ops::RangeInclusive;
use std::os::fd::AsFd as _;
use std::os::unix::fs::MetadataExt as _;
use std::time::Duration;

use super::host::family::Family;
use super::host::netns::run_in;
use super::host::nft::{Batch, Hook, Nft, TYPE_PROTO_PORT};

const TABLE: &str = "swarm-requests";
/// Of its chain, and of its counters.
const NAME: &str = "requests";
/// Below `ip_local_port_range`.
const SERVED: RangeInclusive<u16> = 1..=32767;
/// Ports with a counter, and for how long one stays that is not used.
const PORTS_MAX: u32 = 1024;
const IDLE_MAX: Duration = Duration::from_secs(3600);

fn rules(family: Family) -> Batch {
    let mut batch = Batch::of(family, TABLE);
    batch.add_table();
    batch.add_counters(NAME, (TYPE_PROTO_PORT, 8), PORTS_MAX, IDLE_MAX);
    // After the network's policy: what that refuses is no request.
    batch.add_chain(
        NAME,
        Some(Hook {
            kind: "filter",
            hook: libc::NF_INET_LOCAL_IN as u32,
            priority: 10,
        }),
    );
    batch.add_rule(NAME, |rule| {
        rule.arrives_by("lo", true).accept();
    });
    batch.add_rule(NAME, |rule| {
        rule.is_pushed()
            .destination_ports(&SERVED)
            .load_protocol_and_port()
            .count_in(NAME);
    });
    batch.add_rule(NAME, |rule| {
        rule.protocol(libc::IPPROTO_UDP as u8)
            .destination_ports(&SERVED)
            .load_protocol_and_port()
            .count_in(NAME);
    });
    batch
}

/// Requests to the network of this process since the first call. Blocking. The counters go with the namespace.
pub(crate) fn count(pid: i32) -> io::Result<u64> {
    let netns = File::open(format!("/proc/{pid}/ns/net"))?;
    if netns.metadata()?.ino() == fs::metadata("/proc/self/ns/net")?.ino() {
        return Err(io::Error::other("it is on the host's network"));
    }
    let nft = run_in(Some(netns.as_fd()), Nft::open)?;
    let of = |family, number| -> io::Result<u64> {
        if nft.rules(number as u8, TABLE)?.is_empty() {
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
