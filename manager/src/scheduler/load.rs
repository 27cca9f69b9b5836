//! Estimates each node's load from the measured usage of its containers. Pure.

use swarm_proto::v1::{Node, ServiceUsage, Usage};
use swarm_store::State;

use super::HashMap;

/// The load score of a node whose CPUs or memory are fully used. Each task adds 1 to its node's
/// score, so idle nodes are ranked by their number of tasks.
const FULL: u64 = 200;
/// The granularity of load scores, equal to 5 % utilization. Smaller differences are noise.
pub(super) const STEP: u32 = 10;
/// The load score (90 % utilization) from which a node is chosen last, even if spreading a
/// service's tasks would favor it.
const OVERLOADED: u32 = 180;

/// The CPU and memory in use on one node.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Load([u64; 2]);

impl Load {
    /// Returns the load with `count` more tasks, each with the usage `each`. A negative count
    /// removes tasks.
    pub(super) fn with(self, each: Usage, count: i64) -> Self {
        Self([0, 1].map(|at| {
            let each = i64::try_from(each.parts()[at]).unwrap_or(i64::MAX);
            self.0[at].saturating_add_signed(each.saturating_mul(count))
        }))
    }

    /// Returns the utilization of the scarcer resource, on a scale up to [`FULL`].
    pub(super) fn weight(self, node: Option<&Node>) -> u32 {
        let (cpus, memory) = capacity(node);
        let shares = self
            .0
            .into_iter()
            .zip([cpus, memory])
            .filter_map(|(used, has)| used.saturating_mul(FULL).checked_div(has.unsigned_abs()));
        u32::from(u16::try_from(shares.max().unwrap_or(0)).unwrap_or(u16::MAX)) / STEP * STEP
    }

    pub(super) fn percent(self, node: Option<&Node>) -> u64 {
        u64::from(self.weight(node)) * 100 / FULL
    }

    pub(super) fn is_too_high(self, node: Option<&Node>) -> bool {
        self.weight(node) >= OVERLOADED
    }
}

/// The resource usage of each service over all nodes. Includes the last reports of down nodes, as
/// an estimate for the tasks that replace theirs.
#[derive(Debug, Default)]
pub(super) struct Measured(HashMap<String, ServiceUsage>);

impl Measured {
    pub(super) fn of(state: &State) -> Self {
        let mut all = Self::default();
        for (service, used) in state.nodes().flat_map(|node| &node.usage) {
            all.0.entry(service.clone()).or_default().include(used);
        }
        all
    }

    pub(super) fn services(&self) -> impl Iterator<Item = &str> {
        self.0
            .keys()
            .map(String::as_str)
            .filter(|id| !id.is_empty())
    }

    /// Estimates a task's usage on a node: the mean of the service's tasks on that node, or else
    /// their cluster-wide mean.
    pub(super) fn expected(&self, service: &str, node: Option<&Node>) -> Usage {
        let there = node.and_then(|node| node.usage.get(service));
        there
            .or(self.0.get(service))
            .map(ServiceUsage::mean)
            .unwrap_or_default()
    }
}

/// Returns the node's total resources as (nano-CPUs, bytes).
pub(crate) fn capacity(node: Option<&Node>) -> (i64, i64) {
    let description = node.and_then(|node| node.description.as_ref());
    let resources = description.and_then(|description| description.resources);
    resources.map_or((0, 0), |r| (r.nano_cpus.max(0), r.memory_bytes.max(0)))
}
