//! How much each node has to do, by what its containers were measured to use. Pure.

use swarm_proto::v1::{Node, ServiceUsage, Usage};
use swarm_store::State;

use super::filter::{HashMap, capacity};

/// The weight of a node whose processors, or whose memory, are all in use. A task weighs 1 beside what it uses, so nodes
/// that are idle are told apart by the number of their tasks.
const FULL: u64 = 200;
/// Use counts in steps of 5 %: less is noise.
pub(super) const STEP: u32 = 10;
/// At 90 % a node is the last choice, even for a service that has no task there.
const OVERLOADED: u32 = 180;

/// Processors and memory in use on one node.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Load([u64; 2]);

impl Load {
    /// With so many more tasks that use this each; fewer, if `count` is negative.
    pub(super) fn with(self, each: Usage, count: i64) -> Self {
        Self([0, 1].map(|at| {
            let each = i64::try_from(each.parts()[at]).unwrap_or(i64::MAX);
            self.0[at].saturating_add_signed(each.saturating_mul(count))
        }))
    }

    /// Of whichever the node is shorter of, in parts of [`FULL`].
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

/// What the tasks of each service use, over all nodes. One that is down tells what the replacements of its tasks will use.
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

    /// What a task of the service is expected to use on a node: as its like there, or else as those elsewhere.
    pub(super) fn expected(&self, service: &str, node: Option<&Node>) -> Usage {
        let there = node.and_then(|node| node.usage.get(service));
        there
            .or(self.0.get(service))
            .map(ServiceUsage::mean)
            .unwrap_or_default()
    }
}
