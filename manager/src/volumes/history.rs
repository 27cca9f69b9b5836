//! Derives bindings from the task history, for volumes that were used before they were recorded:
//! before an upgrade, or in a state that a recovery or a restore has lost.

use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use swarm_proto::task_state::is_terminal;
use swarm_proto::template::Input;
use swarm_proto::time::since_epoch;
use swarm_proto::v1::{
    ClusterVolume, Node, StoreAction, Task, TaskState, VolumeBinding, VolumeScope,
};
use swarm_store::State;

use super::{bindings, record};
use crate::scheduler::volume_affinity::copies;

/// The volumes that the tasks on one node name. Computed on first use.
pub(super) struct History<'a> {
    state: &'a State,
    node: &'a Node,
    /// By volume name, the slots that last used a volume of that name on this node.
    slots: OnceCell<BTreeMap<String, Vec<VolumeBinding>>>,
    /// The volume names of the tasks that have not ended.
    needed: OnceCell<BTreeSet<String>>,
}

impl<'a> History<'a> {
    pub(super) fn of(state: &'a State, node: &'a Node) -> Self {
        Self {
            state,
            node,
            slots: OnceCell::new(),
            needed: OnceCell::new(),
        }
    }

    /// Binds the slots that last used a volume of this name on the node, unless they are bound.
    /// A job is not bound if it probably means another volume.
    pub(super) fn adopt(&self, volume: &mut ClusterVolume) {
        let slots = self.slots.get_or_init(|| self.find_slots());
        let (jobs, services): (Vec<_>, Vec<_>) = slots
            .get(volume.name())
            .into_iter()
            .flatten()
            .filter(|slot| {
                bindings::bound(self.state, volume.name(), slot, &self.node.id).is_none()
            })
            .partition(|slot| copies::is_job(self.state, slot));
        for slot in services {
            bindings::add(self.state, volume, slot.clone());
        }
        if !jobs.is_empty() && copies::intended(self.state, volume).is_none() {
            for slot in jobs {
                bindings::add(self.state, volume, slot.clone());
            }
        }
    }

    /// Releases the jobs from other nodes' volumes of the same name, if only `volume` has a
    /// service. They were adopted there only because those nodes reported first.
    pub(super) fn release_jobs(&self, volume: &ClusterVolume) -> Vec<StoreAction> {
        let (state, here) = (self.state, &self.node.id);
        if volume.scope() != VolumeScope::Local || !copies::has_service(state, volume) {
            return Vec::new();
        }
        // The report itself may update the records with a copy on this node.
        let is_elsewhere = |other: &ClusterVolume| {
            other.node_id != *here && other.superseded.iter().all(|copy| copy.node_id != *here)
        };
        let strays = state.volumes_named(volume.name()).filter(|other| {
            other.id != volume.id && is_elsewhere(other) && !copies::has_service(state, other)
        });
        let release = |known: &ClusterVolume| {
            let mut stray = known.clone();
            stray.bindings.retain(|slot| !copies::is_job(state, slot));
            record::save(state, stray)
        };
        strays.filter_map(|known| release(known)).collect()
    }

    /// Whether a task on the node that has not ended names this volume.
    pub(super) fn is_needed(&self, name: &str) -> bool {
        let find = || {
            let tasks = self.state.tasks_on_node(&self.node.id);
            let live = tasks.filter(|task| !is_terminal(task.state()));
            live.flat_map(|task| {
                task.named_volumes()
                    .filter_map(|mount| task.volume_name_on(mount, self.node))
            })
            .collect()
        };
        self.needed.get_or_init(find).contains(name)
    }

    fn find_slots(&self) -> BTreeMap<String, Vec<VolumeBinding>> {
        let services: BTreeSet<&str> = self
            .state
            .tasks_on_node(&self.node.id)
            .filter(|task| task.named_volumes().next().is_some())
            .map(|task| task.service_id.as_str())
            .collect();
        // By volume name, service name and slot. A removed service and its successor share slots.
        let mut latest: BTreeMap<(String, &str, u64), (Duration, &Task)> = BTreeMap::new();
        for task in services
            .into_iter()
            .flat_map(|id| self.state.tasks_of_service(id))
        {
            let (Some(since), Some(node)) = (started_at(task), self.state.node(&task.node_id))
            else {
                continue;
            };
            // A global service's tasks on other nodes belong to other slots.
            if task.slot == 0 && node.id != self.node.id {
                continue;
            }
            let lasting = task
                .named_volumes()
                .filter(|mount| !mount.depends_on(Input::Task));
            for name in lasting.filter_map(|mount| task.volume_name_on(mount, node)) {
                let key = (name, task.service_name(), task.slot);
                let known = latest.entry(key).or_insert((since, task));
                if since >= known.0 {
                    *known = (since, task);
                }
            }
        }
        let mut slots: BTreeMap<String, Vec<VolumeBinding>> = BTreeMap::new();
        for ((name, ..), (_, task)) in latest {
            if task.node_id == self.node.id {
                slots.entry(name).or_default().push(bindings::of(task));
            }
        }
        slots
    }
}

/// Returns when the task started, or `None` if it cannot have written to its volumes.
fn started_at(task: &Task) -> Option<Duration> {
    if let Some(since) = &task.running_since {
        return Some(since_epoch(since));
    }
    // A task that was never healthy may also have written to them.
    let started = [
        TaskState::Starting,
        TaskState::Running,
        TaskState::Complete,
        TaskState::Failed,
    ];
    let created = task.meta.as_ref().and_then(|meta| meta.created_at.as_ref());
    started
        .contains(&task.state())
        .then(|| created.map_or(Duration::ZERO, since_epoch))
}
