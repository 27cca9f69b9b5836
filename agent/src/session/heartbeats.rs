//! Matches a session's heartbeats with their acknowledgements: measures the path, decides when the
//! manager is overdue, and computes the lease. Pure.

use std::collections::VecDeque;
use std::time::Duration;

use swarm_proto::defaults::HEARTBEAT;
use swarm_proto::liveness::{Delays, allowance_of, lease, to_millis};
use swarm_proto::v1::{Heartbeat, HeartbeatAck};
use tokio::time::Instant;

/// Heartbeats are sent at this fraction of the heartbeat period. The manager times out after three
/// periods, so three heartbeats arrive in time even if slightly late. A smaller value adds load.
const INTERVAL: f64 = 0.9;
/// Fraction of the period after which a response is overdue on a LAN. It leaves half of the grace
/// period for changing managers.
const PATIENCE: f64 = 0.6;
/// A timer that is this late shows a stall of the node.
const STALL: Duration = Duration::from_millis(250);
/// Maximum number of unacknowledged heartbeats remembered.
const PENDING_MAX: usize = 64;

/// The heartbeats of one session.
#[derive(Debug)]
pub(super) struct Heartbeats {
    period: Duration,
    sequence: u64,
    /// The unacknowledged heartbeats, oldest first, with the times at which they were sent.
    pending: VecDeque<(u64, Instant)>,
    delays: Delays,
    /// The least patience that the manager asks for; `None` until its first response.
    patience_min: Option<Duration>,
    /// How long the previous session waited in vain. It counts as a stall, so that each change of
    /// managers makes the next less likely.
    pub inherited_stall: Option<Duration>,
    /// When the session last made progress with the manager's messages.
    pub progress: Instant,
    /// When the next heartbeat is due.
    pub due: Instant,
}

impl Heartbeats {
    pub fn new(period: Duration, now: Instant) -> Self {
        Self {
            period,
            sequence: 0,
            pending: VecDeque::new(),
            delays: Delays::default(),
            patience_min: None,
            inherited_stall: None,
            progress: now,
            due: now,
        }
    }

    /// Returns the time between two heartbeats.
    pub fn interval(period: Duration) -> Duration {
        period.mul_f64(INTERVAL)
    }

    /// Returns the heartbeat to send now.
    pub fn send(&mut self, now: Instant) -> Heartbeat {
        let late = now.saturating_duration_since(self.due);
        self.due = now + Self::interval(self.period);
        // A pending heartbeat measures the same stall.
        if late > STALL && self.pending.is_empty() {
            self.delays.record(late);
        }
        if self.pending.len() == PENDING_MAX {
            self.pending.pop_front();
        }
        self.sequence += 1;
        self.pending.push_back((self.sequence, now));
        Heartbeat {
            sequence: self.sequence,
            allowance_ms: self
                .patience_min
                .map(|_| to_millis(self.delays.allowance())),
        }
    }

    /// Records a response. Returns the end of the lease that it grants, if any.
    pub fn acknowledged(&mut self, ack: &HeartbeatAck, now: Instant) -> Option<Instant> {
        let &(_, sent) = self.pending.iter().find(|it| it.0 == ack.sequence)?;
        self.pending.retain(|it| it.0 > ack.sequence);
        let before = self.delays.allowance();
        self.delays.record(now.saturating_duration_since(sent));
        if let Some(stall) = self.inherited_stall.take() {
            self.delays.record(stall);
        }
        self.patience_min = Some(allowance_of(ack.patience_ms));
        let rest = Duration::from_millis(ack.lease_ms.into()).min(lease(self.period));
        if self.delays.allowance() > before + HEARTBEAT {
            // The leader must know before the node needs the time.
            self.due = now;
        } else if rest < self.period {
            // With a long period, tasks would stop before the next heartbeat renews the lease.
            self.due = self.due.min(now + HEARTBEAT);
        }
        (!rest.is_zero()).then(|| sent + rest)
    }

    /// Returns the typical round trip; zero if none was measured.
    pub fn round_trip(&self) -> Duration {
        self.delays.round_trip()
    }

    /// Returns how long a manager may take to respond; `None` until this one has responded.
    pub fn patience(&self) -> Option<Duration> {
        let extra = self.delays.stall().max(self.delays.allowance() / 6);
        let own = self.period.mul_f64(PATIENCE) + extra;
        Some(own.max(self.patience_min?))
    }

    /// Returns when to look for another manager. A response may be queued behind other messages, so
    /// each of those restarts the wait.
    pub fn overdue_at(&self) -> Option<Instant> {
        let &(_, sent) = self.pending.front()?;
        Some(sent.max(self.progress) + self.patience()?)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use swarm_proto::liveness::grace;
    use swarm_proto::round_trip::retransmission_delay;

    use super::*;

    fn ack(heartbeat: Heartbeat, lease_ms: u32) -> HeartbeatAck {
        HeartbeatAck {
            sequence: heartbeat.sequence,
            lease_ms,
            ..HeartbeatAck::default()
        }
    }

    #[test]
    fn a_node_without_a_lease_does_not_wait_for_a_long_period() {
        let now = Instant::now();
        let mut heartbeats = Heartbeats::new(HEARTBEAT * 60, now);
        let first = heartbeats.send(now);
        assert_eq!(heartbeats.acknowledged(&ack(first, 0), now), None);
        assert_eq!(heartbeats.due, now + HEARTBEAT);
    }

    #[test]
    fn a_node_stops_changing_between_busy_managers_and_asks_for_the_time_it_waits() {
        let now = Instant::now();
        let mut patience = None;
        for _ in 0..4 {
            let mut heartbeats = Heartbeats::new(HEARTBEAT, now);
            heartbeats.inherited_stall = patience;
            let first = heartbeats.send(now);
            heartbeats.acknowledged(&ack(first, 9000), now);
            patience = heartbeats.patience();
            let allowance = allowance_of(heartbeats.send(now).allowance_ms.unwrap());
            assert!(patience < Some(HEARTBEAT + allowance));
            assert_eq!(heartbeats.round_trip(), Duration::ZERO);
        }
        assert!(patience > Some(Duration::from_millis(1500)));
    }

    proptest! {
        #[test]
        fn a_broken_path_leaves_time_for_a_new_session_and_a_lost_packet_breaks_none(ms in 0..1000u64) {
            let (start, round_trip) = (Instant::now(), Duration::from_millis(ms));
            let mut heartbeats = Heartbeats::new(HEARTBEAT, start);
            let first = heartbeats.send(start);
            heartbeats.acknowledged(&ack(first, 9000), start + round_trip);
            let sent = heartbeats.due;
            let allowance = allowance_of(heartbeats.send(sent).allowance_ms.unwrap());
            let patience = heartbeats.overdue_at().unwrap() - sent;
            prop_assert!(patience > round_trip + retransmission_delay(round_trip, 1));
            let lost_syn = Duration::from_secs(1);
            let gap = Heartbeats::interval(HEARTBEAT) + patience + round_trip * 6 + lost_syn;
            prop_assert!(gap < grace(HEARTBEAT) + allowance);
        }

        #[test]
        fn no_delay_extends_a_lease(delay in 0..60_000u64, lease_ms in 0..20_000u32) {
            let sent = Instant::now();
            let mut heartbeats = Heartbeats::new(HEARTBEAT, sent);
            let response = ack(heartbeats.send(sent), lease_ms);
            let now = sent + Duration::from_millis(delay);
            heartbeats.send(now);
            let end = heartbeats.acknowledged(&response, now);
            prop_assert!(end <= Some(sent + Duration::from_millis(lease_ms.into())));
            prop_assert_eq!(heartbeats.acknowledged(&response, now), None);
        }
    }
}
