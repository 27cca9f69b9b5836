//! Decides on the leader which nodes have missed their heartbeats for too long.

use std::collections::{BTreeMap, HashMap};
use std::time::{Duration, Instant};

use swarm_proto::NodeId;
use swarm_proto::defaults::{AWAITED, LEFT, SESSION_BACKOFF_MAX};
use swarm_proto::liveness::{ALLOWANCE_MAX, grace};
use swarm_proto::v1::{Node, NodeObservation, NodeState, NodeStatus};
use swarm_store::State;

use super::allowances::Allowances;
use super::leader_contact::UNCERTAIN_AFTER;
use super::time::{failover_grace, heartbeat_period};
use crate::timing::{AWAITED_MAX, JOIN_TIME, PERIOD_CHANGE_MAX};

/// Number of nodes that may be marked Down in one burst. A larger burst suggests overloaded
/// managers, and rescheduling all the nodes' tasks would make that worse.
pub(super) const DOWN_BURST: u32 = 50;
/// Minimum rate, in nodes per second, at which nodes are marked Down after the initial burst.
pub(super) const DOWN_PER_SECOND: u32 = 10;
/// Divisor for the rate in large clusters: per second, the number of nodes divided by this value
/// may be marked Down, if that exceeds [`DOWN_PER_SECOND`].
pub(super) const DOWN_PART_PER_SECOND: u32 = 200;
/// The status message of a node that missed its heartbeats.
pub(super) const HEARTBEAT_FAILURE: &str = "heartbeat failure";

/// The last heartbeat of each node. Decides which nodes are up and which are down.
#[derive(Debug, Default)]
pub struct Tracker {
    nodes: HashMap<NodeId, LastHeartbeat>,
    /// When each manager last reported, or was first seen in the state.
    managers: BTreeMap<NodeId, Instant>,
    /// The time for which the next evaluation was scheduled; used to detect a stalled leader.
    due: Option<Instant>,
    /// Extra heartbeat timeout for the nodes that exist when this leader's term begins.
    extra: Duration,
    pub(super) allowances: Allowances,
    limiter: DownLimiter,
    /// The heartbeat period in force.
    period: Duration,
    /// The time at which a newly configured, shorter heartbeat period takes effect.
    shortened_at: Option<Instant>,
}

/// Limits the rate at which nodes are marked Down, which gives the remaining timed-out nodes more
/// time to recover.
#[derive(Debug, Default)]
pub(super) struct DownLimiter {
    /// The time at which the rate limiter regains its full burst capacity. Each node that is marked
    /// Down moves it later by one interval of the steady rate.
    pub(super) until: Option<Instant>,
}

impl DownLimiter {
    /// Returns how many of the `silent` (timed-out) nodes may be marked Down now, in a cluster of
    /// `nodes` nodes. If some must wait, also returns when the next one may be marked.
    pub(super) fn admit(
        &mut self,
        silent: usize,
        nodes: usize,
        now: Instant,
    ) -> (usize, Option<Instant>) {
        let nodes = u32::try_from(nodes).unwrap_or(u32::MAX);
        let silent = u32::try_from(silent).unwrap_or(u32::MAX);
        let each = Duration::from_secs(1) / DOWN_PER_SECOND.max(nodes / DOWN_PART_PER_SECOND);
        let ahead = each * DOWN_BURST;
        let from = self.until.unwrap_or(now).max(now);
        let free = (now + ahead).saturating_duration_since(from);
        let free = u32::try_from(free.as_nanos() / each.as_nanos()).unwrap_or(u32::MAX);
        let admitted = silent.min(free);
        let until = from + each * admitted;
        self.until = Some(until);
        let next = until + each;
        let next = (admitted < silent).then(|| next.checked_sub(ahead).unwrap_or(now));
        (admitted as usize, next)
    }
}

#[derive(Clone, Debug)]
pub(super) struct LastHeartbeat {
    /// The time of the last heartbeat, or when the node was first seen in the state.
    pub(super) at: Instant,
    /// The manager that received the last heartbeat.
    pub(super) by: Option<NodeId>,
    pub(super) seen: Seen,
    pub(super) revision: u64,
    /// For how long the managers have been starved since.
    stalled: Duration,
}

impl LastHeartbeat {
    /// Returns the entry of a node that is seen for the first time. Its grace period begins after at
    /// least `extra`, unless the node is awaited.
    fn initial(node: &Node, extra: Duration, now: Instant) -> Self {
        let awaited = node
            .status
            .as_ref()
            .is_some_and(|status| status.message == AWAITED);
        let extra = match node.state() {
            _ if awaited => AWAITED_MAX,
            NodeState::Unknown => extra.max(JOIN_TIME),
            _ => extra,
        };
        Self {
            at: now + extra,
            by: None,
            seen: Seen::NotYet,
            revision: 0,
            stalled: Duration::ZERO,
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Seen {
    /// No heartbeat has arrived in this Raft term. The node keeps its stored state until the grace
    /// period ends.
    NotYet,
    Alive,
    Left,
}

/// The node state changes to write, and the time of the next pass.
#[derive(Debug, Default, PartialEq)]
pub struct Verdict {
    /// Nodes whose state must change.
    pub observations: Vec<NodeObservation>,
    /// When the next node would time out.
    pub next: Option<Instant>,
    /// The number of timed-out nodes that the rate limit keeps from being marked Down.
    pub deferred: usize,
    /// The largest allowance of a node that is not down.
    pub allowance: Duration,
}

impl Tracker {
    /// Creates the tracker of a new leader. `leaderless` is how long there was no leader; `None` if
    /// that is unknown, as after a restart of all managers.
    #[must_use]
    pub fn after(leaderless: Option<Duration>, grace: Duration) -> Self {
        // After a long time without a leader, agents may be in reconnect backoff and need extra
        // time.
        let found_soon = leaderless.is_some_and(|gap| gap <= grace);
        Self {
            extra: if found_soon {
                Duration::ZERO
            } else {
                SESSION_BACKOFF_MAX
            },
            ..Self::default()
        }
    }

    /// Records a report from a manager.
    pub fn reported(&mut self, manager: NodeId, now: Instant) {
        self.managers.insert(manager, now);
    }

    /// Records a heartbeat that the manager `by` received. Returns whether the node was not
    /// considered alive before.
    pub fn heartbeat(&mut self, node: NodeId, revision: u64, by: &NodeId, now: Instant) -> bool {
        let known = LastHeartbeat {
            at: now,
            by: Some(by.clone()),
            seen: Seen::Alive,
            revision,
            stalled: Duration::ZERO,
        };
        let before = self.nodes.insert(node, known);
        before.is_none_or(|before| before.seen != Seen::Alive)
    }

    /// Records that `manager`, or else the leader, was starved for `time`.
    pub fn stalled(&mut self, manager: Option<&NodeId>, time: Duration) {
        if time.is_zero() {
            return;
        }
        for known in self.nodes.values_mut() {
            if manager.is_none() || known.by.is_none() || known.by.as_ref() == manager {
                known.stalled += time;
            }
        }
    }

    /// Records that the node has left.
    pub fn left(&mut self, node: NodeId, now: Instant) {
        let revision = self.revision(&node);
        let known = LastHeartbeat {
            at: now,
            by: None,
            seen: Seen::Left,
            revision,
            stalled: Duration::ZERO,
        };
        self.nodes.insert(node, known);
    }

    /// Returns the newest assignment revision that the node is known to have applied, or 0.
    #[must_use]
    pub fn revision(&self, node: &str) -> u64 {
        self.nodes.get(node).map_or(0, |known| known.revision)
    }

    /// Compares the heartbeats with the stored node states. A node that is seen for the first time
    /// gets a full grace period.
    pub fn evaluate(&mut self, state: &State, now: Instant) -> Verdict {
        let period = self.period_in_force(heartbeat_period(state), now);
        let grace = grace(period);
        // If this pass is late, the leader was stalled and could not receive reports either. That
        // is not the nodes' fault, so all get a new grace period.
        let late = self.due.and_then(|due| now.checked_duration_since(due));
        if late.is_some_and(|late| late > period) {
            self.nodes.values_mut().for_each(|known| known.at = now);
            self.managers.values_mut().for_each(|at| *at = now);
        }
        self.nodes.retain(|id, _| state.node(id).is_some());
        self.allowances.prune(state, grace, now);
        let silent = self.unreachable_managers(state, period, now);
        let mut verdict = Verdict {
            next: self.shortened_at,
            ..Verdict::default()
        };
        let extra = std::mem::take(&mut self.extra);
        let mut timed_out = Vec::new();
        for node in state.nodes() {
            if !self.nodes.contains_key(node.id.as_str()) {
                let initial = LastHeartbeat::initial(node, extra, now);
                self.nodes.insert(NodeId::from(&node.id), initial);
            }
            let Some(known) = self.nodes.get_mut(node.id.as_str()) else {
                continue;
            };
            let stored = node.state();
            // A node gets extra time if the manager that it was connected to is unreachable, unless
            // the node is itself that manager.
            let lost_manager = silent.iter().any(|manager| {
                **manager != *node.id && known.by.as_ref().is_none_or(|by| by == manager)
            });
            let allowance = self.allowances.of(&node.id, known.by.is_some());
            let patience = grace + (allowance + known.stalled).min(ALLOWANCE_MAX);
            let expires_at = if lost_manager {
                known.at + patience + failover_grace(period)
            } else {
                known.at + patience
            };
            let (wanted, message) = match known.seen {
                Seen::Left => (NodeState::Down, LEFT),
                _ if expires_at <= now && stored != NodeState::Down => {
                    timed_out.push((expires_at, node));
                    continue;
                }
                _ if expires_at <= now => (NodeState::Down, HEARTBEAT_FAILURE),
                Seen::Alive => (NodeState::Ready, ""),
                Seen::NotYet => (stored, ""),
            };
            if wanted == NodeState::Down {
                // Stop counting the node as alive, so that its next heartbeat triggers a new
                // evaluation.
                if known.seen == Seen::Alive {
                    known.seen = Seen::NotYet;
                }
            } else {
                verdict.allowance = verdict.allowance.max(allowance);
                verdict.next = Some(verdict.next.map_or(expires_at, |next| next.min(expires_at)));
            }
            if wanted != stored {
                verdict.observations.push(observed(node, wanted, message));
            }
        }
        timed_out.sort_by_key(|(expires_at, _)| *expires_at);
        let nodes = state.nodes().count();
        let (admitted, next) = self.limiter.admit(timed_out.len(), nodes, now);
        verdict.deferred = timed_out.len() - admitted;
        verdict.next = verdict.next.into_iter().chain(next).min();
        for (_, node) in timed_out.into_iter().take(admitted) {
            if let Some(known) = self.nodes.get_mut(node.id.as_str()) {
                known.seen = Seen::NotYet;
            }
            let observation = observed(node, NodeState::Down, HEARTBEAT_FAILURE);
            verdict.observations.push(observation);
        }
        self.due = verdict.next;
        verdict
    }

    /// Returns the heartbeat period to enforce. A longer period applies at once; a shorter one
    /// applies only after the agents have had time to register again.
    fn period_in_force(&mut self, configured: Duration, now: Instant) -> Duration {
        if configured < self.period {
            let delay = grace(self.period).min(PERIOD_CHANGE_MAX);
            if now < *self.shortened_at.get_or_insert(now + delay) {
                return self.period;
            }
        }
        self.shortened_at = None;
        self.period = configured;
        configured
    }

    /// Returns the managers whose liveness reports are overdue. If such a manager is still running,
    /// it is redirecting its agents to other managers.
    pub(super) fn unreachable_managers(
        &mut self,
        state: &State,
        period: Duration,
        now: Instant,
    ) -> Vec<NodeId> {
        let is_manager = |id: &str| {
            state
                .node(id)
                .is_some_and(|node| node.manager_status.is_some())
        };
        self.managers.retain(|id, _| is_manager(id));
        for node in state.nodes().filter(|node| node.manager_status.is_some()) {
            self.managers.entry(NodeId::from(&node.id)).or_insert(now);
        }
        let timeout = period.mul_f64(UNCERTAIN_AFTER);
        let silent = self.managers.iter().filter(|(_, at)| now >= **at + timeout);
        silent.map(|(id, _)| id.clone()).collect()
    }
}

pub(super) fn observed(node: &Node, state: NodeState, message: &str) -> NodeObservation {
    NodeObservation {
        node_id: node.id.clone(),
        status: Some(NodeStatus {
            state: state.into(),
            message: message.into(),
            addr: String::new(),
        }),
        description: None,
    }
}
