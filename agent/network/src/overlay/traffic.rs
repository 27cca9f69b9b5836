//! Detects whether an overlay sends traffic to other nodes, at no cost per packet.

use std::fs::File;
use std::io::{self, Read as _, Seek as _};

use crate::host::netns::{self, Netns};

/// Reads the transmit counters of an overlay's VXLAN devices.
#[derive(Debug)]
pub struct TrafficMeter {
    /// `/proc/net/dev` of the overlay's namespace.
    counters: File,
    packets: u64,
}

impl TrafficMeter {
    pub fn open(netns: &Netns) -> io::Result<Self> {
        let open = || File::open("/proc/thread-self/net/dev");
        Ok(Self {
            counters: netns::run_in(Some(netns.fd()), open)?,
            packets: 0,
        })
    }

    /// Whether the devices whose names start with `prefix` have sent a packet since the last call.
    pub fn has_sent(&mut self, prefix: &str) -> io::Result<bool> {
        let mut text = Vec::with_capacity(4096);
        self.counters.rewind()?;
        self.counters.read_to_end(&mut text)?;
        let packets = sent_packets(&String::from_utf8_lossy(&text), prefix);
        Ok(std::mem::replace(&mut self.packets, packets) != packets)
    }
}

/// Sums the packets that the matching devices have sent or failed to send. Sending fails if the
/// host has no route to the other node.
fn sent_packets(counters: &str, prefix: &str) -> u64 {
    /// The index of the transmitted packets in a line. The transmit errors follow them.
    const TX_PACKETS: usize = 9;
    (counters.lines())
        .filter_map(|line| line.trim_start().strip_prefix(prefix)?.split_once(':'))
        .flat_map(|(_, columns)| columns.split_whitespace().skip(TX_PACKETS).take(2))
        .filter_map(|count| count.parse().ok())
        .fold(0, u64::wrapping_add)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_transmit_counters_of_matching_devices_count() {
        let counters = "Inter-|   Receive |  Transmit
   br0: 900 9 0 0 0 0 0 0 900 9 0 0 0 0 0 0
vx001000: 500 5 0 0 0 0 0 0 300 3 1 7 0 0 0 0
vx001001:12345678 5 0 0 0 0 0 0 2000 20 0 0 0 0 0 0";
        assert_eq!(sent_packets(counters, "vx"), 24);
    }
}
