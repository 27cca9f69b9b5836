//! Finds the TCP connections that a namespace forwards to servers behind it. They have no socket in
//! the namespace, so only conntrack knows them.

use std::io;
use std::net::IpAddr;
use std::ops::RangeInclusive;
use std::time::Duration;

use super::client::Nft;
use super::conntrack::read_timeout;
use crate::host::route::Route;

/// Conntrack's TCP states from SYN_RECV to CLOSE_WAIT, in which a side can still send data.
const OPEN: RangeInclusive<u8> = 2..=5;
const ESTABLISHED: u8 = 3;

/// Counts the open TCP connections that are DNATed from an address of the calling thread's
/// namespace to one outside it, except those that have been idle for longer than `idle_max`.
pub fn count_forwarded(idle_max: Duration) -> io::Result<usize> {
    let nft = Nft::open()?;
    if nft.count_flows()? == 0 {
        return Ok(0);
    }
    let own = Route::open()?.addresses()?;
    let is_own = |addr: IpAddr| addr.is_loopback() || own.iter().any(|(_, own)| own.addr() == addr);
    // Each packet restarts the entry's timeout, with a shorter one while data is unacknowledged.
    let idle = timeout("unacknowledged")? + Duration::from_secs(1)
        ..timeout("established")?.saturating_sub(idle_max);
    let found = nft.flows(|flow| {
        let (state, left) = (
            flow.tcp_state?,
            Duration::from_secs(flow.seconds_left?.into()),
        );
        let is_open = OPEN.contains(&state) && !(state == ESTABLISHED && idle.contains(&left));
        (is_open && is_own(flow.destination) && !is_own(flow.reply_source)).then_some(())
    })?;
    Ok(found.len())
}

/// Reads the namespace's conntrack timeout for a TCP state.
fn timeout(state: &str) -> io::Result<Duration> {
    let seconds = read_timeout(&format!("tcp_timeout_{state}"))?;
    Ok(Duration::from_secs(seconds.into()))
}
