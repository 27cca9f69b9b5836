//! Lists the outbound connections of a namespace that have recently ended.
//!
//! A connection's last packet restarts the timeout of its conntrack entry, so the time that remains
//! tells how long ago that was.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr};

use super::client::Nft;
use super::conntrack::{Flow, read_timeout};
use crate::host::route::Route;

/// The names of the sysctls that hold the timeouts of ended flows.
const SYN_SENT: &str = "tcp_timeout_syn_sent";
const LAST_ACK: &str = "tcp_timeout_last_ack";
const TIME_WAIT: &str = "tcp_timeout_time_wait";
const CLOSE: &str = "tcp_timeout_close";
const UDP: &str = "udp_timeout";
const UDP_STREAM: &str = "udp_timeout_stream";

/// A TCP connection that is closed or was never answered, or a UDP flow.
#[derive(Clone, Copy, Debug)]
pub struct EndedFlow {
    /// The destination before DNAT.
    pub destination: SocketAddr,
    /// Whole seconds since the last packet.
    pub age: u32,
    /// The age at which the kernel drops the entry.
    pub timeout: u32,
}

/// Lists the flows from the calling thread's namespace to others that ended less than `age_max`
/// seconds ago.
pub fn ended_flows(age_max: u32) -> io::Result<Vec<EndedFlow>> {
    let nft = Nft::open()?;
    if nft.count_flows()? == 0 {
        return Ok(Vec::new());
    }
    let own = Route::open()?.addresses()?;
    let is_own = |addr: IpAddr| addr.is_loopback() || own.iter().any(|(_, own)| own.addr() == addr);
    let mut timeouts = BTreeMap::new();
    for name in [SYN_SENT, LAST_ACK, TIME_WAIT, CLOSE, UDP, UDP_STREAM] {
        timeouts.insert(name, read_timeout(name)?);
    }
    nft.flows(|flow| {
        let timeout = *timeouts.get(timeout_name(&flow)?)?;
        // The kernel rounds the remaining time down.
        let age = timeout.saturating_sub(flow.seconds_left?).saturating_sub(1);
        let is_outbound = is_own(flow.source) && !is_own(flow.destination);
        (is_outbound && age < age_max).then_some(EndedFlow {
            destination: SocketAddr::new(flow.destination, flow.port),
            age,
            timeout,
        })
    })
}

/// Returns the timeout that applies to `flow`; `None` if it is still open or neither TCP nor UDP.
fn timeout_name(flow: &Flow<'_>) -> Option<&'static str> {
    if i32::from(flow.protocol) == libc::IPPROTO_UDP {
        return Some(if flow.is_assured { UDP_STREAM } else { UDP });
    }
    // The numbers are those of the kernel's `enum tcp_conntrack`.
    match flow.tcp_state? {
        1 => Some(SYN_SENT),
        6 => Some(LAST_ACK),
        7 => Some(TIME_WAIT),
        8 => Some(CLOSE),
        _ => None,
    }
}
