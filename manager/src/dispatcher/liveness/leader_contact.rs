//! Tracks whether a leader accepts this manager's liveness reports.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use swarm_proto::NodeId;
use swarm_proto::liveness::{Delays, lease};

/// Heartbeat periods without an accepted report after which contact is uncertain.
pub(super) const UNCERTAIN_AFTER: f64 = 1.5;
/// Heartbeat periods without an accepted report after which contact counts as lost. A node is
/// marked Down after three periods, so agents have the remainder to reach another manager.
pub(super) const LOST_AFTER: f64 = 2.5;

/// The state of a manager's contact with the leader. Without contact, the manager cannot forward
/// its agents' heartbeats.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum LeaderContact {
    /// The leader accepts the manager's reports.
    Connected,
    /// No recent report was accepted. Only a few agents are told to look for another manager. Most
    /// likely this manager or the leader is merely busy, and thousands of reconnects would overload
    /// the other managers.
    Uncertain,
    /// Contact is lost; all agents should use another manager.
    Lost,
}

/// The history of accepted reports, from which the [`LeaderContact`] is derived.
#[derive(Debug)]
pub(super) struct ContactTracker {
    pub(super) began: Instant,
    /// When a leader last accepted a report, and whether that leader was this manager.
    pub(super) accepted: Option<(Instant, bool)>,
    /// The round trips of accepted reports.
    pub(super) delays: Delays,
    /// For each node, when the last accepted report with its heartbeat was sent.
    renewed: HashMap<NodeId, Instant>,
}

impl ContactTracker {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            began: now,
            accepted: None,
            delays: Delays::default(),
            renewed: HashMap::new(),
        }
    }

    pub(super) fn accepted(&mut self, now: Instant, by_itself: bool) {
        self.accepted = Some((now, by_itself));
        // Until now, a new leader needed its allowance for the time that the election took.
        if by_itself {
            self.delays = Delays::default();
        }
    }

    /// Renews the leases of the nodes in an accepted report, and forgets those that have ended.
    pub(super) fn renew(
        &mut self,
        nodes: impl IntoIterator<Item = NodeId>,
        sent: Instant,
        period: Duration,
    ) {
        self.renewed.retain(|_, at| sent < *at + lease(period));
        self.renewed
            .extend(nodes.into_iter().map(|node| (node, sent)));
    }

    /// Returns the rest of the node's lease.
    pub(super) fn lease(&self, node: &str, now: Instant, period: Duration) -> Duration {
        let rest = |at: &Instant| (*at + lease(period)).saturating_duration_since(now);
        self.renewed.get(node).map_or(Duration::ZERO, rest)
    }

    /// Returns the time since a leader last accepted a report.
    pub(super) fn gap(&self, now: Instant) -> Option<Duration> {
        let (at, _) = self.accepted?;
        Some(now.saturating_duration_since(at))
    }

    /// Classifies the contact after a failed or overdue report. `another_leads` is whether another manager is
    /// known to be the leader.
    pub(super) fn leader_contact(
        &self,
        now: Instant,
        period: Duration,
        another_leads: bool,
    ) -> LeaderContact {
        let (since, led) = self.accepted.unwrap_or((self.began, false));
        // The agents need the other two thirds of the allowance to change managers.
        let since = since + self.delays.allowance() / 3;
        let exceeds = |periods: f64| now >= since + period.mul_f64(periods);
        // If this manager was the leader and knows no successor, contact is uncertain at once: it
        // stepped down only after it had already waited a full timeout for a quorum.
        let deposed = led && !another_leads;
        match () {
            () if exceeds(LOST_AFTER) => LeaderContact::Lost,
            () if deposed || exceeds(UNCERTAIN_AFTER) => LeaderContact::Uncertain,
            () => LeaderContact::Connected,
        }
    }
}
