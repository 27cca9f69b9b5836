//! Spreads the tasks of a service evenly: first over groups of nodes, then over the nodes in each
//! group.
//!
//! The decision tree has one level per placement preference; a leaf holds the nodes that have the
//! same value for every preference. Each task goes down the branch with the fewest tasks of its
//! service.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::collections::BinaryHeap;
use std::collections::binary_heap::PeekMut;

use swarm_proto::v1::Node;

use super::constraint::label;

/// A spread preference: the attribute that divides the nodes into groups.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Spread {
    /// Group by the value of a node label.
    NodeLabel(String),
    /// Group by the value of an engine label.
    EngineLabel(String),
    /// Each node is its own group.
    Node,
}

/// An invalid spread descriptor.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "cannot spread over {0:?}: expected node.labels.NAME, engine.labels.NAME, node.id or node.hostname"
)]
pub struct SpreadError(pub String);

impl Spread {
    /// Parses a descriptor such as "node.labels.zone".
    ///
    /// # Errors
    /// Fails unless the text is a node label, an engine label, `node.id` or `node.hostname`.
    pub fn parse(text: &str) -> Result<Self, SpreadError> {
        let text = text.trim();
        if ["node.id", "node.hostname"]
            .iter()
            .any(|name| text.eq_ignore_ascii_case(name))
        {
            return Ok(Self::Node);
        }
        let node = label(text, "node.labels.").map(Self::NodeLabel);
        node.or_else(|| label(text, "engine.labels.").map(Self::EngineLabel))
            .ok_or_else(|| SpreadError(text.to_owned()))
    }

    /// Returns the node's group. All nodes without the label form one group.
    pub(crate) fn value<'a>(&self, node: &'a Node) -> &'a str {
        let value = match self {
            Self::Node => return &node.id,
            Self::EngineLabel(name) => {
                let description = node.description.as_ref();
                description.and_then(|description| description.engine_labels.get(name))
            }
            Self::NodeLabel(name) => node.labels().get(name),
        };
        value.map_or("", String::as_str)
    }
}

/// A node that can run the tasks that are being placed.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Candidate {
    /// The node's index in the scheduler's node list.
    pub(crate) node: u32,
    /// How many more tasks fit; at least 1.
    pub(crate) room: u32,
    /// Whether the service's tasks have recently failed on the node, or the node is overloaded.
    pub(crate) failing: bool,
    /// The number of the service's tasks on the node.
    pub(crate) of_service: u32,
    /// The number of tasks or bound slots of its siblings on the node.
    pub(crate) of_siblings: u32,
    /// The node's load score; see [`super::load`].
    pub(crate) total: u32,
}

/// The sort key of a node. Nodes without recent failures or overload sort first, then those with
/// the fewest tasks of the service, then of its siblings, then those with the lowest load.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Rank {
    key: u64,
    node: u32,
    room: u32,
}

/// The amount by which one more task increases a node's packed sort key: 1 for the service's task
/// count (from bit 40) and 1 for the load (lower 32 bits).
const ONE_MORE: u64 = (1 << 40) + 1;

impl Rank {
    fn of(candidate: &Candidate) -> Self {
        let of_service = u64::from(candidate.of_service.min((1 << 22) - 1));
        let of_siblings = u64::from(candidate.of_siblings.min(u8::MAX.into()));
        Self {
            key: u64::from(candidate.failing) << 63
                | of_service << 40
                | of_siblings << 32
                | u64::from(candidate.total),
            node: candidate.node,
            room: candidate.room,
        }
    }
}

/// The decision tree that picks the node for the next task.
pub(crate) enum SpreadTree {
    Leaf(BinaryHeap<Reverse<Rank>>),
    Fork {
        branches: Vec<SpreadTree>,
        /// A min-heap of (tasks of the service, branch index). Exhausted branches are removed.
        order: BinaryHeap<Reverse<(u64, usize)>>,
    },
}

impl SpreadTree {
    /// Builds the tree over `candidates`. `others` are (node, task count) pairs of nodes that take
    /// no new task but count towards their group's total.
    pub(crate) fn build<'a>(
        candidates: Vec<Candidate>,
        others: &[(u32, u32)],
        preferences: &[Spread],
        node: &impl Fn(u32) -> Option<&'a Node>,
    ) -> Self {
        let Some((first, rest)) = preferences.split_first() else {
            let ranks: Vec<_> = candidates.iter().map(|c| Reverse(Rank::of(c))).collect();
            return Self::Leaf(ranks.into());
        };
        type Part = (Vec<Candidate>, Vec<(u32, u32)>);
        let mut parts: BTreeMap<&str, Part> = BTreeMap::new();
        for candidate in candidates {
            let value = node(candidate.node).map_or("", |node| first.value(node));
            parts.entry(value).or_default().0.push(candidate);
        }
        for &(index, count) in others {
            let value = node(index).map_or("", |node| first.value(node));
            if let Some(part) = parts.get_mut(value) {
                part.1.push((index, count));
            }
        }
        let mut branches = Vec::with_capacity(parts.len());
        let mut order = Vec::with_capacity(parts.len());
        for (at, (mine, theirs)) in parts.into_values().enumerate() {
            let count: u64 = mine.iter().map(|c| u64::from(c.of_service)).sum::<u64>()
                + theirs
                    .iter()
                    .map(|(_, count)| u64::from(*count))
                    .sum::<u64>();
            order.push(Reverse((count, at)));
            branches.push(Self::build(mine, &theirs, rest, node));
        }
        Self::Fork {
            branches,
            order: order.into(),
        }
    }

    /// Picks the node for the next task; `None` if no node has room.
    pub(crate) fn take(&mut self) -> Option<u32> {
        match self {
            Self::Leaf(ranks) => {
                let mut top = ranks.peek_mut()?;
                let node = top.0.node;
                if top.0.room > 1 {
                    top.0.room -= 1;
                    top.0.key += ONE_MORE;
                } else {
                    PeekMut::pop(top);
                }
                Some(node)
            }
            Self::Fork { branches, order } => loop {
                let mut top = order.peek_mut()?;
                let at = top.0.1;
                if let Some(node) = branches[at].take() {
                    top.0.0 += 1;
                    return Some(node);
                }
                PeekMut::pop(top);
            },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn labels_and_nodes_can_be_spread_over() {
        assert!(Spread::parse("node.labels.zone").is_ok());
        assert!(Spread::parse(" Engine.Labels.rack ").is_ok());
        assert_eq!(Spread::parse("node.id"), Ok(Spread::Node));
        for text in ["", "zone", "node.labels.", "node.role", "node.labels.a b"] {
            let error = Spread::parse(text).unwrap_err().to_string();
            assert!(error.contains("expected node.labels.NAME"), "{error}");
        }
    }
}
