//! Computes how a batch of store changes affects tasks and network tables.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use swarm_proto::network::RELAY_TABLE;
use swarm_proto::v1::assignment_change::Change as Kind;
use swarm_proto::v1::{AssignmentChange, EndpointKey, Node, ServiceKey, Task};
use swarm_proto::{NetworkId, NodeId, ServiceId, TaskId};
use swarm_store::{Change, Event, State};

use super::encode::CommonChanges;
use super::rows::{
    Withheld, endpoint_at, gateway_subnet, has_last_resorts, has_relays, node_fields, nodes_on,
    service_at, tables_of_node,
};
use super::{change, hostname, is_assigned, networks_of};
use crate::orchestrator::view::is_lost;
use crate::routing::served;

/// A node's task before and after a change; `None` means not assigned.
pub(super) type TaskChange = (Option<Arc<Task>>, Option<Arc<Task>>);

/// The tables that a node needs regardless of its tasks, before and after a change.
pub(super) type NodeTablesChange = (Vec<NetworkId>, Vec<NetworkId>);

/// Each task before the first and after the last of several changes.
pub(super) type TaskChanges = BTreeMap<TaskId, TaskChange>;

/// Merges a later change of a task into `changes`.
pub(super) fn merge(
    changes: &mut TaskChanges,
    id: TaskId,
    old: &Option<Arc<Task>>,
    new: &Option<Arc<Task>>,
) {
    let known = changes.entry(id);
    let known = known.or_insert_with(|| (old.clone(), None));
    known.1.clone_from(new);
}

/// The key of a row in a network's table, or of the network object itself. Changes are sent in the
/// order of these variants.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Row {
    Network,
    Service(ServiceId),
    Endpoint(TaskId),
}

/// The rows that may have changed, by network.
pub(super) type Rows = BTreeMap<NetworkId, BTreeSet<Row>>;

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
        let next = changes.last()?.state.clone();
        let mut tasks = TaskChanges::new();
        let mut rows = Rows::new();
        let mut touch = |network: NetworkId, row: Row| {
            rows.entry(network).or_default().insert(row);
        };
        let (mut nodes, mut has_new_routes) = (BTreeSet::new(), false);
        let mut events = changes.iter().flat_map(|change| change.events.iter());
        let toggles_relays = events
            .any(|event| matches!(event, Event::Network { .. } | Event::Cluster { .. }))
            && has_relays(prior) != has_relays(&next);
        if toggles_relays || prior.publishes() != next.publishes() {
            nodes.extend(
                prior
                    .nodes()
                    .chain(next.nodes())
                    .map(|node| node.id.as_str()),
            );
        }
        for event in changes.iter().flat_map(|change| change.events.iter()) {
            match event {
                Event::Task { old, new } => {
                    merge(&mut tasks, TaskId::from(event.id()), old, new);
                    for task in old.iter().chain(new) {
                        if let Some(ingress) = next.ingress_network()
                            && next
                                .service(&task.service_id)
                                .is_some_and(|it| served::depends_on_tasks(it))
                        {
                            touch(ingress.into(), Row::Service((&task.service_id).into()));
                            has_new_routes = true;
                        }
                        if old.is_some() != new.is_some()
                            && let Some(service) = next.service(&task.service_id)
                            && hostname::depends_on_tasks(service)
                        {
                            for on in service.task_spec().iter().flat_map(|spec| &spec.networks) {
                                touch((&on.target).into(), Row::Service((&service.id).into()));
                            }
                        }
                        networks_of(task).for_each(|n| touch(n, Row::Endpoint((&task.id).into())));
                    }
                }
                Event::Service { old, new } => {
                    let specs = [old, new].map(|it| it.as_ref().and_then(|it| it.spec.as_ref()));
                    let [before, after] = specs.map(|it| it.and_then(|it| it.routes.as_ref()));
                    has_new_routes |= before != after;
                    for service in old.iter().chain(new) {
                        let spec = service.task_spec();
                        let named = spec.into_iter().flat_map(|spec| &spec.networks);
                        let endpoint = service.endpoint.iter();
                        let ingress = endpoint.map(|endpoint| &endpoint.ingress_network);
                        let ingress = ingress.filter(|network| !network.is_empty());
                        for on in named.map(|network| &network.target).chain(ingress) {
                            touch(on.into(), Row::Service((&service.id).into()));
                        }
                    }
                }
                Event::Network { old, new } => {
                    for network in old.iter().chain(new) {
                        touch((&network.id).into(), Row::Network);
                    }
                    // Every row names its node's address on the path that the network uses.
                    if let (Some(old), Some(new)) = (old, new)
                        && old.encryption != new.encryption
                    {
                        for task in next.tasks_on_network(&new.id) {
                            touch((&new.id).into(), Row::Endpoint((&task.id).into()));
                        }
                        for node in nodes_on(&next, &new.id) {
                            nodes.insert(node.id.as_str());
                            touch((&new.id).into(), Row::Endpoint((&node.id).into()));
                        }
                    }
                    // The rows of published tasks list the subnets of their other networks.
                    if let (Some(old), Some(new)) = (old, new)
                        && old.subnets != new.subnets
                    {
                        for task in next.tasks_on_network(&new.id) {
                            networks_of(task)
                                .for_each(|n| touch(n, Row::Endpoint((&task.id).into())));
                        }
                    }
                }
                Event::Node { old, new } => {
                    nodes.insert(event.id());
                    touch(RELAY_TABLE.into(), Row::Endpoint(event.id().into()));
                    for place in old
                        .iter()
                        .chain(new)
                        .filter_map(|node| node.ingress.as_ref())
                    {
                        touch((&place.network_id).into(), Row::Endpoint(event.id().into()));
                    }
                    let place = |node: &Node| {
                        let fields = [false, true].map(|encrypted| node_fields(node, encrypted));
                        let state = (is_lost(node), has_last_resorts(node));
                        (fields, gateway_subnet(node), state)
                    };
                    if old.as_deref().map(place) == new.as_deref().map(place) {
                        continue;
                    }
                    for task in next.tasks_on_node(event.id()) {
                        networks_of(task).for_each(|n| touch(n, Row::Endpoint((&task.id).into())));
                    }
                }
                Event::Cluster { .. }
                | Event::Secret { .. }
                | Event::Config { .. }
                | Event::ClusterContainer { .. }
                | Event::ClusterVolume { .. }
                | Event::VolumeMove { .. }
                | Event::DataCopy { .. }
                | Event::VolumeRestore { .. }
                | Event::StackRevision { .. }
                | Event::Certificate { .. }
                | Event::ClusterImage { .. }
                | Event::StagedPart { .. } => {}
            }
        }
        // One service's access rule withholds the routes of all services on its host name.
        if has_new_routes && let Some(ingress) = next.ingress_network() {
            let (before, after) = (Withheld::of(prior), Withheld::of(&next));
            for (service, route) in next.routes() {
                if before.has(route) != after.has(route) {
                    touch(ingress.into(), Row::Service((&service.id).into()));
                }
            }
        }
        let mut by_node: BTreeMap<NodeId, Vec<_>> = BTreeMap::new();
        let mut forgotten: BTreeMap<NodeId, Vec<TaskId>> = BTreeMap::new();
        for (before, after) in tasks.into_values() {
            if let (Some(task), None) = (&before, &after)
                && !is_assigned(task)
                && task.status.iter().any(|it| it.container.is_some())
            {
                let ids = forgotten.entry(NodeId::from(&task.node_id)).or_default();
                ids.push(TaskId::from(&task.id));
            }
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
        let mut node_tables = BTreeMap::new();
        for node in nodes {
            let change = (tables_of_node(prior, node), tables_of_node(&next, node));
            if change.0 != change.1 {
                node_tables.insert(NodeId::from(node), change);
            }
        }
        let mut tables = BTreeMap::new();
        rows.retain(|network, rows| {
            let changes = table_changes(prior, &next, network, rows);
            if !changes.is_empty() {
                tables.insert(network.clone(), CommonChanges::new(&changes));
            }
            !changes.is_empty()
        });
        Some(Self {
            next,
            tasks: by_node,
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

/// Compares the given rows of a network's table between two states.
pub(super) fn table_changes(
    prior: &State,
    next: &State,
    network: &NetworkId,
    rows: &BTreeSet<Row>,
) -> Vec<AssignmentChange> {
    let withheld = (Withheld::of(prior), Withheld::of(next));
    let changed = rows.iter().filter_map(|row| match row {
        Row::Network => {
            let (before, after) = (prior.network(network)?, next.network(network)?);
            (before != after).then(|| Kind::Network((**after).clone()))
        }
        Row::Service(id) => row_change(
            service_at(prior, &withheld.0, network, id),
            service_at(next, &withheld.1, network, id),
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
