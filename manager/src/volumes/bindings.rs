//! Finds, adds and removes the bindings between slots and volumes.

use std::sync::Arc;

use swarm_proto::bug_injection::Bug;
use swarm_proto::task_model::is_wanted;
use swarm_proto::v1::{ClaimedSlot, ClusterVolume, Task, VolumeBinding};
use swarm_store::State;

use crate::scheduler::volume_affinity::copies;

/// Maximum number of bindings of one volume: twice the number of tasks that a node can run.
pub(super) const BINDINGS_MAX: usize = 2000;

/// Returns the binding of the task's slot.
pub(super) fn of(task: &Task) -> VolumeBinding {
    VolumeBinding {
        service_name: task.service_name().to_owned(),
        slot: task.slot,
        service_id: task.service_id.clone(),
        ..VolumeBinding::default()
    }
}

/// Returns the binding of a slot whose service need not exist.
pub(crate) fn of_slot(state: &State, slot: ClaimedSlot) -> VolumeBinding {
    let service = state.service_by_name(&slot.service_name);
    VolumeBinding {
        service_id: service.map(|it| it.id.clone()).unwrap_or_default(),
        ..slot.into()
    }
}

/// Returns the slot's task on the node of `volume`. A job's task is left to finish.
pub(super) fn task_on<'a>(
    state: &'a State,
    slot: &VolumeBinding,
    volume: &ClusterVolume,
) -> Option<&'a Task> {
    let service = state.service_by_name(&slot.service_name)?;
    let task = state.tasks_of_service(&service.id).find(|task| {
        is_wanted(task) && task.run == 0 && task.node_id == volume.node_id && task.slot == slot.slot
    });
    task.map(|task| &**task)
}

pub(super) fn is_same_slot(a: &VolumeBinding, b: &VolumeBinding) -> bool {
    a.slot == b.slot && a.service_name == b.service_name
}

/// Returns the volume called `name` to which the slot is bound. `node_id` identifies
/// the slot of a global service.
pub(crate) fn bound<'a>(
    state: &'a State,
    name: &str,
    slot: &VolumeBinding,
    node_id: &str,
) -> Option<&'a Arc<ClusterVolume>> {
    let bound = || {
        let named = state.volumes_named(name);
        named.filter(|volume| volume.is_bound_to(&slot.service_name, slot.slot))
    };
    bound()
        .find(|volume| slot.slot != 0 || volume.node_id == node_id)
        .or_else(|| bound().find(|volume| copies::is_inherited(state, volume, node_id)))
}

/// Binds a slot to the volume. A full list loses the oldest binding of a removed service, or else
/// of a job, or else the oldest of all.
pub(super) fn add(state: &State, volume: &mut ClusterVolume, new: VolumeBinding) {
    if Bug::SlotUnbound.enabled() {
        return;
    }
    volume.forgotten = false;
    let bindings = &mut volume.bindings;
    if let Some(old) = bindings.iter_mut().find(|old| is_same_slot(old, &new)) {
        old.service_id = new.service_id;
        old.is_shared = new.is_shared;
        return;
    }
    if bindings.len() >= BINDINGS_MAX {
        let importance = |at: &usize| {
            let service = state.service_by_name(&bindings[*at].service_name);
            service.map(|service| service.current_run().is_none())
        };
        if let Some(least) = (0..bindings.len()).min_by_key(importance) {
            bindings.remove(least);
        }
    }
    bindings.push(new);
}

/// Removes the bindings that another volume of the same name has. After a volume changes nodes,
/// a global service's slot may already have a volume on the new node.
pub(super) fn drop_taken(state: &State, volume: &mut ClusterVolume) {
    let mut bindings = std::mem::take(&mut volume.bindings);
    bindings.retain(|slot| {
        bound(state, volume.name(), slot, &volume.node_id).is_none_or(|other| {
            other.id == volume.id || (slot.slot == 0 && other.node_id != volume.node_id)
        })
    });
    volume.bindings = bindings;
}
