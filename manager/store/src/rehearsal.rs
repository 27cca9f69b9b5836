//! Turns a restored state into that of a rehearsal: a copy without effects outside its hosts.

use swarm_proto::Shared;
use swarm_proto::rehearsal::Rehearsal;
use swarm_proto::v1::{Cluster, Network, RootCa, Service, Task, TaskSpec};

use crate::draft::Draft;
use crate::state::State;

impl State {
    /// Whether the cluster only tests a backup.
    #[must_use]
    pub fn is_rehearsal(&self) -> bool {
        self.cluster().is_some_and(|cluster| cluster.rehearsal)
    }

    /// Returns what decides which services run, if the cluster is a rehearsal.
    #[must_use]
    pub fn rehearsal(&self) -> Option<Rehearsal<'_>> {
        self.is_rehearsal().then(|| Rehearsal {
            services: self.services().map(|it| &**it).collect(),
            volumes: self.volumes_after("").map(|it| &**it).collect(),
            networks: self.networks().map(|it| &**it).collect(),
        })
    }

    /// Returns the state of a rehearsal with the root CA `root`, which no node of the original trusts.
    #[must_use]
    pub fn as_rehearsal(&self, root: RootCa) -> Self {
        let mut draft = Draft::new(self.clone(), self.index, None);
        if let Some(cluster) = self.cluster() {
            let mut cluster = Cluster {
                rehearsal: true,
                root_ca: Some(root),
                client_certificates: Vec::new(),
                unlock_key: String::new(),
                backup_schedule: None,
                notifications: None,
                acme_account: None,
                ..Cluster::clone(cluster)
            };
            cluster.spec.get_or_insert_default().autolock = false;
            draft.put(cluster);
        }
        for network in self.networks() {
            let mut network = Network::clone(network);
            let specs = network.spec.iter_mut();
            specs.for_each(|spec| spec.internal |= !spec.ingress);
            draft.put(network);
        }
        for service in self.services() {
            let mut service = Service::clone(service);
            service
                .spec
                .iter_mut()
                .for_each(|spec| fit_anywhere(&mut spec.task));
            draft.put(service);
        }
        for task in self.tasks() {
            let mut task = Task::clone(task);
            task.isolated = true;
            fit_anywhere(&mut task.spec);
            draft.put(task);
        }
        draft.finish().state
    }
}

/// Removes what would keep a task off a single spare host.
fn fit_anywhere(spec: &mut Option<Shared<TaskSpec>>) {
    let Some(spec) = spec else { return };
    if let Some(placement) = &mut spec.placement {
        placement.constraints.clear();
        placement.max_replicas = 0;
    }
    if let Some(resources) = &mut spec.resources {
        resources.reservations = None;
    }
}
