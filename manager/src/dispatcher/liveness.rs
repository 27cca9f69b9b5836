//! Tracks node heartbeats and marks nodes READY or DOWN.
//!
//! Every manager collects the heartbeats of its sessions and reports them to the leader once per
//! heartbeat period, and immediately when a session opens or a node leaves. If these reports fail,
//! the manager tells its agents to look for another manager, starting with only a few agents.
//!
//! The leader marks a node DOWN after a grace period without a heartbeat, and READY at its next
//! heartbeat. If the node's manager has also stopped reporting, the node may be alive, so it gets
//! extra time to reconnect elsewhere. When many nodes time out at once, only a few per second are
//! marked DOWN (`DownLimiter`). The time for which a manager was starved does not count.
//! [`Tracker`] makes the decisions, using a monotonic time that is
//! passed in; the loops here only send messages and proposals. This module never changes sessions,
//! tasks or network tables. [`swarm_proto::liveness`] defines allowances and leases.

mod allowances;
mod leader_contact;
mod reporter;
mod stalls;
mod time;
mod tracker;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use swarm_identity::{Caller, PeerIdentity};
use swarm_proto::NodeId;
pub use swarm_proto::liveness::grace;
use swarm_proto::liveness::{allowance_of, to_millis};
use swarm_proto::v1::liveness_server;
use swarm_proto::v1::{
    LivenessAck, LivenessReport, NodeRole, NodeState, NodeStatus, StoreAction, store_action,
};
use swarm_store::Consensus;
use tokio::sync::{Notify, watch};
use tonic::transport::Channel;
use tonic::{Request, Response, Status};

use self::leader_contact::ContactTracker;
pub use self::leader_contact::LeaderContact;
use self::stalls::Stalls;
pub use self::time::heartbeat_period;
use self::time::now;
pub use self::tracker::{Tracker, Verdict};
use super::PAUSE_FACTOR;
use crate::leader::{ACTIONS_MAX, Feed, LeaderLoop, LoopContext, sleep_until};

/// Creates a lazy connection to the manager at host:port.
pub type Connect = Arc<dyn Fn(&str) -> Result<Channel, String> + Send + Sync>;

/// Time after which a report is overdue, in heartbeat periods.
const REPORT_TIMEOUT: f64 = 0.5;
/// Delay after a failed report, in heartbeat periods.
const REPORT_RETRY: f64 = 0.25;
/// Maximum number of nodes per report; more than any cluster has.
const REPORT_MAX: usize = 100_000;

/// The heartbeats that this manager receives and, while it leads, those that all managers report.
#[derive(Clone)]
pub struct Liveness {
    shared: Arc<LivenessInner>,
}

struct LivenessInner {
    consensus: Arc<dyn Consensus>,
    node_id: NodeId,
    connect: Connect,
    /// The heartbeats and departures since the last report.
    pending: Mutex<PendingReport>,
    /// Triggers an immediate report.
    urgent: Notify,
    /// The heartbeat tracker; present only while this manager is the leader.
    tracker: Mutex<Option<Tracker>>,
    contact: Mutex<ContactTracker>,
    stalls: Mutex<Stalls>,
    leader_contact: watch::Sender<LeaderContact>,
    /// The cluster's heartbeat period, so that sessions need not watch the whole state.
    period: watch::Sender<Duration>,
    /// The largest allowance of any node, as last decided by a leader.
    allowance: watch::Sender<Duration>,
    /// Signals a report that may change a node's state.
    state_changed: Notify,
    /// Signals that a node has applied a newer revision of its assignments.
    newer: Notify,
}

#[derive(Debug, Default)]
struct PendingReport {
    /// The nodes that sent a heartbeat, each with the assignment revision that it has acknowledged.
    nodes: BTreeMap<NodeId, u64>,
    left: BTreeSet<NodeId>,
    allowances_ms: BTreeMap<String, u32>,
}

impl Liveness {
    /// Creates the liveness state of the manager `node_id`, which reaches the leader through
    /// `connect`.
    #[must_use]
    pub fn new(consensus: Arc<dyn Consensus>, node_id: NodeId, connect: Connect) -> Self {
        let period = heartbeat_period(&consensus.store().state());
        Self {
            shared: Arc::new(LivenessInner {
                consensus,
                period: watch::Sender::new(period),
                node_id,
                connect,
                pending: Mutex::default(),
                urgent: Notify::new(),
                tracker: Mutex::new(None),
                contact: Mutex::new(ContactTracker::new(now())),
                stalls: Mutex::default(),
                leader_contact: watch::Sender::new(LeaderContact::Connected),
                allowance: watch::Sender::new(Duration::ZERO),
                state_changed: Notify::new(),
                newer: Notify::new(),
            }),
        }
    }

    /// Returns a receiver that tracks whether the leader accepts this manager's liveness reports.
    #[must_use]
    pub fn leader_contact(&self) -> watch::Receiver<LeaderContact> {
        self.shared.leader_contact.subscribe()
    }

    /// Returns a receiver that tracks the largest allowance of any node, which extends the timeouts
    /// of requests that cross the cluster.
    #[must_use]
    pub fn allowance(&self) -> watch::Receiver<Duration> {
        self.shared.allowance.subscribe()
    }

    /// Records the allowance that the node has measured for its path.
    pub(super) fn measured(&self, node: &NodeId, allowance_ms: u32) {
        let mut pending = self.shared.pending.lock();
        pending.allowances_ms.insert(node.to_string(), allowance_ms);
    }

    /// Returns the rest of the node's lease. Reports immediately if that would give it one.
    pub(super) fn lease(&self, node: &NodeId, period: Duration) -> Duration {
        let rest = self.shared.contact.lock().lease(node, now(), period);
        if rest.is_zero() && *self.shared.leader_contact.borrow() == LeaderContact::Connected {
            self.shared.urgent.notify_one();
        }
        rest
    }

    /// Records a heartbeat of the node, which has acknowledged `revision`.
    pub(super) fn heartbeat(&self, node: &NodeId, revision: u64) {
        self.shared
            .pending
            .lock()
            .nodes
            .insert(node.clone(), revision);
    }

    /// Records that the node has acknowledged `revision`, and reports it immediately because the
    /// leader may be waiting for it.
    pub(super) fn applied(&self, node: &NodeId, revision: u64) {
        self.heartbeat(node, revision);
        self.shared.urgent.notify_one();
    }

    /// Records a new session of the node, and reports it immediately.
    pub(super) fn opened(&self, node: &NodeId) {
        self.heartbeat(node, 0);
        self.shared.urgent.notify_one();
    }

    /// Records that the node is leaving, and reports it immediately.
    pub(super) fn left(&self, node: &NodeId) {
        let mut pending = self.shared.pending.lock();
        pending.nodes.remove(node);
        pending.left.insert(node.clone());
        drop(pending);
        self.shared.urgent.notify_one();
    }

    /// Returns the newest assignment revision that the node is known to have applied. Returns 0 if
    /// none is known or this manager is not the leader.
    #[must_use]
    pub fn acknowledged(&self, node: &str) -> u64 {
        let tracker = self.shared.tracker.lock();
        tracker.as_ref().map_or(0, |tracker| tracker.revision(node))
    }

    /// Waits until any node has applied a newer revision of its assignments. Completes only while
    /// this manager is the leader.
    pub(super) async fn newer(&self) {
        self.shared.newer.notified().await;
    }

    /// Processes a report from the manager `by`. Returns false if this manager does not lead.
    fn receive(&self, report: LivenessReport, by: &NodeId) -> bool {
        let now = now();
        let mut state_changed = !report.left.is_empty();
        let mut newer = false;
        {
            let mut tracker = self.shared.tracker.lock();
            let Some(tracker) = tracker.as_mut() else {
                return false;
            };
            tracker.reported(by.clone(), now);
            // The leader's own stalls count for all nodes, and at once.
            if *by != self.shared.node_id {
                tracker.stalled(Some(by), allowance_of(report.stalled_ms));
            }
            let allowances = &mut tracker.allowances;
            state_changed |=
                allowances.set_manager(by.clone(), allowance_of(report.allowance_ms), now);
            for (node, millis) in report.allowances_ms {
                state_changed |= allowances.set_node(node.into(), allowance_of(millis));
            }
            let mut revisions = report.revisions.into_iter();
            for node in report.node_ids {
                let revision = revisions.next().unwrap_or(0);
                newer |= revision > tracker.revision(&node);
                state_changed |= tracker.heartbeat(node.into(), revision, by, now);
            }
            for node in report.left {
                tracker.left(node.into(), now);
            }
        }
        if state_changed {
            self.shared.state_changed.notify_one();
        }
        if newer {
            self.shared.newer.notify_one();
        }
        true
    }

    /// Waits until the cluster's heartbeat period is shorter than `period`.
    pub(super) async fn period_shortened(&self, period: Duration) {
        let mut changes = self.shared.period.subscribe();
        // Read the period from the store, because the watch channel may lag behind it. `changed`
        // cannot fail: the sender lives as long as `self`.
        while heartbeat_period(&self.shared.consensus.store().state()) >= period {
            let _ = changes.changed().await;
        }
    }

    /// Returns the leader loop that marks nodes READY or DOWN.
    #[must_use]
    pub fn leader_loop(&self) -> LeaderLoop {
        let liveness = self.clone();
        LeaderLoop::new("liveness", move |context| {
            liveness.clone().run_leader(context)
        })
    }

    async fn run_leader(self, context: LoopContext) {
        let gap = self.shared.contact.lock().gap(now());
        let period = heartbeat_period(&context.consensus.store().state());
        let mut tracker = Tracker::after(gap, grace(period));
        tracker.allowances.inherited = *self.shared.allowance.borrow();
        *self.shared.tracker.lock() = Some(tracker);
        self.evaluate_until_cancelled(&context).await;
        *self.shared.tracker.lock() = None;
    }

    async fn evaluate_until_cancelled(&self, context: &LoopContext) {
        let mut feed = Feed::new(context);
        let mut deferring = false;
        let mut counted = self.shared.stalls.lock().total(now());
        loop {
            // Read the newest state from the store. The change feed may not include this loop's own
            // writes yet, and the loop would then repeat them.
            let state = context.consensus.store().state();
            let begun = now();
            let total = self.shared.stalls.lock().total(begun);
            let stalled = total.saturating_sub(std::mem::replace(&mut counted, total));
            let verdict = match self.shared.tracker.lock().as_mut() {
                Some(tracker) => {
                    tracker.stalled(None, stalled);
                    tracker.evaluate(&state, begun)
                }
                None => return,
            };
            let cost = now().saturating_duration_since(begun);
            self.shared.allowance.send_replace(verdict.allowance);
            if verdict.deferred > 0 && !deferring {
                tracing::warn!(
                    nodes = verdict.deferred,
                    "many nodes missed their heartbeats at once; marking them Down gradually"
                );
            }
            deferring = verdict.deferred > 0;
            for observation in &verdict.observations {
                let state = observation
                    .status
                    .as_ref()
                    .map_or(NodeState::Unknown, NodeStatus::state);
                tracing::info!(node = %observation.node_id, state = state.as_str_name(), "node state changed");
            }
            if !verdict.observations.is_empty() {
                let seen = verdict.observations.into_iter();
                let actions = seen.map(|seen| store_action::Action::NodeObservation(seen).into());
                let actions: Vec<StoreAction> = actions.collect();
                let groups = actions.chunks(ACTIONS_MAX).map(<[_]>::to_vec).collect();
                let outcome = context.propose_groups(groups).await;
                if let Some(error) = outcome.failed
                    && !context.settle(&error).await
                {
                    return;
                }
            }
            // A pass visits all nodes, so pause in proportion to its cost and batch the events
            // that arrive meanwhile.
            tokio::select! {
                () = context.cancel.cancelled() => return,
                () = tokio::time::sleep(cost * PAUSE_FACTOR) => {}
            }
            let silence = verdict.next;
            // Convert the deadline to tokio's clock, which may differ from the heartbeat tracker's
            // clock.
            let left = silence.map(|next| next.saturating_duration_since(now()));
            let silence = left.map(|left| tokio::time::Instant::now() + left);
            tokio::select! {
                () = context.cancel.cancelled() => return,
                () = sleep_until(silence) => {}
                () = self.shared.state_changed.notified() => {}
                // A node was added or removed, or its stored state changed.
                () = nodes_change(&mut feed, context) => {}
            }
        }
    }
}

/// Waits until a node or the cluster's settings change.
async fn nodes_change(feed: &mut Feed, context: &LoopContext) {
    use swarm_store::Event;
    loop {
        let Some(changes) = feed.next(context).await else {
            return context.cancel.cancelled().await;
        };
        let mut events = changes.iter().flat_map(|change| change.events.iter());
        if events.any(|event| matches!(event, Event::Node { .. } | Event::Cluster { .. })) {
            return;
        }
    }
}

impl liveness_server::Liveness for Liveness {
    async fn report(
        &self,
        request: Request<LivenessReport>,
    ) -> Result<Response<LivenessAck>, Status> {
        let caller = Caller::of(&request);
        let manager = |peer: &&PeerIdentity| peer.role == NodeRole::Manager;
        let Some(peer) = caller.peer().filter(manager) else {
            return Err(Status::permission_denied(
                "only managers may send liveness reports",
            ));
        };
        // Accept reports only from members of the Raft group. A node that was demoted and promoted
        // again without noticing has the manager role, but must first rejoin the group.
        let state = self.shared.consensus.store().state();
        let node = state.node(&peer.node_id);
        if node.is_none_or(|node| node.manager_status.is_none()) {
            return Err(Status::permission_denied(format!(
                "node {} is not in the raft group",
                peer.node_id
            )));
        }
        let report = request.into_inner();
        if report
            .node_ids
            .len()
            .max(report.left.len())
            .max(report.allowances_ms.len())
            > REPORT_MAX
        {
            return Err(Status::invalid_argument(
                "the liveness report lists too many nodes",
            ));
        }
        if self.receive(report, &peer.node_id) {
            Ok(Response::new(LivenessAck {
                cluster_allowance_ms: to_millis(*self.shared.allowance.borrow()),
            }))
        } else {
            Err(Status::unavailable("this manager is not the leader"))
        }
    }
}

#[cfg(test)]
mod tests;
