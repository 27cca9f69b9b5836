//! Makes the state of a cluster from what its agents hold, when no manager and no backup is left. Pure.
//!
//! An agent has its own tasks whole, and the tables of their networks. A service is made from its newest task. Where
//! agents disagree, the one with the newest assignments is right.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use swarm_identity::RootDigest;
use swarm_proto::names::{is_attachment, task_short_name};
use swarm_proto::v1::object::Object as Kind;
use swarm_proto::v1::{
    Cluster, GlobalMode, HeldNetwork, Holdings, Node, NodeRole, Object, ObjectKind, PublishMode,
    Service, ServiceSpec, Task, TaskState, VirtualIp, service_mode,
};
use swarm_store::{State, files_of};

use crate::ca::new_tokens;
use crate::orchestrator::view::is_wanted;

/// Why nothing else is done meanwhile.
pub const GATHERING: &str = "the swarm is being recovered from its agents: run `swarm recover --finish` on its manager when all nodes have accepted it";

/// What comes of the holdings.
#[derive(Debug, Default)]
pub struct Adoption {
    /// To begin an epoch with.
    pub state: State,
    /// What is known to have been there, and is not in the state: a line each.
    pub lost: BTreeSet<String>,
    /// Names of workers that are in the tables, and have handed nothing over.
    pub missing: BTreeSet<String>,
}

/// The newest table of each network.
type Tables<'a> = BTreeMap<&'a str, &'a HeldNetwork>;

/// `gathering` is the state of the new manager, with its cluster object and a node for each of the `holdings`.
#[must_use]
pub fn adopt(gathering: &State, mut holdings: Vec<Holdings>) -> Adoption {
    holdings.sort_by_key(|held| Reverse(held.revision));
    let mut tables = Tables::new();
    for table in holdings.iter().flat_map(|held| &held.networks) {
        if let Some(network) = &table.network {
            tables.entry(&network.id).or_insert(table);
        }
    }
    let newest = holdings.first().map_or(0, |held| held.revision);
    let mut made = Adoption {
        state: State::default().at_index(newest.max(gathering.index())),
        ..Adoption::default()
    };
    made.cluster(gathering, &holdings);
    made.nodes(gathering, &holdings, &tables);
    for network in tables
        .values()
        .filter_map(|table| table.network.as_ref())
        .filter(|network| !network.removing)
    {
        made.take(network.name(), Kind::Network(network.clone()));
    }
    made.files(&holdings);
    made.services(&holdings, &tables);
    made.note_absent(&holdings, &tables);
    made
}

impl Adoption {
    /// Returns whether the object is in the state now.
    fn take(&mut self, name: &str, object: Kind) -> bool {
        let object = Object {
            object: Some(object),
        };
        let kind = object.kind().word();
        self.state
            .adopt(object, name)
            .map_err(|why| self.lost.insert(format!("{kind} {name}: {why}")))
            .is_ok()
    }

    fn cluster(&mut self, gathering: &State, holdings: &[Holdings]) {
        let Some(mut cluster) = gathering.cluster().map(|cluster| Cluster::clone(cluster)) else {
            return;
        };
        if let Some(info) = holdings.iter().find_map(|held| held.info.as_ref()) {
            cluster.data_path_port = info.data_path_port;
        }
        // The token has let its holders bring services.
        if let Some(root) = &mut cluster.root_ca {
            root.join_tokens = RootDigest::of_pem(&root.cert_pem)
                .ok()
                .map(|digest| new_tokens(&digest));
        }
        self.take("", Kind::Cluster(cluster));
    }

    fn nodes(&mut self, gathering: &State, holdings: &[Holdings], tables: &Tables<'_>) {
        for mut node in holdings
            .iter()
            .filter_map(|held| held.info.as_ref()?.node.clone())
        {
            let Some(admitted) = gathering.node(&node.id) else {
                continue;
            };
            // A place that the newest table does not have may be another's by now.
            node.ingress.take_if(|place| {
                let mut rows = tables
                    .get(place.network_id.as_str())
                    .into_iter()
                    .flat_map(|table| &table.endpoints);
                !rows.any(|row| row.task_id == node.id && place.addresses.contains(&row.addr))
            });
            node.status = None;
            let name = node.hostname().to_owned();
            self.take(
                &name,
                Kind::Node(Node {
                    role: NodeRole::Worker.into(),
                    role_since: 0,
                    manager_status: admitted.manager_status.clone(),
                    ..node
                }),
            );
        }
    }

    fn files(&mut self, holdings: &[Holdings]) {
        for held in holdings {
            let secrets = held.secrets.iter().map(|file| {
                (
                    ObjectKind::Secret,
                    &file.id,
                    file.name(),
                    Kind::Secret(file.clone()),
                )
            });
            let configs = held.configs.iter().map(|file| {
                (
                    ObjectKind::Config,
                    &file.id,
                    file.name(),
                    Kind::Config(file.clone()),
                )
            });
            for (kind, id, name, file) in secrets.chain(configs) {
                if self.state.file(kind, id).is_none() {
                    self.take(name, file);
                }
            }
        }
    }

    fn services(&mut self, holdings: &[Holdings], tables: &Tables<'_>) {
        let rows = tables
            .values()
            .flat_map(|table| &table.endpoints)
            .filter(|row| !row.draining);
        let rows: BTreeMap<&str, _> = rows.map(|row| (row.task_id.as_str(), row)).collect();
        // A node that was cut off still has tasks that the others know to be replaced.
        let is_current = |task: &&Task| {
            is_wanted(task) && (task.networks.is_empty() || rows.contains_key(task.id.as_str()))
        };
        let mut families: BTreeMap<&str, Vec<&Task>> = BTreeMap::new();
        for task in holdings
            .iter()
            .flat_map(|held| &held.tasks)
            .filter(is_current)
        {
            families.entry(&task.service_id).or_default().push(task);
        }
        let mut families: Vec<Vec<&Task>> = families.into_values().collect();
        for tasks in &mut families {
            tasks.sort_by_key(|task| {
                Reverse((
                    task.spec_version.map(|version| version.index),
                    task.version(),
                ))
            });
        }
        families.sort_by_key(|tasks| Reverse(tasks[0].version()));
        for tasks in families {
            let elsewhere = rows
                .values()
                .filter(|row| row.service_id == tasks[0].service_id)
                .map(|row| row.slot);
            let slots: BTreeSet<u64> = tasks
                .iter()
                .map(|task| task.slot)
                .chain(elsewhere)
                .collect();
            if !is_attachment(tasks[0]) && !self.service(tasks[0], slots.len() as u64, tables) {
                continue;
            }
            for mut task in tasks.into_iter().cloned() {
                let status = task.status.get_or_insert_default();
                // An agent keeps no status of persons' containers.
                if task.service_id.is_empty()
                    && rows.get(task.id.as_str()).is_some_and(|row| row.ready)
                {
                    status.set_state(TaskState::Running);
                    status.healthy = true;
                }
                task.running_since = status
                    .timestamp
                    .filter(|_| status.state() == TaskState::Running);
                self.take(&task_short_name(&task), Kind::Task(task));
            }
        }
    }

    /// Returns whether the service of this task is in the state now.
    fn service(&mut self, newest: &Task, replicas: u64, tables: &Tables<'_>) -> bool {
        let mut endpoint = newest.endpoint.clone().unwrap_or_default();
        let mut spec = ServiceSpec {
            annotations: newest.service_annotations.as_deref().cloned(),
            task: newest.spec.clone(),
            endpoint: endpoint.spec.clone(),
            ..ServiceSpec::default()
        };
        let name = spec.name().to_owned();
        if newest.run > 0 {
            self.lost.insert(format!(
                "job {name}: no agent knows how far it was; its tasks are stopped"
            ));
            return false;
        }
        match newest.slot {
            0 => {
                spec.mode.get_or_insert_default().mode =
                    Some(service_mode::Mode::Global(GlobalMode {}))
            }
            _ => spec.replicate(replicas, None),
        }
        endpoint.virtual_ips.clear();
        for (id, table) in newest
            .networks
            .iter()
            .filter_map(|place| tables.get_key_value(place.network_id.as_str()))
        {
            let Some(row) = table
                .services
                .iter()
                .find(|row| row.service_id == newest.service_id)
            else {
                continue;
            };
            if !row.ports.is_empty()
                && endpoint
                    .ports
                    .iter()
                    .any(|port| port.publish_mode() == PublishMode::Ingress)
            {
                (*id).clone_into(&mut endpoint.ingress_network);
            }
            endpoint
                .virtual_ips
                .extend([&row.vip, &row.vip6].into_iter().filter_map(|vip| {
                    let address: std::net::IpAddr = vip.parse().ok()?;
                    let subnet = table
                        .network
                        .as_ref()?
                        .cidrs()
                        .find(|subnet| subnet.contains(&address))?;
                    Some(VirtualIp {
                        network_id: (*id).to_owned(),
                        addr: format!("{vip}/{}", subnet.prefix_len()),
                    })
                }));
        }
        for kind in [ObjectKind::Secret, ObjectKind::Config] {
            let files = spec
                .task
                .iter()
                .flat_map(|task| &task.container)
                .flat_map(|container| files_of(container, kind));
            for file in files.filter(|file| self.state.file(kind, &file.id).is_none()) {
                self.lost.insert(format!(
                    "{} {}: no running container has it; service {name} needs it for its next task",
                    kind.word(),
                    file.name
                ));
            }
        }
        let service = Service {
            id: newest.service_id.clone(),
            meta: newest.meta,
            spec: Some(spec),
            spec_version: newest.spec_version,
            endpoint: Some(endpoint),
            revision: 1,
            revised_at: newest.meta.and_then(|meta| meta.created_at),
            ..Service::default()
        };
        self.take(&name, Kind::Service(service))
    }

    /// What the tables name, and no agent has brought.
    fn note_absent(&mut self, holdings: &[Holdings], tables: &Tables<'_>) {
        let managers = holdings
            .iter()
            .flat_map(|held| &held.info)
            .flat_map(|info| &info.managers);
        let managers: BTreeSet<&String> = managers.map(|manager| &manager.node_id).collect();
        for table in tables.values() {
            for row in table
                .services
                .iter()
                .filter(|row| self.state.service(&row.service_id).is_none())
            {
                self.lost
                    .insert(format!("service {}: only its name is known", row.name));
            }
            for row in table
                .endpoints
                .iter()
                .filter(|row| !row.draining && self.state.node(&row.node_id).is_none())
            {
                let host = row.peer.as_ref().map_or(&row.vtep, |peer| &peer.hostname);
                if !managers.contains(&row.node_id) {
                    self.missing.insert(host.clone());
                }
                if let Some(service) = self.state.service(&row.service_id) {
                    self.lost.insert(format!(
                        "task {}.{}: it was on {host}",
                        service.name(),
                        row.slot
                    ));
                }
            }
        }
    }
}
