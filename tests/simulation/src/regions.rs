//! Spreads the hosts of every fourth seed over regions, and draws the paths between the regions.

use std::collections::BTreeMap;

use crate::rng::Rng;
use crate::units::{HostId, MILLI};

/// The path between two regions, the same in both directions. Times are in nanoseconds.
#[derive(Clone, Copy, Debug)]
pub struct Distance {
    round_trip: u64,
    /// Upper bound of a further, random time per round trip.
    jitter: u64,
    /// Packet loss in parts per million, which no healing ends.
    pub loss: u64,
    /// Bandwidth from one host to another, in Mbit/s.
    pub mbit: u64,
}

impl Distance {
    /// Returns the longest round trip of packets that are neither lost nor queued.
    pub fn round_trip_max(self) -> u64 {
        self.round_trip + self.jitter
    }

    /// Draws the transit time of one packet.
    pub fn one_way(self, rng: &mut Rng) -> u64 {
        (self.round_trip + rng.below(self.jitter)) / 2
    }
}

/// The regions of a seed. Hosts are dealt to them in turn.
#[derive(Debug)]
pub struct Regions {
    count: usize,
    /// By pair of regions, the lower one first.
    distances: BTreeMap<(usize, usize), Distance>,
}

impl Regions {
    /// Draws the regions of a seed.
    pub fn new(seed: u64) -> Self {
        let mut rng = Rng::new(seed, "regions");
        let count = match seed % 4 {
            0 => rng.between(2, 5) as usize,
            _ => 1,
        };
        let mut distances = BTreeMap::new();
        for high in 0..count {
            for low in 0..high {
                let round_trip = rng.between(10, 300) * MILLI;
                let distance = Distance {
                    round_trip,
                    jitter: rng.below(round_trip / 5),
                    loss: rng.weighted(&[(0, 2), (1_000, 1), (10_000, 1)]),
                    mbit: rng.weighted(&[(20, 1), (100, 1), (1000, 1)]),
                };
                distances.insert((low, high), distance);
            }
        }
        Self { count, distances }
    }

    /// Returns the path between two hosts; `None` within a region.
    pub fn between(&self, one: HostId, other: HostId) -> Option<Distance> {
        let (one, other) = (one % self.count, other % self.count);
        self.distances
            .get(&(one.min(other), one.max(other)))
            .copied()
    }

    /// Returns the longest round trip between regions; 0 if there is only one.
    pub fn round_trip_max(&self) -> u64 {
        let all = self.distances.values().map(|it| it.round_trip_max());
        all.max().unwrap_or(0)
    }
}
