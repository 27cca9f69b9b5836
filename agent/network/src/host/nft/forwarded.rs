//! Finds the TCP connections that a namespace forwards to servers behind it. They have no socket in
//! the namespace, so only conntrack knows them.

use std::io;
use std::net::IpAddr;
use std::ops::RangeInclusive;
use std::time::Duration;

use super::client::Nft;
use super::conntrack::parse_connection;
use super::protocol::header;
use crate::host::netlink::{DUMP, Request, attribute};
use crate::host::netns::read_sysctl;
use crate::host::route::Route;

/// Conntrack's TCP states from SYN_RECV to CLOSE_WAIT, in which a side can still send data.
const OPEN: RangeInclusive<u8> = 2..=5;
const ESTABLISHED: u8 = 3;

/// Counts the open TCP connections that are DNATed from an address of the calling thread's
/// namespace to one outside it, except those that have been idle for longer than `idle_max`.
pub fn count_forwarded(idle_max: Duration) -> io::Result<usize> {
    const GET: u16 = (1 << 8) | 1;
    let nft = Nft::open()?;
    if nft.count_flows()? == 0 {
        return Ok(0);
    }
    let own = Route::open()?.addresses()?;
    let is_own = |addr: IpAddr| addr.is_loopback() || own.iter().any(|(_, own)| own.addr() == addr);
    // Each packet restarts the entry's timeout, with a shorter one while data is unacknowledged.
    let idle = timeout("unacknowledged")? + Duration::from_secs(1)
        ..timeout("established")?.saturating_sub(idle_max);
    let mut request = Request::default();
    request.message(GET, DUMP, &header(0, 0));
    let found = nft.socket.dump(&request, |payload| {
        let (flow, (state, left)) = (parse_connection(payload)?, parse_tcp(payload)?);
        let is_open = OPEN.contains(&state) && !(state == ESTABLISHED && idle.contains(&left));
        (is_open && is_own(flow.destination) && !is_own(flow.reply_source)).then_some(())
    })?;
    Ok(found.len())
}

/// Reads the namespace's conntrack timeout for a TCP state.
fn timeout(state: &str) -> io::Result<Duration> {
    let seconds = read_sysctl(&format!("netfilter/nf_conntrack_tcp_timeout_{state}"))?;
    seconds
        .parse()
        .map(Duration::from_secs)
        .map_err(io::Error::other)
}

/// Parses the state and the remaining lifetime of a conntrack entry; `None` unless it is TCP.
fn parse_tcp(payload: &[u8]) -> Option<(u8, Duration)> {
    const PROTOCOL_INFO: u16 = 4;
    const TCP: u16 = 1;
    const STATE: u16 = 1;
    const TIMEOUT: u16 = 7;
    let body = payload.get(4..)?;
    let tcp = attribute(attribute(body, PROTOCOL_INFO)?, TCP)?;
    let left = u32::from_be_bytes(attribute(body, TIMEOUT)?.try_into().ok()?);
    Some((
        *attribute(tcp, STATE)?.first()?,
        Duration::from_secs(left.into()),
    ))
}
