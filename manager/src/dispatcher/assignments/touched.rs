//! Finds the tasks, table rows and nodes that a batch of store changes may affect.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use swarm_proto::network::RELAY_TABLE;
use swarm_proto::v1::{Network, Node, Service, Task};
use swarm_proto::{NetworkId, ServiceId, TaskId};
use swarm_store::{Change, Event, State};

use super::rows::{gateway_subnet, has_last_resorts, has_relays, node_fields, nodes_on};
use super::{hostname, networks_of};
use crate::orchestrator::view::is_lost;
use crate::routing::served;

/// A node's task before and after a change; `None` means not assigned.
pub(super) type TaskChange = (Option<Arc<Task>>, Option<Arc<Task>>);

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

/// What a batch of changes may have affected.
pub(super) struct Touched<'a> {
    pub tasks: TaskChanges,
    pub rows: Rows,
    /// The IDs of the nodes that may need other tables.
    pub nodes: BTreeSet<&'a str>,
    next: &'a State,
}

impl<'a> Touched<'a> {
    /// Examines `changes`, which have turned the state `prior` into `next`.
    pub fn by(prior: &'a State, next: &'a State, changes: &'a [Change]) -> Self {
        let mut touched = Self {
            tasks: TaskChanges::new(),
            rows: Rows::new(),
            nodes: BTreeSet::new(),
            next,
        };
        let events = || changes.iter().flat_map(|change| change.events.iter());
        let toggles_relays = events()
            .any(|event| matches!(event, Event::Network { .. } | Event::Cluster { .. }))
            && has_relays(prior) != has_relays(next);
        if toggles_relays || prior.publishes() != next.publishes() {
            let all = prior.nodes().chain(next.nodes());
            touched.nodes.extend(all.map(|node| node.id.as_str()));
        }
        for event in events() {
            touched.add(event);
        }
        touched
    }

    fn add(&mut self, event: &'a Event) {
        match event {
            Event::Task { old, new } => {
                merge(&mut self.tasks, TaskId::from(event.id()), old, new);
                for task in old.iter().chain(new) {
                    self.task(task, old.is_some() != new.is_some());
                }
            }
            Event::Service { old, new } => self.service(old.as_deref(), new.as_deref()),
            Event::Network { old, new } => self.network(old.as_deref(), new.as_deref()),
            Event::Node { old, new } => self.node(event.id(), old.as_deref(), new.as_deref()),
            Event::Cluster { .. } => self.row(RELAY_TABLE.into(), Row::Network),
            Event::Secret { .. }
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

    fn row(&mut self, network: NetworkId, row: Row) {
        self.rows.entry(network).or_default().insert(row);
    }

    /// Touches the task's row in the table of each of its networks.
    fn endpoints(&mut self, task: &Task) {
        for network in networks_of(task) {
            self.row(network, Row::Endpoint((&task.id).into()));
        }
    }

    fn task(&mut self, task: &Task, is_created_or_removed: bool) {
        self.endpoints(task);
        let Some(service) = self.next.service(&task.service_id) else {
            return;
        };
        if let Some(ingress) = self.next.ingress_network()
            && served::depends_on_tasks(service)
        {
            self.row(ingress.into(), Row::Service((&service.id).into()));
        }
        if is_created_or_removed && hostname::depends_on_tasks(service) {
            for on in service.task_spec().iter().flat_map(|spec| &spec.networks) {
                self.row((&on.target).into(), Row::Service((&service.id).into()));
            }
        }
    }

    fn service(&mut self, old: Option<&Service>, new: Option<&Service>) {
        for service in old.into_iter().chain(new) {
            let spec = service.task_spec();
            let named = spec.into_iter().flat_map(|spec| &spec.networks);
            let endpoint = service.endpoint.iter();
            let ingress = endpoint.map(|endpoint| &endpoint.ingress_network);
            let ingress = ingress.filter(|network| !network.is_empty());
            for on in named.map(|network| &network.target).chain(ingress) {
                self.row(on.into(), Row::Service((&service.id).into()));
            }
        }
    }

    fn network(&mut self, old: Option<&'a Network>, new: Option<&'a Network>) {
        for network in old.into_iter().chain(new) {
            self.row((&network.id).into(), Row::Network);
        }
        let (Some(old), Some(new)) = (old, new) else {
            return;
        };
        // Every row names its node's address on the path that the network uses.
        if old.encryption != new.encryption {
            for task in self.next.tasks_on_network(&new.id) {
                self.row((&new.id).into(), Row::Endpoint((&task.id).into()));
            }
            for node in nodes_on(self.next, &new.id) {
                self.nodes.insert(node.id.as_str());
                self.row((&new.id).into(), Row::Endpoint((&node.id).into()));
            }
        }
        // The rows of published tasks list the subnets of their other networks.
        if old.subnets != new.subnets {
            for task in self.next.tasks_on_network(&new.id) {
                self.endpoints(task);
            }
        }
    }

    fn node(&mut self, id: &'a str, old: Option<&Node>, new: Option<&Node>) {
        self.nodes.insert(id);
        self.row(RELAY_TABLE.into(), Row::Endpoint(id.into()));
        let versions = old.into_iter().chain(new);
        for place in versions.filter_map(|node| node.ingress.as_ref()) {
            self.row((&place.network_id).into(), Row::Endpoint(id.into()));
        }
        let place = |node: &Node| {
            let fields = [false, true].map(|encrypted| node_fields(node, encrypted));
            let state = (is_lost(node), has_last_resorts(node));
            (fields, gateway_subnet(node), state)
        };
        if old.map(place) != new.map(place) {
            for task in self.next.tasks_on_node(id) {
                self.endpoints(task);
            }
        }
    }
}
