//! Deletes stale connection tracking entries.

use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;

use super::client::Nft;
use super::protocol::header;
use crate::host::family::{Family, address};
use crate::host::netlink::{ACK, DUMP, Request, attribute, ignore_gone};

/// `CTA_TUPLE_ORIG`: the conntrack tuple of the original direction.
const ORIGINAL: u16 = 1;
/// `CTA_TUPLE_REPLY`: the conntrack tuple of the reply direction.
const REPLY: u16 = 2;
/// `CTA_STATUS`, and its bit `IPS_SEEN_REPLY`.
const STATUS: u16 = 3;
const SEEN_REPLY: u32 = 1 << 1;

/// A conntrack entry.
#[derive(Debug)]
pub(crate) struct Flow<'a> {
    /// The IP protocol number, such as `IPPROTO_TCP`.
    pub protocol: u8,
    /// The original destination address, before DNAT.
    pub destination: IpAddr,
    /// The original destination port; 0 if the protocol has none.
    pub port: u16,
    /// The source address of replies: the destination after DNAT.
    pub reply_source: IpAddr,
    /// Whether a packet has been seen in the reply direction.
    has_reply: bool,
    /// The reply tuple, which identifies the entry to delete. The original tuple could match the
    /// wrong entry, because a new connection to another backend may already have reused it.
    tuple: &'a [u8],
}

impl Flow<'_> {
    /// Whether the flow was balanced to a backend that has not replied. Without its entry, a
    /// retransmitted SYN is balanced again.
    pub fn is_unanswered(&self) -> bool {
        !self.has_reply && self.reply_source != self.destination
    }
}

/// Parses a conntrack entry from a dump.
pub(crate) fn parse_connection(payload: &[u8]) -> Option<Flow<'_>> {
    let body = payload.get(4..)?;
    let original = attribute(body, ORIGINAL)?;
    let answer = attribute(body, REPLY)?;
    // The attribute type of an IPv6 address is that of the IPv4 address plus 2.
    let addr = |tuple: &[u8], which: u16| {
        let both = attribute(tuple, 1)?;
        address(attribute(both, which).or_else(|| attribute(both, which + 2))?)
    };
    let above = attribute(original, 2)?;
    let port = attribute(above, 3).and_then(|port| port.try_into().ok());
    let status = attribute(body, STATUS).and_then(|status| status.try_into().ok());
    Some(Flow {
        protocol: *attribute(above, 1)?.first()?,
        destination: addr(original, 2)?,
        port: port.map_or(0, u16::from_be_bytes),
        reply_source: addr(answer, 1)?,
        has_reply: status.is_none_or(|status| u32::from_be_bytes(status) & SEEN_REPLY != 0),
        tuple: answer,
    })
}

impl Nft {
    /// Returns the number of conntrack entries in this namespace.
    pub(super) fn count_flows(&self) -> io::Result<u32> {
        const GET_STATS: u16 = (1 << 8) | 5;
        const ENTRIES: u16 = 1;
        let mut request = Request::default();
        request.message(GET_STATS, ACK, &header(0, 0));
        let found = self.socket.dump(&request, |payload| {
            let count = attribute(payload.get(4..)?, ENTRIES)?.try_into().ok()?;
            Some(u32::from_be_bytes(count))
        })?;
        let count = found.first().copied();
        count.ok_or_else(|| {
            io::Error::other("the kernel did not report the number of conntrack entries")
        })
    }

    /// Deletes the conntrack entries of UDP flows that reached these ports before they had a DNAT
    /// rule. Such flows would otherwise bypass the new rule.
    pub fn delete_udp_flows(&self, ports: &BTreeSet<u16>) -> io::Result<()> {
        if ports.is_empty() {
            return Ok(());
        }
        self.delete_flows(|flow| {
            i32::from(flow.protocol) == libc::IPPROTO_UDP
                && flow.reply_source == flow.destination
                && ports.contains(&flow.port)
        })
    }

    /// Deletes the conntrack entries for which `stale(protocol, original destination, reply
    /// source)` is true.
    pub fn delete_connections(&self, stale: impl Fn(u8, IpAddr, IpAddr) -> bool) -> io::Result<()> {
        self.delete_flows(|flow| stale(flow.protocol, flow.destination, flow.reply_source))
    }

    /// Deletes the conntrack entries for which `stale` is true.
    pub(crate) fn delete_flows(&self, stale: impl Fn(&Flow<'_>) -> bool) -> io::Result<()> {
        const GET: u16 = (1 << 8) | 1;
        const DELETE: u16 = (1 << 8) | 2;
        // Skip the dump if there are no entries: it scans the conntrack table that all namespaces
        // share, which takes milliseconds.
        if self.count_flows()? == 0 {
            return Ok(());
        }
        let mut request = Request::default();
        request.message(GET, DUMP, &header(0, 0));
        let found = self.socket.dump(&request, |payload| {
            let flow = parse_connection(payload)?;
            stale(&flow).then(|| (Family::of(flow.destination), flow.tuple.to_vec()))
        })?;
        for (family, tuple) in found {
            let mut request = Request::default();
            request
                .message(DELETE, ACK, &header(family.number(), 0))
                .attr(REPLY | 0x8000, &tuple);
            ignore_gone(self.socket.call(&request))?;
        }
        Ok(())
    }
}
