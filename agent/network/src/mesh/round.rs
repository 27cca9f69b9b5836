//! Sends one round of the pings that measure the paths to other nodes.

use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::monitor::Sockets;

/// One round of pings to other nodes, over either plain VXLAN or WireGuard.
pub struct Round {
    pub(super) encrypted: bool,
    pub(super) sockets: Arc<Sockets>,
    /// `full` is the largest container packet and `more` is the padding added to a probe, in bytes.
    pub(super) full: u32,
    pub(super) more: u32,
    /// The probe sizes for each node.
    pub(super) sizes: Vec<(Ipv4Addr, Vec<u32>)>,
    pub(super) timeout: Duration,
    pub(super) sent: Instant,
    pub(super) answers: Vec<Option<Duration>>,
}

impl Round {
    /// Whether no probe is due.
    pub fn is_empty(&self) -> bool {
        self.sizes.iter().all(|(_, sizes)| sizes.is_empty())
    }

    /// Sends the probes and waits for the replies.
    pub fn run(mut self) -> io::Result<Self> {
        let probes = self.sizes.iter().flat_map(|(addr, sizes)| {
            sizes
                .iter()
                .map(|size| (IpAddr::V4(*addr), size + self.more))
        });
        let probes: Vec<_> = probes.collect();
        self.sent = Instant::now();
        self.answers = self.sockets.rounds.ping(&probes, self.timeout)?;
        Ok(self)
    }
}
