//! One value that holds everything the cluster agrees on.

use std::sync::Arc;

use imbl::{OrdMap, OrdSet};
use swarm_proto::level::LEVEL;
use swarm_proto::v1::{Node, NodeDescription, NodeRole, ObjectKind};
use swarm_proto::{KINDS, NetworkId, NodeId, ServiceId, TaskId};

use crate::allocator::{Ipam, Slot};
use crate::draft::ports::Ports;
use crate::objects::{AnyObject, Event, Objects, Table};
use crate::unversioned::is_unversioned;

/// The replicated state after one log entry. Cloning is O(1).
#[derive(Clone, Debug, Default, PartialEq)]
pub struct State {
    pub(crate) index: u64,
    pub(crate) term: u64,
    /// The highest that a transaction needed so far; 0 is 1.
    pub(crate) level: u32,
    pub(crate) objects: Objects,
    // What follows is derived from the objects.
    pub(crate) names: OrdMap<ObjectKind, OrdMap<String, String>>,
    pub(crate) tasks_by_service: OrdMap<ServiceId, OrdSet<TaskId>>,
    pub(crate) tasks_by_node: OrdMap<NodeId, OrdSet<TaskId>>,
    pub(crate) tasks_by_network: OrdMap<NetworkId, OrdSet<TaskId>>,
    pub(crate) services_by_network: OrdMap<NetworkId, OrdSet<ServiceId>>,
    pub(crate) ports: Ports,
    /// The network that leads from published ports to tasks.
    pub(crate) ingress: Option<NetworkId>,
    pub(crate) ipam: Ipam,
}

/// What a transaction has done.
#[derive(Clone, Debug)]
pub struct Applied {
    /// The state after it.
    pub state: State,
    /// What it changed, in the order in which it was applied.
    pub events: Vec<Event>,
}

impl State {
    /// Index of the last log entry applied.
    #[must_use]
    pub fn index(&self) -> u64 {
        self.index
    }

    /// The highest raft term in which a transaction was proposed.
    #[must_use]
    pub fn term(&self) -> u64 {
        self.term
    }

    /// Fails if a manager of this state could not apply what needs this feature level.
    ///
    /// # Errors
    /// A sentence with the manager, and what to do.
    pub fn allows(&self, needed: u32) -> Result<(), String> {
        if needed <= 1 {
            return Ok(());
        }
        for node in self.nodes() {
            if let Some(has) = level_of(node).filter(|has| *has < needed) {
                let description = node.description.as_ref();
                let name = description.map_or("", |description| description.hostname.as_str());
                return Err(format!(
                    "this needs feature level {needed}, and manager {name} ({}) has {has}: upgrade its swarmd first",
                    node.id
                ));
            }
        }
        Ok(())
    }

    /// A node, of either role, that has said that it has less than this feature level.
    #[must_use]
    pub fn node_older_than(&self, level: u32) -> Option<&NodeDescription> {
        let mut described = self.nodes().filter_map(|node| node.description.as_ref());
        described.find(|known| is_older_than(known, level))
    }

    /// The feature level of the oldest manager.
    #[must_use]
    pub fn feature_level(&self) -> u32 {
        let levels = self.nodes().filter_map(|node| level_of(node));
        levels.min().unwrap_or(LEVEL)
    }

    /// The state as it is after a log entry that changes no object.
    #[must_use]
    pub fn at_index(&self, index: u64) -> Self {
        let mut next = self.clone();
        next.index = next.index.max(index);
        next
    }

    /// All objects, in the order in which kinds refer to each other.
    pub fn objects(&self) -> impl Iterator<Item = AnyObject> + Send + '_ {
        KINDS.iter().flat_map(|kind| self.objects_of(*kind))
    }

    /// All objects of one kind, by ID.
    pub fn objects_of(&self, kind: ObjectKind) -> impl Iterator<Item = AnyObject> + Send + '_ {
        self.objects.of_kind(kind)
    }

    /// The state as somebody sees it from whom the other objects are hidden. Only to be read: nothing may be applied to it.
    #[must_use]
    pub fn only(&self, is_seen: impl Fn(&AnyObject) -> bool) -> Self {
        let mut seen = self.clone();
        for hidden in self.objects().filter(|object| !is_seen(object)) {
            seen.objects.remove(&hidden);
        }
        seen
    }

    /// How many objects there are.
    #[must_use]
    pub fn count(&self) -> usize {
        self.objects.len()
    }

    /// What is different from an earlier state, as one event for each object, in no particular
    /// order. The work grows with the differences: what both share is not looked at.
    #[must_use]
    pub fn changes_since(&self, before: &Self) -> Vec<Event> {
        self.objects.changes_since(&before.objects)
    }

    /// Puts back an object as a snapshot has it.
    pub(crate) fn put_back<K: Table>(&mut self, object: Arc<K>) -> Result<(), String> {
        let all = K::all_mut(&mut self.objects);
        match all.insert(K::Id::from(object.id()), object) {
            None => Ok(()),
            Some(_) => Err("an object is in it twice".to_owned()),
        }
    }

    /// Takes the address of a slot, for its service or one of its tasks in a snapshot.
    pub(crate) fn restore_slot_address(
        &mut self,
        network: &str,
        address: &str,
        slot: Slot<&str>,
    ) -> Result<(), String> {
        let held = self.ipam.hold(network, address, slot).map(drop);
        held.ok_or_else(|| format!("{address} of service {} is not free", slot.0))
    }

    /// Takes an address that an object holds in a snapshot.
    pub(crate) fn restore_address(
        &mut self,
        kind: &str,
        id: &str,
        network: &str,
        address: &str,
    ) -> Result<(), String> {
        match self.ipam.restore_address(network, address) {
            true => Ok(()),
            false => Err(format!("{address} of {kind} {id} is not free")),
        }
    }
}

/// The feature level of a manager; `None` for a worker, and while the node has not said it yet.
fn level_of(node: &Node) -> Option<u32> {
    reported_level(node.description.as_ref()?).filter(|_| node.role() == NodeRole::Manager)
}

/// Whether the node has reported a feature level below `level`. The first release reports 0 and counts as level 1; a node
/// whose agent has not registered yet is not older than any level.
#[must_use]
pub fn is_older_than(description: &NodeDescription, level: u32) -> bool {
    reported_level(description).is_some_and(|has| has < level)
}

/// The feature level of a node, with the first release as level 1; `None` until its agent has registered.
fn reported_level(description: &NodeDescription) -> Option<u32> {
    match description.feature_level {
        0 => is_unversioned(description).then_some(1),
        level => Some(level),
    }
}

#[cfg(test)]
mod tests {
    use swarm_proto::v1::{Node, NodeDescription, NodeRole};

    use super::*;
    use crate::testing::{cluster, create, node, transaction};

    #[test]
    fn what_the_oldest_manager_cannot_apply_is_not_allowed() {
        let with = |id: &str, role: NodeRole, level: u32| Node {
            role: role.into(),
            description: Some(NodeDescription {
                hostname: format!("host-{id}"),
                feature_level: level,
                ..NodeDescription::default()
            }),
            ..node(id, "10.0.0.1")
        };
        let state = |manager: u32| {
            let made = [
                create(cluster("c")),
                create(with("n1", NodeRole::Manager, 3)),
                create(with("n2", NodeRole::Manager, manager)),
                create(with("n3", NodeRole::Worker, 1)),
            ];
            State::default().apply(1, &transaction(made)).unwrap().state
        };
        // Just made a manager: it has not described itself yet.
        assert_eq!(state(0).feature_level(), 3);
        let old = state(1);
        assert_eq!(old.feature_level(), 1);
        assert!(old.allows(1).is_ok());
        let refusal = old.allows(2).unwrap_err();
        assert!(refusal.contains("host-n2") && refusal.contains("upgrade"));
        let upgraded = state(2);
        assert_eq!(upgraded.feature_level(), 2);
        assert!(upgraded.allows(2).is_ok() && upgraded.allows(3).is_err());
    }
}
