//! The leader's judgement: who has been silent for too long.

use std::collections::{BTreeMap, HashMap};
use std::time::{Duration, Instant};

use swarm_proto::NodeId;
use swarm_proto::defaults::{AWAITED, SESSION_BACKOFF_MAX};
use swarm_proto::v1::{Node, NodeObservation, NodeState, NodeStatus};
use swarm_store::State;

use super::standing::DOUBTFUL_AFTER;
use super::time::{elsewhere, grace, heartbeat_period};
use crate::timing::{AWAITED_MAX, PERIOD_CHANGE_MAX};

/// So many of the nodes that fall silent together are Down at once. More are rather a cluster that hears nobody, and
/// moving all their tasks would keep it from hearing them.
pub(super) const AT_ONCE: u32 = 50;
/// The others follow: so many each second,
pub(super) const DOWN_PER_SECOND: u32 = 10;
/// or the cluster's nodes divided by this, if that is more.
pub(super) const DOWN_PART_PER_SECOND: u32 = 200;
/// What a node is told in its status when nobody hears it.
pub(super) const SILENT: &str = "heartbeat failure";

/// What it is told when it has said goodbye.
pub(super) const LEFT: &str = "left";

/// When each node was last heard. Decides who is up and who is down.
#[derive(Debug, Default)]
pub struct Tracker {
    nodes: HashMap<NodeId, NodeHeard>,
    /// When each manager has reported last, or was first looked for.
    managers: BTreeMap<NodeId, Instant>,
    /// When the leader meant to look again, at the latest.
    due: Option<Instant>,
    /// What the nodes that are there when this leader begins are given beyond a grace period.
    extra: Duration,
    doubt: Doubt,
    /// The heartbeat period that nodes are held to.
    period: Duration,
    /// When a shorter period takes effect.
    shortened_at: Option<Instant>,
}

/// How many of those that fall silent are Down so far. Many at once have some time more each to be heard.
#[derive(Debug, Default)]
pub(super) struct Doubt {
    /// When those that were Down would have been spread evenly.
    pub(super) until: Option<Instant>,
}

impl Doubt {
    /// How many of `silent`, in a cluster of `nodes`, are Down now; and when the next may be, if that is not all.
    pub(super) fn admit(
        &mut self,
        silent: usize,
        nodes: usize,
        now: Instant,
    ) -> (usize, Option<Instant>) {
        let nodes = u32::try_from(nodes).unwrap_or(u32::MAX);
        let silent = u32::try_from(silent).unwrap_or(u32::MAX);
        let each = Duration::from_secs(1) / DOWN_PER_SECOND.max(nodes / DOWN_PART_PER_SECOND);
        let ahead = each * AT_ONCE;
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
pub(super) struct NodeHeard {
    /// Last heard, or first looked for.
    pub(super) at: Instant,
    /// The manager that has heard it last.
    pub(super) by: Option<NodeId>,
    pub(super) seen: Seen,
    pub(super) revision: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Seen {
    /// Not since this leader began: what is stored holds until the grace is over.
    NotYet,
    Heard,
    Left,
}

/// What is to be written, and when to look again.
#[derive(Debug, Default, PartialEq)]
pub struct Findings {
    /// Nodes whose state must change.
    pub observations: Vec<NodeObservation>,
    /// When the next node would be silent for too long.
    pub next: Option<Instant>,
    /// Nodes that are, and are not Down yet because so many are.
    pub doubted: usize,
}

impl Tracker {
    /// Of a leader before which there was none for `leaderless`; `None` if that is not known, as
    /// when all managers were started again.
    #[must_use]
    pub fn after(leaderless: Option<Duration>, grace: Duration) -> Self {
        // Agents that have lost their sessions meanwhile may be waiting before they try again.
        let found_soon = leaderless.is_some_and(|gap| gap <= grace);
        Self {
            extra: match found_soon {
                true => Duration::ZERO,
                false => SESSION_BACKOFF_MAX,
            },
            ..Self::default()
        }
    }

    /// A manager has reported.
    pub fn reported(&mut self, manager: NodeId, now: Instant) {
        self.managers.insert(manager, now);
    }

    /// The manager `by` has heard the node. Returns whether that is news: it was not
    /// heard before, or had left.
    pub fn heard(&mut self, node: NodeId, revision: u64, by: &NodeId, now: Instant) -> bool {
        let known = NodeHeard {
            at: now,
            by: Some(by.clone()),
            seen: Seen::Heard,
            revision,
        };
        let before = self.nodes.insert(node, known);
        before.is_none_or(|before| before.seen != Seen::Heard)
    }

    /// The node has said goodbye.
    pub fn left(&mut self, node: NodeId, now: Instant) {
        let revision = self.revision(&node);
        let known = NodeHeard {
            at: now,
            by: None,
            seen: Seen::Left,
            revision,
        };
        self.nodes.insert(node, known);
    }

    /// The newest revision that the node is known to have applied; 0 if none.
    #[must_use]
    pub fn revision(&self, node: &str) -> u64 {
        self.nodes.get(node).map_or(0, |known| known.revision)
    }

    /// Compares what was heard with what is stored. A node that is looked for
    /// the first time has a whole grace period from now on.
    pub fn judge(&mut self, state: &State, now: Instant) -> Findings {
        let period = self.period_in_force(heartbeat_period(state), now);
        let grace = grace(period);
        // When the leader itself did not run for a while, nor did whoever takes in
        // the reports: that was nobody's silence, and all get a grace period again.
        let late = self.due.and_then(|due| now.checked_duration_since(due));
        if late.is_some_and(|late| late > period) {
            self.nodes.values_mut().for_each(|known| known.at = now);
            self.managers.values_mut().for_each(|at| *at = now);
        }
        self.nodes.retain(|id, _| state.node(id).is_some());
        let silent = self.silent_managers(state, period, now);
        let mut verdict = Findings {
            next: self.shortened_at,
            ..Findings::default()
        };
        let extra = std::mem::take(&mut self.extra);
        let mut falling_silent = Vec::new();
        for node in state.nodes() {
            if !self.nodes.contains_key(node.id.as_str()) {
                let awaited = node
                    .status
                    .as_ref()
                    .is_some_and(|status| status.message == AWAITED);
                let unheard = NodeHeard {
                    at: now + if awaited { AWAITED_MAX } else { extra },
                    by: None,
                    seen: Seen::NotYet,
                    revision: 0,
                };
                self.nodes.insert(NodeId::from(&node.id), unheard);
            }
            let Some(known) = self.nodes.get_mut(node.id.as_str()) else {
                continue;
            };
            let stored = node
                .status
                .as_ref()
                .map_or(NodeState::Unknown, NodeStatus::state);
            // One that is a manager itself has gone silent as that.
            let with_it = silent.iter().any(|manager| {
                **manager != *node.id && known.by.as_ref().is_none_or(|by| by == manager)
            });
            let silent_at = match with_it {
                true => known.at + grace + elsewhere(period),
                false => known.at + grace,
            };
            let (wanted, message) = match known.seen {
                Seen::Left => (NodeState::Down, LEFT),
                _ if silent_at <= now && stored != NodeState::Down => {
                    falling_silent.push((silent_at, node));
                    continue;
                }
                _ if silent_at <= now => (NodeState::Down, SILENT),
                Seen::Heard => (NodeState::Ready, ""),
                Seen::NotYet => (stored, ""),
            };
            if wanted == NodeState::Down {
                // To be heard again will be news.
                if known.seen == Seen::Heard {
                    known.seen = Seen::NotYet;
                }
            } else {
                verdict.next = Some(verdict.next.map_or(silent_at, |next| next.min(silent_at)));
            }
            if wanted != stored {
                verdict.observations.push(observed(node, wanted, message));
            }
        }
        falling_silent.sort_by_key(|(silent_at, _)| *silent_at);
        let nodes = state.nodes().count();
        let (admitted, next) = self.doubt.admit(falling_silent.len(), nodes, now);
        verdict.doubted = falling_silent.len() - admitted;
        verdict.next = verdict.next.into_iter().chain(next).min();
        for (_, node) in falling_silent.into_iter().take(admitted) {
            if let Some(known) = self.nodes.get_mut(node.id.as_str()) {
                known.seen = Seen::NotYet;
            }
            let observation = observed(node, NodeState::Down, SILENT);
            verdict.observations.push(observation);
        }
        self.due = verdict.next;
        verdict
    }

    /// A longer period applies at once, a shorter one after the agents have had time to register again.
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

    /// The managers whose agents are better off elsewhere: they have not reported for so long
    /// that they say so themselves, if they can.
    pub(super) fn silent_managers(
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
        let patience = period.mul_f64(DOUBTFUL_AFTER);
        let silent = self
            .managers
            .iter()
            .filter(|(_, at)| now >= **at + patience);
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
