//! Decides when each frame leaves one direction of a link. Touches neither devices nor the clock.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use serde::{Deserialize, Serialize};

/// Longest wait at the rate limit. A frame that would wait longer is dropped, as by a modem.
const QUEUE_MAX: Duration = Duration::from_millis(100);
/// Limit of the bytes in flight, which bounds the memory of a link without a rate limit.
const IN_FLIGHT_MAX: usize = 128 << 20;

/// A host's connection to the switch. The default adds nothing.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Link {
    /// Time added to each round trip, half in each direction.
    pub delay: Duration,
    /// Upper bound of a further, random time per round trip. Frames stay in order.
    pub jitter: Duration,
    /// Rate limit of each direction, in Mbit/s.
    pub mbit: Option<u32>,
}

impl Link {
    /// A link that only adds `millis` milliseconds to each round trip.
    #[must_use]
    pub const fn delayed(millis: u64) -> Self {
        Self {
            delay: Duration::from_millis(millis),
            jitter: Duration::ZERO,
            mbit: None,
        }
    }
}

/// The other end of a frame's path: the last byte of its MAC address.
pub(super) type Peer = u8;

/// All that one host's relay does to its traffic.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Shape {
    pub link: Link,
    /// Further round-trip times to single peers.
    pub distances: BTreeMap<Peer, Duration>,
}

/// The frames in flight for one peer, each with its due time. Only the first may leave.
struct Lane {
    peer: Peer,
    frames: VecDeque<(Duration, Vec<u8>)>,
}

/// One direction of a link. Times count from any fixed instant.
#[derive(Default)]
pub(super) struct Shaper {
    /// One per peer, so that a distant peer does not hold up a near one. None is empty.
    lanes: Vec<Lane>,
    /// When the last accepted frame has passed the rate limit.
    busy_until: Duration,
    bytes: usize,
}

impl Shaper {
    /// Accepts or drops a frame. `random` is in `0.0..=1.0` and selects its jitter.
    pub fn push(&mut self, shape: &Shape, now: Duration, peer: Peer, random: f64, frame: &[u8]) {
        if self.bytes + frame.len() > IN_FLIGHT_MAX {
            return;
        }
        let mut sent = now;
        if let Some(mbit) = shape.link.mbit {
            if self.busy_until > now + QUEUE_MAX {
                return;
            }
            let nanos = frame.len() as u64 * 8000 / u64::from(mbit.max(1));
            sent = self.busy_until.max(now) + Duration::from_nanos(nanos);
            self.busy_until = sent;
        }
        let distance = shape.distances.get(&peer).copied().unwrap_or_default();
        let round_trip = shape.link.delay + distance + shape.link.jitter.mul_f64(random);
        let entry = (sent + round_trip / 2, frame.to_vec());
        self.bytes += frame.len();
        match self.lanes.iter_mut().find(|lane| lane.peer == peer) {
            Some(lane) => lane.frames.push_back(entry),
            None => self.lanes.push(Lane {
                peer,
                frames: VecDeque::from([entry]),
            }),
        }
    }

    /// Returns when the next frame is due.
    pub fn next_due(&self) -> Option<Duration> {
        self.lanes.iter().map(|lane| lane.frames[0].0).min()
    }

    /// Removes a frame that is due.
    pub fn pop(&mut self, now: Duration) -> Option<Vec<u8>> {
        let index = self.lanes.iter().position(|lane| lane.frames[0].0 <= now)?;
        let (_, frame) = self.lanes[index].frames.pop_front()?;
        if self.lanes[index].frames.is_empty() {
            self.lanes.swap_remove(index);
        }
        self.bytes -= frame.len();
        Some(frame)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the first byte of each frame, with the millisecond in which it leaves.
    fn drain(shaper: &mut Shaper) -> Vec<(u8, u128)> {
        let mut left = Vec::new();
        while let Some(now) = shaper.next_due() {
            while let Some(frame) = shaper.pop(now) {
                left.push((frame[0], now.as_millis()));
            }
        }
        left
    }

    #[test]
    fn jitter_keeps_the_order_and_a_distant_peer_holds_up_no_other() {
        let shape = Shape {
            link: Link {
                jitter: Duration::from_millis(250),
                ..Link::delayed(40)
            },
            distances: [(9, Duration::from_millis(600))].into(),
        };
        let mut shaper = Shaper::default();
        for (frame, peer, random) in [(1, 9, 0.0), (2, 7, 0.0), (3, 7, 1.0), (4, 7, 0.0)] {
            shaper.push(&shape, Duration::ZERO, peer, random, &[frame]);
        }
        assert_eq!(drain(&mut shaper), [(2, 20), (3, 145), (4, 145), (1, 320)]);
    }

    #[test]
    fn a_burst_leaves_at_the_rate_and_loses_its_tail() {
        let mut shape = Shape::default();
        shape.link.mbit = Some(8);
        let mut shaper = Shaper::default();
        for frame in 1..=200 {
            shaper.push(&shape, Duration::ZERO, 1, 0.0, &[frame; 1000]);
        }
        let expected: Vec<_> = (1..=101_u8).map(|it| (it, u128::from(it))).collect();
        assert_eq!(drain(&mut shaper), expected);
    }
}
