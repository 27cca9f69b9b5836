//! Parses connection tracking entries, and deletes stale ones.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, SocketAddr};

use super::client::Nft;
use super::protocol::header;
use crate::host::family::{Family, address};
use crate::host::netlink::{ACK, DUMP, Request, attribute, ignore_gone};
use crate::host::netns::read_sysctl;
use crate::host::reset::Survivor;

/// `CTA_TUPLE_ORIG`: the conntrack tuple of the original direction.
const ORIGINAL: u16 = 1;
/// `CTA_TUPLE_REPLY`: the conntrack tuple of the reply direction.
const REPLY: u16 = 2;
/// `CTA_STATUS`, and its bits `IPS_SEEN_REPLY` and `IPS_ASSURED`.
const STATUS: u16 = 3;
const SEEN_REPLY: u32 = 1 << 1;
const ASSURED: u32 = 1 << 2;
/// `CTA_PROTOINFO`, which holds `CTA_PROTOINFO_TCP` and in that `CTA_PROTOINFO_TCP_STATE`.
const PROTOCOL_INFO: u16 = 4;
const TCP_INFO: u16 = 1;
const TCP_STATE: u16 = 1;
const TCP_ESTABLISHED: u8 = 3;
const TCP_TIME_WAIT: u8 = 7;
const TCP_CLOSE: u8 = 8;
/// `CTA_TIMEOUT`.
const TIMEOUT: u16 = 7;

/// A conntrack entry.
#[derive(Debug)]
pub(crate) struct Flow<'a> {
    /// The IP protocol number, such as `IPPROTO_TCP`.
    pub protocol: u8,
    /// The original source address.
    pub source: IpAddr,
    /// The original destination address, before DNAT.
    pub destination: IpAddr,
    /// The original destination port; 0 if the protocol has none.
    pub port: u16,
    /// The source address of replies: the destination after DNAT.
    pub reply_source: IpAddr,
    /// The destination of replies: the source after SNAT.
    reply_destination: SocketAddr,
    /// The source ports of both directions.
    source_ports: [u16; 2],
    /// Conntrack's state of a TCP connection.
    pub tcp_state: Option<u8>,
    /// The time until the entry expires, unless another packet arrives.
    pub seconds_left: Option<u32>,
    /// Whether the flow is established; for UDP, whether it has the longer timeout of a stream.
    pub is_assured: bool,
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

    /// Returns the remaining end of an open TCP connection, if the other one is in `lost`.
    pub fn survivor(&self, lost: &BTreeSet<IpAddr>) -> Option<Survivor> {
        let client = self.client()?;
        let server = Survivor {
            addr: self.server(),
            peer: self.reply_destination,
        };
        if lost.contains(&self.reply_source) {
            Some(client)
        } else {
            lost.contains(&self.source).then_some(server)
        }
    }

    /// Returns the client's end of an open TCP connection.
    pub fn client(&self) -> Option<Survivor> {
        let open = TCP_ESTABLISHED..TCP_TIME_WAIT;
        self.tcp_state.filter(|state| open.contains(state))?;
        Some(Survivor {
            addr: (self.source, self.source_ports[0]).into(),
            peer: (self.destination, self.port).into(),
        })
    }

    /// Returns the destination after DNAT.
    pub fn server(&self) -> SocketAddr {
        (self.reply_source, self.source_ports[1]).into()
    }

    /// Whether this is a TCP connection that neither end has closed.
    pub fn is_established(&self) -> bool {
        self.tcp_state == Some(TCP_ESTABLISHED)
    }

    /// Whether this is a closed TCP connection of the namespace to itself, such as a health check.
    pub fn is_closed_loop(&self) -> bool {
        matches!(self.tcp_state, Some(TCP_TIME_WAIT | TCP_CLOSE))
            && [self.destination, self.reply_source] == [self.source; 2]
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
    let port = |tuple: &[u8], which: u16| {
        let port = attribute(tuple, 2).and_then(|ports| attribute(ports, which)?.try_into().ok());
        port.map_or(0, u16::from_be_bytes)
    };
    let number = |which| Some(u32::from_be_bytes(attribute(body, which)?.try_into().ok()?));
    let status = number(STATUS);
    let tcp = attribute(body, PROTOCOL_INFO).and_then(|info| attribute(info, TCP_INFO));
    Some(Flow {
        protocol: *attribute(above, 1)?.first()?,
        source: addr(original, 1)?,
        destination: addr(original, 2)?,
        port: port(original, 3),
        reply_destination: (addr(answer, 2)?, port(answer, 3)).into(),
        source_ports: [port(original, 2), port(answer, 2)],
        reply_source: addr(answer, 1)?,
        tcp_state: tcp.and_then(|tcp| attribute(tcp, TCP_STATE)?.first().copied()),
        seconds_left: number(TIMEOUT),
        is_assured: status.is_some_and(|status| status & ASSURED != 0),
        has_reply: status.is_none_or(|status| status & SEEN_REPLY != 0),
        tuple: answer,
    })
}

/// Reads a conntrack timeout of the calling thread's namespace, such as `udp_timeout`, in seconds.
pub(super) fn read_timeout(name: &str) -> io::Result<u32> {
    let seconds = read_sysctl(&format!("netfilter/nf_conntrack_{name}"))?;
    seconds.parse().map_err(io::Error::other)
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

    /// Returns what `select` makes of each conntrack entry in this namespace.
    pub(super) fn flows<T>(
        &self,
        mut select: impl FnMut(Flow<'_>) -> Option<T>,
    ) -> io::Result<Vec<T>> {
        const GET: u16 = (1 << 8) | 1;
        let mut request = Request::default();
        request.message(GET, DUMP, &header(0, 0));
        self.socket
            .dump(&request, |payload| select(parse_connection(payload)?))
    }

    /// Returns the server's end of each open TCP connection in this namespace.
    pub fn servers(&self) -> io::Result<BTreeSet<SocketAddr>> {
        if self.count_flows()? == 0 {
            return Ok(BTreeSet::new());
        }
        let servers = self.flows(|flow| flow.client().map(|_| flow.server()))?;
        Ok(servers.into_iter().collect())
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
    pub(crate) fn delete_flows(&self, mut stale: impl FnMut(&Flow<'_>) -> bool) -> io::Result<()> {
        const DELETE: u16 = (1 << 8) | 2;
        // Skip the dump if there are no entries: it scans the conntrack table that all namespaces
        // share, which takes milliseconds.
        if self.count_flows()? == 0 {
            return Ok(());
        }
        let found = self.flows(|flow| {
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
