//! One node's assignments, and a cache of the complete network tables that they include.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use bytes::Bytes;
use swarm_proto::network::RELAY_TABLE;
use swarm_proto::v1::assignment_change::Change as Kind;
use swarm_proto::v1::{AssignmentChange, Task};
use swarm_proto::{NetworkId, NodeId};
use swarm_store::State;

use super::delta::Delta;
use super::encode::CommonChanges;
use super::rows::{table, tables_of_node};
use super::{change, is_assigned, networks_of};

/// Maximum number of cached tables.
const TABLES_MAX: usize = 1024;

/// A cache of complete network tables. Each is encoded on first use and kept until it changes.
#[derive(Debug, Default)]
pub struct Tables(HashMap<NetworkId, CommonChanges>);

impl Tables {
    /// Returns a network's table, from the cache if possible. `state` must be the state after the
    /// last delta passed to [`Self::forget`].
    pub fn of(&mut self, state: &State, network: &NetworkId) -> CommonChanges {
        if let Some(known) = self.0.get(network) {
            return known.clone();
        }
        if self.0.len() >= TABLES_MAX {
            self.0.clear();
        }
        let made = CommonChanges::new(&table(state, network));
        self.0.insert(network.clone(), made.clone());
        made
    }

    /// Evicts the tables that the delta changes.
    pub fn forget(&mut self, delta: &Delta) {
        let exists =
            |id: &NetworkId| id.as_str() == RELAY_TABLE || delta.next.network(id).is_some();
        self.0
            .retain(|id, _| !delta.tables.contains_key(id) && exists(id));
    }
}

/// The assignment set of one node.
#[derive(Clone, Debug, PartialEq)]
pub struct NodeAssignments {
    pub(super) node_id: NodeId,
    /// The reference count of each network: the node's tasks on it, plus its ingress endpoint.
    networks: BTreeMap<NetworkId, usize>,
}

/// A change to a node's assignment set.
#[derive(Debug, Default)]
pub struct Advance {
    /// Table changes, shared with other nodes.
    pub shared: Vec<CommonChanges>,
    /// Changes for this node only, applied after the shared ones.
    pub own: Vec<AssignmentChange>,
    /// Networks that are new to the node.
    pub gained: Vec<NetworkId>,
    /// Networks that the node no longer needs.
    pub lost: Vec<NetworkId>,
}

impl Advance {
    /// Returns the approximate encoded size of all changes, in bytes.
    #[must_use]
    pub fn encoded_len(&self) -> usize {
        let shared = self.shared.iter().flat_map(|shared| shared.parts.iter());
        let shared: usize = shared.map(Bytes::len).sum();
        let own = self.own.iter().map(prost::Message::encoded_len);
        shared + own.sum::<usize>()
    }
}

impl NodeAssignments {
    /// Computes the node's assignments in `state`.
    #[must_use]
    pub fn of(state: &State, node_id: &NodeId) -> Self {
        let mut networks = BTreeMap::new();
        for task in state
            .tasks_on_node(node_id)
            .filter(|task| is_assigned(task))
        {
            for network in networks_of(task) {
                *networks.entry(network).or_insert(0) += 1;
            }
        }
        for network in tables_of_node(state, node_id) {
            *networks.entry(network).or_insert(0) += 1;
        }
        Self {
            node_id: node_id.clone(),
            networks,
        }
    }

    /// Returns all of the node's assignments, expressed as additions. `state` must be the state
    /// that the assignments were last updated to.
    pub fn complete(&self, state: &State, tables: &mut Tables) -> Advance {
        let tasks = state.tasks_on_node(&self.node_id);
        let tasks = tasks.filter(|task| is_assigned(task));
        Advance {
            shared: self.networks().map(|id| tables.of(state, id)).collect(),
            own: tasks
                .map(|task| change(Kind::Task(Task::clone(task))))
                .collect(),
            ..Advance::default()
        }
    }

    /// Returns the networks that are assigned to the node.
    pub fn networks(&self) -> impl Iterator<Item = &NetworkId> {
        self.networks.keys()
    }

    fn enter(&mut self, network: NetworkId) {
        *self.networks.entry(network).or_insert(0) += 1;
    }

    fn leave(&mut self, network: &NetworkId) {
        if let Some(count) = self.networks.get_mut(network) {
            *count -= 1;
            if *count == 0 {
                self.networks.remove(network);
            }
        }
    }

    /// Updates the node's assignments with `delta`, which must start at the state that they
    /// reflect. Call [`Tables::forget`] with the delta first, to evict outdated tables.
    pub fn advance(&mut self, delta: &Delta, tables: &mut Tables) -> Advance {
        let mut advance = Advance::default();
        let mut own = Vec::new();
        let place = delta.node_tables.get(&self.node_id);
        let concerned = delta.tasks.contains_key(&self.node_id) || place.is_some();
        let before: BTreeSet<NetworkId> = if concerned {
            self.networks.keys().cloned().collect()
        } else {
            BTreeSet::new()
        };
        for (old, new) in delta.tasks.get(&self.node_id).into_iter().flatten() {
            new.iter()
                .flat_map(|task| networks_of(task))
                .for_each(|network| self.enter(network));
            old.iter()
                .flat_map(|task| networks_of(task))
                .for_each(|network| self.leave(&network));
            match (old, new) {
                (Some(old), Some(new)) if same_work(old, new) => {}
                (_, Some(new)) => own.push(change(Kind::Task(Task::clone(new)))),
                (Some(old), None) => own.push(change(Kind::RemoveTask(old.id.clone()))),
                (None, None) => {}
            }
        }
        let forgotten = delta.forgotten.get(&self.node_id).into_iter().flatten();
        own.extend(forgotten.map(|id| change(Kind::RemoveTask(id.to_string()))));
        if let Some((old, new)) = place.cloned() {
            new.into_iter().for_each(|network| self.enter(network));
            old.iter().for_each(|network| self.leave(network));
        }
        if concerned {
            for network in self
                .networks
                .keys()
                .filter(|network| !before.contains(*network))
            {
                advance.gained.push(network.clone());
                advance.shared.push(tables.of(&delta.next, network));
            }
            for network in before
                .into_iter()
                .filter(|id| !self.networks.contains_key(id))
            {
                own.push(change(Kind::RemoveNetwork(network.to_string())));
                advance.lost.push(network);
            }
        }
        for (network, rows) in &delta.tables {
            if self.networks.contains_key(network) && !advance.gained.contains(network) {
                advance.shared.push(rows.clone());
            }
        }
        advance.own = own;
        advance
    }
}

/// Whether two versions of a task are equivalent for its agent. Ignores the object version, which
/// the agent does not use, and the status, which the agent itself reported.
fn same_work(old: &Task, new: &Task) -> bool {
    old.service_id == new.service_id
        && old.slot == new.slot
        && old.desired_state == new.desired_state
        && old.withdrawn == new.withdrawn
        && old.kept_hostname == new.kept_hostname
        && old.restart_policy == new.restart_policy
        && old.not_before == new.not_before
        && old.networks == new.networks
        && old.endpoint == new.endpoint
        && old.service_annotations == new.service_annotations
        && old.spec == new.spec
}
