//! Computes how a batch of store changes affects tasks and network tables.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use swarm_proto::network::RELAY_TABLE;
use swarm_proto::v1::assignment_change::Change as Kind;
use swarm_proto::v1::{AssignmentChange, EndpointKey, ServiceKey, Task};
use swarm_proto::{NetworkId, NodeId, TaskId};
use swarm_store::{Change, State};

use super::encode::CommonChanges;
use super::rows::{endpoint_at, relay_network, service_at, tables_of_node};
use super::touched::{Row, Rows, TaskChange, TaskChanges, Touched};
use super::{change, is_assigned};

/// The tables that a node needs regardless of its tasks, before and after a change.
pub(super) type NodeTablesChange = (Vec<NetworkId>, Vec<NetworkId>);

/// The effect of a batch of store changes on assignments, computed once for all nodes.
#[derive(Debug)]
pub struct Delta {
    pub(super) next: Arc<State>,
    /// The changed tasks of each node.
    pub(super) tasks: BTreeMap<NodeId, Vec<TaskChange>>,
    /// Nodes that join or leave the ingress network or the relay table.
    pub(super) node_tables: BTreeMap<NodeId, NodeTablesChange>,
    /// The ended tasks that have left the history, by the node that still shows their containers.
    pub(super) forgotten: BTreeMap<NodeId, Vec<TaskId>>,
    /// The changes to each network and its rows.
    pub(super) tables: BTreeMap<NetworkId, CommonChanges>,
    /// The keys of the rows in `tables`.
    pub(super) rows: Rows,
}

impl Delta {
    /// Computes the delta of `changes`, which were applied to the state `prior`. Returns `None` if
    /// `changes` is empty.
    #[must_use]
    pub fn new(prior: &State, changes: &[Change]) -> Option<Self> {
        let next = &changes.last()?.state;
        let Touched {
            tasks,
            mut rows,
            nodes,
            ..
        } = Touched::by(prior, next, changes);
        let forgotten = forgotten(&tasks);
        let mut node_tables = BTreeMap::new();
        for node in nodes {
            let change = (tables_of_node(prior, node), tables_of_node(next, node));
            if change.0 != change.1 {
                node_tables.insert(NodeId::from(node), change);
            }
        }
        let mut tables = BTreeMap::new();
        rows.retain(|network, rows| {
            let changes = table_changes(prior, next, network, rows);
            if !changes.is_empty() {
                tables.insert(network.clone(), CommonChanges::new(&changes));
            }
            !changes.is_empty()
        });
        Some(Self {
            next: next.clone(),
            tasks: by_node(tasks),
            node_tables,
            forgotten,
            tables,
            rows,
        })
    }

    /// Returns the state after the changes.
    #[must_use]
    pub fn state(&self) -> &Arc<State> {
        &self.next
    }

    /// Returns the nodes whose own tasks or set of tables changed.
    pub fn nodes(&self) -> impl Iterator<Item = &NodeId> {
        self.tasks
            .keys()
            .chain(self.node_tables.keys())
            .chain(self.forgotten.keys())
    }

    /// Returns the networks whose tables changed.
    pub fn networks(&self) -> impl Iterator<Item = &NetworkId> {
        self.tables.keys()
    }
}

/// Returns the ended tasks that have left the history, by node.
fn forgotten(tasks: &TaskChanges) -> BTreeMap<NodeId, Vec<TaskId>> {
    let mut forgotten: BTreeMap<NodeId, Vec<TaskId>> = BTreeMap::new();
    for change in tasks.values() {
        if let (Some(task), None) = change
            && !is_assigned(task)
            && task.status.iter().any(|it| it.container.is_some())
        {
            let ids = forgotten.entry(NodeId::from(&task.node_id)).or_default();
            ids.push(TaskId::from(&task.id));
        }
    }
    forgotten
}

/// Groups the changes of assigned tasks by their nodes.
fn by_node(tasks: TaskChanges) -> BTreeMap<NodeId, Vec<TaskChange>> {
    let mut by_node: BTreeMap<NodeId, Vec<_>> = BTreeMap::new();
    for (before, after) in tasks.into_values() {
        let before = before.filter(|task| is_assigned(task));
        let after = after.filter(|task| is_assigned(task));
        let node = |task: &Option<Arc<Task>>| Some(NodeId::from(&task.as_ref()?.node_id));
        match (node(&before), node(&after)) {
            (None, None) => {}
            (Some(node), None) | (None, Some(node)) => {
                by_node.entry(node).or_default().push((before, after));
            }
            (Some(old), Some(new)) if old == new => {
                by_node.entry(new).or_default().push((before, after));
            }
            // A task never moves to another node, so the ID was reused for a different task.
            // Treat this as a removal and a creation.
            (Some(old), Some(new)) => {
                by_node.entry(old).or_default().push((before, None));
                by_node.entry(new).or_default().push((None, after));
            }
        }
    }
    by_node
}

/// Compares the given rows of a network's table between two states.
pub(super) fn table_changes(
    prior: &State,
    next: &State,
    network: &NetworkId,
    rows: &BTreeSet<Row>,
) -> Vec<AssignmentChange> {
    let changed = rows.iter().filter_map(|row| match row {
        Row::Network if network.as_str() == RELAY_TABLE => {
            let after = relay_network(next);
            (relay_network(prior) != after).then_some(Kind::Network(after))
        }
        Row::Network => {
            let (before, after) = (prior.network(network)?, next.network(network)?);
            (before != after).then(|| Kind::Network((**after).clone()))
        }
        Row::Service(id) => row_change(
            service_at(prior, network, id),
            service_at(next, network, id),
            Kind::Service,
            || {
                Kind::RemoveService(ServiceKey {
                    network_id: network.to_string(),
                    service_id: id.to_string(),
                })
            },
        ),
        Row::Endpoint(id) => row_change(
            endpoint_at(prior, network, id),
            endpoint_at(next, network, id),
            Kind::Endpoint,
            || {
                Kind::RemoveEndpoint(EndpointKey {
                    network_id: network.to_string(),
                    task_id: id.to_string(),
                })
            },
        ),
    });
    changed.map(change).collect()
}

/// Returns the upsert or removal that turns `before` into `after`, if they differ.
fn row_change<R: PartialEq>(
    before: Option<R>,
    after: Option<R>,
    is: fn(R) -> Kind,
    is_gone: impl FnOnce() -> Kind,
) -> Option<Kind> {
    (before != after).then(|| after.map_or_else(is_gone, is))
}
