//! The extra time that the leader gives each node for its distance and its stalls. Pure.

use std::collections::{BTreeMap, HashMap};
use std::time::{Duration, Instant};

use swarm_proto::NodeId;
use swarm_proto::liveness::ALLOWANCE_MAX;
use swarm_store::State;

/// A change of an allowance that is worth a pass over all nodes.
const NOTABLE: Duration = Duration::from_millis(500);

/// The reported allowances of the paths from nodes to managers, and from managers to the leader.
#[derive(Debug, Default)]
pub(super) struct Allowances {
    nodes: HashMap<NodeId, Duration>,
    /// With the time of the report.
    managers: BTreeMap<NodeId, (Duration, Instant)>,
    /// The cluster's largest allowance under the previous leader.
    pub(super) inherited: Duration,
}

impl Allowances {
    /// Records a node's allowance. Returns whether it has changed notably.
    pub(super) fn set_node(&mut self, node: NodeId, allowance: Duration) -> bool {
        let before = self.nodes.insert(node, allowance).unwrap_or_default();
        before.abs_diff(allowance) > NOTABLE
    }

    /// Records a manager's allowance. Returns whether it has changed notably.
    pub(super) fn set_manager(
        &mut self,
        manager: NodeId,
        allowance: Duration,
        now: Instant,
    ) -> bool {
        let before = self.managers.insert(manager, (allowance, now));
        before.map_or(allowance, |(before, _)| before.abs_diff(allowance)) > NOTABLE
    }

    /// Forgets removed nodes, and managers whose agents have had the time to leave them.
    pub(super) fn prune(&mut self, state: &State, grace: Duration, now: Instant) {
        self.nodes.retain(|id, _| state.node(id).is_some());
        self.managers
            .retain(|_, (_, at)| now < *at + grace + ALLOWANCE_MAX);
    }

    /// Returns a node's whole allowance. It includes that of the farthest manager, because a node
    /// that is next to its manager may have to change to that one.
    pub(super) fn of(&self, node: &str, is_reported: bool) -> Duration {
        let farthest = self.managers.values().map(|(allowance, _)| *allowance);
        let farthest = farthest.max().unwrap_or_default();
        match self.nodes.get(node) {
            Some(own) => (*own + farthest).min(ALLOWANCE_MAX),
            None if is_reported => farthest,
            None => farthest.max(self.inherited),
        }
    }
}
