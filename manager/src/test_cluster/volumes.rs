//! Simulates the records that agents create for their tasks' volumes.

use swarm_proto::level::LEVEL;
use swarm_proto::v1::{
    ClusterVolume, Mount, MountType, NodeAvailability, Service, Task, TaskState, VolumeBinding,
    VolumeDetails, VolumeRef, VolumeScope,
};
use swarm_store::testing;

use super::{TestCluster, container, placement};
use crate::orchestrator::view::is_live;
use crate::volumes::admin;

impl TestCluster {
    /// Like [`Self::new`], with nodes that record their volumes.
    pub(crate) fn with_volumes(nodes: usize) -> Self {
        let mut world = Self::new(nodes);
        for at in 0..nodes {
            world.change_node(&format!("n{at}"), |node| {
                node.description.get_or_insert_default().feature_level = LEVEL;
                node.volumes_recorded = true;
            });
        }
        world
    }

    /// Like [`Self::with_volumes`], with a service "kv" whose replicas all have these volumes on n0.
    pub(crate) fn gathered(nodes: usize, replicas: u64, names: &[&str]) -> Self {
        let mut world = Self::with_volumes(nodes);
        world.service("kv", replicas, mounts(names));
        for availability in [NodeAvailability::Pause, NodeAvailability::Active] {
            for at in 1..nodes {
                world.set_availability(&format!("n{at}"), availability);
            }
            world.settle_volumes();
        }
        world
    }

    /// Records a volume with the ID "NAME@NODE".
    pub(crate) fn add_volume(&mut self, name: &str, node: &str, scope: VolumeScope) {
        self.write([testing::create(ClusterVolume {
            id: format!("{name}@{node}"),
            details: Some(VolumeDetails {
                name: name.to_owned(),
                scope: scope.into(),
                ..VolumeDetails::default()
            }),
            node_id: node.to_owned(),
            hostname: node.to_owned(),
            ..ClusterVolume::default()
        })]);
    }

    /// Records a local volume with a slot, whatever other copies its name has. The service's name is
    /// also its ID.
    pub(crate) fn add_copy(&mut self, name: &str, node: &str, service: &str, slot: u64) {
        self.add_volume(name, node, VolumeScope::Local);
        self.change_volume(&format!("{name}@{node}"), |volume| {
            volume.bindings.push(VolumeBinding {
                service_name: service.to_owned(),
                service_id: service.to_owned(),
                slot,
                ..VolumeBinding::default()
            });
        });
    }

    /// Does what `swarm volume forget` does.
    pub(crate) fn forget_volume(&mut self, name: &str, node: &str) {
        let wanted = VolumeRef {
            r#ref: name.to_owned(),
            node: node.to_owned(),
        };
        let (actions, _) = admin::forget(&self.state, &wanted).unwrap();
        self.write(actions);
    }

    pub(crate) fn volume(&self, id: &str) -> ClusterVolume {
        ClusterVolume::clone(self.state.volume(id).unwrap())
    }

    pub(crate) fn change_volume(&mut self, id: &str, change: impl FnOnce(&mut ClusterVolume)) {
        let mut volume = self.volume(id);
        change(&mut volume);
        self.write([testing::update(volume)]);
    }

    /// Creates the volumes of assigned tasks, and binds the slots that have none of that name.
    pub(crate) fn bind_volumes(&mut self) {
        let state = self.state.clone();
        let tasks = state.tasks();
        for task in tasks.filter(|task| is_live(task) && task.state() >= TaskState::Assigned) {
            for mount in task.named_volumes() {
                let node = state.node(&task.node_id).unwrap();
                let name = task.volume_name_on(mount, node).unwrap();
                self.bind(task, &name, mount.volume_scope().unwrap_or_default());
            }
        }
    }

    fn bind(&mut self, task: &Task, name: &str, scope: VolumeScope) {
        let state = self.state.clone();
        let (service, slot) = (task.service_name(), task.slot);
        let here = state
            .volumes_named(name)
            .find(|volume| volume.node_id == task.node_id);
        if here.is_none() {
            self.add_volume(name, &task.node_id, scope);
        }
        let mut bound = state
            .volumes_named(name)
            .filter(|one| one.is_bound_to(service, slot));
        if !bound.any(|volume| slot != 0 || volume.node_id == task.node_id) {
            let id = here.map_or(format!("{name}@{}", task.node_id), |one| one.id.clone());
            self.change_volume(&id, |volume| {
                volume.bindings.push(VolumeBinding {
                    service_name: service.to_owned(),
                    slot,
                    service_id: task.service_id.clone(),
                    ..VolumeBinding::default()
                });
            });
        }
    }

    /// Settles, and records the volumes of the running tasks.
    pub(crate) fn settle_volumes(&mut self) {
        self.settle();
        self.bind_volumes();
    }

    /// Returns the nodes of a service's running tasks, in slot order.
    pub(crate) fn nodes_of(&self, service: &str) -> Vec<String> {
        let mut tasks = self.running(service);
        tasks.sort_by_key(|task| (task.slot, task.node_id.clone()));
        tasks.into_iter().map(|task| task.node_id).collect()
    }

    /// Returns the error of a service's only pending task.
    pub(crate) fn why_pending(&self, service: &str) -> String {
        let mut tasks = self.tasks(service);
        tasks.retain(|task| is_live(task) && task.state() == TaskState::Pending);
        assert_eq!(tasks.len(), 1, "{tasks:?}");
        tasks.remove(0).status.unwrap().err
    }
}

/// Adds a mount of the named volume to the service, and returns it.
pub(crate) fn mount<'a>(service: &'a mut Service, name: &str) -> &'a mut Mount {
    let mounts = &mut container(service).mounts;
    mounts.push(Mount {
        r#type: MountType::Volume.into(),
        source: name.to_owned(),
        target: format!("/{}", mounts.len()),
        ..Mount::default()
    });
    mounts.last_mut().unwrap()
}

/// Returns a change to a service that mounts these volumes.
pub(crate) fn mounts<'a>(names: &'a [&'a str]) -> impl Fn(&mut Service) + use<'a> {
    move |service| {
        for name in names {
            mount(service, name);
        }
    }
}

/// Returns a change to a service that mounts the volume, and allows one replica per node.
pub(crate) fn copy_each(name: &str) -> impl Fn(&mut Service) + use<'_> {
    move |service| {
        mount(service, name);
        placement(service).max_replicas = 1;
    }
}
