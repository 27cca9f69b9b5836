//! Finds the slots that use a node's local volumes, and the volumes that must move together. Pure.

use std::collections::BTreeMap;

use swarm_proto::directories::record_name;
use swarm_proto::image_volumes::kept_mount;
use swarm_proto::v1::service_mode::Mode;
use swarm_proto::v1::{ClusterVolume, MountType, Node, Service, Task, VolumeScope};
use swarm_store::State;

use crate::orchestrator::view::is_live;
use crate::scheduler::reservations::Follower;
use crate::scheduler::volume_affinity::mounts::{fixed_name, is_plain};
use crate::scheduler::volume_affinity::slots::{next_task, returns_to};

/// Volumes by ID.
type Volumes<'a> = BTreeMap<&'a str, &'a ClusterVolume>;

/// A slot that returns to one of the node's volumes, or has a live task that mounts one.
#[derive(Debug)]
struct User<'a> {
    service: &'a Service,
    volumes: Volumes<'a>,
    /// One of `volumes` that the slot would look for under another name on another node.
    node_specific: Option<&'a str>,
}

/// The users of one node's local volumes, by service ID and slot.
#[derive(Debug)]
pub(crate) struct Users<'a> {
    state: &'a State,
    node: &'a Node,
    slots: BTreeMap<(&'a str, u64), User<'a>>,
}

/// Volumes that can only move together, and the slots that follow them.
#[derive(Debug)]
pub(crate) struct MoveSet<'a> {
    /// The requested volumes come first.
    pub(crate) volumes: Vec<&'a ClusterVolume>,
    pub(crate) followers: Vec<Follower>,
    /// Why one of the slots cannot follow, if there is such a slot.
    pub(crate) objection: Option<String>,
}

impl<'a> Users<'a> {
    pub(crate) fn of(state: &'a State, node: &'a Node) -> Self {
        let mut users = Self {
            state,
            node,
            slots: BTreeMap::new(),
        };
        for volume in state.volumes_on_node(&node.id) {
            for binding in &volume.bindings {
                let service = state.service_by_name(&binding.service_name);
                // A binding may stem from an earlier service of that name, in another mode.
                let Some(service) = service.filter(|one| is_global(one) == (binding.slot == 0))
                else {
                    continue;
                };
                let task = next_task(service, binding.slot);
                if returns_to(state, &task, volume) {
                    users.add(service, &task);
                }
            }
        }
        for task in state.tasks_on_node(&node.id).filter(|task| is_live(task)) {
            if let Some(service) = state.service(&task.service_id) {
                users.add(service, task);
            }
        }
        users
    }

    /// Records the local volumes that the task mounts on the node.
    fn add(&mut self, service: &'a Service, task: &Task) {
        let (state, node) = (self.state, self.node);
        let of_service = state.volumes_of_service(service.name()).map(|it| &**it);
        let kept = of_service.filter(|it| it.node_id == node.id && returns_to(state, task, it));
        let kept = kept.filter_map(|it| Some(kept_mount(it.name(), task.kept_path(it)?)));
        let kept = Vec::from_iter(kept);
        for directory in self.read_directories(service, task) {
            let user = self.slots.entry((&service.id, task.slot));
            let user = user.or_insert_with(|| User::of(service));
            user.volumes.insert(&directory.id, directory);
        }
        for mount in task.recorded_mounts().chain(&kept) {
            let name = task.volume_name_on(mount, node).unwrap_or_default();
            let volumes = state.volumes_named(&name).filter(|volume| {
                volume.node_id == node.id
                    && volume.scope() == VolumeScope::Local
                    && ((!volume.missing && !volume.is_directory())
                        || returns_to(state, task, volume))
            });
            for volume in volumes {
                let user = self.slots.entry((&service.id, task.slot));
                let user = user.or_insert_with(|| User::of(service));
                user.volumes.insert(&volume.id, volume);
                if fixed_name(task, mount).is_none() {
                    user.node_specific = Some(volume.name());
                }
            }
        }
    }

    /// Returns the directories on the node that a sole replica reads, and to which another slot writes.
    fn read_directories(&self, service: &Service, task: &Task) -> Vec<&'a ClusterVolume> {
        if !matches!(service.mode(), Mode::Replicated(it) if it.replicas.unwrap_or(1) == 1) {
            return Vec::new();
        }
        let mounts = task.spec.iter().flat_map(|it| it.mounts());
        let read = mounts.filter(|it| it.r#type() == MountType::Bind && it.read_only && !it.shared);
        let paths = Vec::from_iter(read.map(|it| record_name(it.source.clone())));
        let on_node = self.state.volumes_on_node(&self.node.id).map(|it| &**it);
        on_node
            .filter(|it| paths.iter().any(|path| path == it.name()))
            .filter(|it| it.bindings.iter().any(|slot| slot.slot != 0))
            .collect()
    }

    /// Adds to `volumes` every volume that a slot mounts together with one of them, repeatedly.
    pub(crate) fn set_of(&self, volumes: Vec<&'a ClusterVolume>) -> MoveSet<'a> {
        let mut set = MoveSet {
            volumes,
            followers: Vec::new(),
            objection: None,
        };
        let mut others: Vec<_> = self.slots.iter().collect();
        let mut visited = 0;
        while let Some(volume) = set.volumes.get(visited).copied() {
            visited += 1;
            let id = volume.id.as_str();
            self.former_companions(volume)
                .for_each(|other| set.add(other));
            for ((_, slot), user) in
                others.extract_if(.., |(_, user)| user.volumes.contains_key(id))
            {
                user.volumes.values().for_each(|other| set.add(other));
                set.objection = set.objection.or_else(|| user.objection(*slot));
                set.followers
                    .push(Follower::of(self.state, user.service, *slot));
            }
        }
        set
    }

    /// Returns the movable volumes that a slot of a removed service used together with `volume`.
    /// The slot needs them on one node when the service is created again.
    fn former_companions(
        &self,
        volume: &'a ClusterVolume,
    ) -> impl Iterator<Item = &'a ClusterVolume> + use<'a> {
        let state = self.state;
        volume
            .bindings
            .iter()
            .filter(move |slot| {
                slot.slot != 0 && state.service_by_name(&slot.service_name).is_none()
            })
            .flat_map(move |slot| {
                state
                    .volumes_of_service(&slot.service_name)
                    .filter(move |other| other.bindings.contains(slot))
            })
            .filter(move |other| other.node_id == volume.node_id && !other.missing)
            .filter(|other| other.scope() == VolumeScope::Local)
            .filter(|other| other.details.as_ref().is_some_and(is_plain))
            .map(AsRef::as_ref)
    }
}

impl<'a> MoveSet<'a> {
    fn add(&mut self, volume: &'a ClusterVolume) {
        if self.volumes.iter().all(|known| known.id != volume.id) {
            self.volumes.push(volume);
        }
    }
}

impl<'a> User<'a> {
    fn of(service: &'a Service) -> Self {
        Self {
            service,
            volumes: Volumes::new(),
            node_specific: None,
        }
    }

    /// Returns why the slot cannot follow its volumes to another node.
    fn objection(&self, slot: u64) -> Option<String> {
        let service = self.service.name();
        if slot == 0 {
            return Some(format!(
                "the global service {service} uses it, and each of its tasks stays on its node"
            ));
        }
        self.node_specific.map(|name| {
            format!(
                "service {service} derives the name {name} from the node, so it would not find the volume on another one"
            )
        })
    }
}

fn is_global(service: &Service) -> bool {
    matches!(service.mode(), Mode::Global(_) | Mode::GlobalJob(_))
}
