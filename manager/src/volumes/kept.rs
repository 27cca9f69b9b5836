//! Decides which volumes a slot keeps for the `VOLUME`s of its image, and when it releases them.

use std::path::Path;

use swarm_proto::image_volumes::{PATHS_MAX, cover, kept_mount, kept_name};
use swarm_proto::mount;
use swarm_proto::v1::{
    ClusterVolume, KeptVolume, KeptVolumes, Mount, MountType, Service, StoreAction, Task,
    VolumeBinding, VolumeScope, VolumeTakeover,
};
use swarm_store::State;

use super::{bindings, hostnames, record};
use crate::scheduler::volume_affinity::mounts::is_local_for;
use crate::scheduler::volume_affinity::{returns_to, vacancies};

/// Returns the local volumes and directories to which the task's slot returns.
fn of_slot<'a>(state: &'a State, task: &'a Task) -> impl Iterator<Item = &'a ClusterVolume> {
    let all = state.volumes_of_service(task.service_name());
    all.map(|it| &**it).filter(move |volume| {
        (task.slot != 0 || volume.node_id == task.node_id)
            && returns_to(state, task, volume)
            && is_local_for(task, volume)
    })
}

/// Returns what the task's node must know about the kept volumes; `None` if the slot has no data.
pub(crate) fn describe(state: &State, task: &Task) -> Option<KeptVolumes> {
    if !task.may_keep_volumes() {
        return None;
    }
    let named = |volume: &ClusterVolume, path: &str| KeptVolume {
        name: volume.name().to_owned(),
        path: path.to_owned(),
    };
    let (mut own, mut data) = (Vec::new(), Vec::new());
    for volume in of_slot(state, task) {
        match task.kept_path(volume) {
            Some(path) => own.push(named(volume, path)),
            None => data.push(volume),
        }
    }
    if own.is_empty() && data.is_empty() {
        return None;
    }
    let vacant = vacant(state, task, &data).into_iter();
    let vacant = vacant.filter_map(|it| Some(named(it, it.kept_for()?)));
    // A one-off task of another image must not add volumes to the slot.
    let service = state.service(&task.service_id)?;
    let has_same_image = task.container()?.image == service.container()?.image;
    Some(KeptVolumes {
        may_create: !task.is_one_off() || has_same_image,
        vacant: vacant.take(PATHS_MAX).collect(),
        own,
    })
}

/// Returns the kept volumes of the services from which the task has taken its `data` over, the most
/// likely predecessor's first.
fn vacant<'a>(state: &'a State, task: &Task, data: &[&ClusterVolume]) -> Vec<&'a ClusterVolume> {
    let slots = data.iter().flat_map(|it| &it.bindings);
    let mut former =
        Vec::from_iter(slots.filter(|it| {
            it.slot == task.slot && state.service_by_name(&it.service_name).is_none()
        }));
    former.sort_by_key(|it| hostnames::likeness(&it.service_name, task.service_name()));
    let left = former.into_iter().rev().flat_map(|slot| {
        let volumes = state.volumes_of_service(&slot.service_name);
        volumes.map(|it| &**it).filter(move |volume| {
            volume.kept_for().is_some()
                && volume.node_id == task.node_id
                && volume.is_bound_to(&slot.service_name, slot.slot)
                && is_unused(state, volume)
        })
    });
    left.collect()
}

fn is_unused(state: &State, volume: &ClusterVolume) -> bool {
    let mut slots = volume.bindings.iter();
    slots.all(|it| vacancies::user(state, &it.service_name, it.slot, volume).is_none())
}

/// Returns the mount of the volume `name` at `path`, if the task may keep that volume there.
pub(super) fn mount(state: &State, task: &Task, name: &str, path: &str) -> Option<Mount> {
    let kept = describe(state, task)?;
    let mut known = kept.own.iter().chain(&kept.vacant);
    let is_known = known.any(|it| it.name == name && it.path == path);
    let is_new = kept.may_create
        && name == kept_name(task, path)
        && kept.own.len() < PATHS_MAX
        && kept.own.iter().all(|it| it.path != path);
    let is_free = cover(&mount::target(path)?, task.spec.as_ref()?.mounts()).is_none();
    (is_free && (is_known || is_new)).then(|| kept_mount(name, path))
}

/// Updates the slots of a kept volume that the task is about to bind. A service of the former name
/// must not find it again, or both would write to it.
pub(super) fn take(state: &State, task: &Task, volume: &mut ClusterVolume) {
    if volume.kept_for().is_some() {
        let is_present = |slot: &VolumeBinding| state.service_by_name(&slot.service_name).is_some();
        volume
            .bindings
            .retain(|it| it.slot != task.slot || is_present(it));
    }
}

/// Returns the updates for the volumes that the slot has kept at or below the target of `mount`.
/// `volume` is the record of that mount, and is bound already.
pub(super) fn replace(
    state: &State,
    task: &Task,
    mount: &Mount,
    volume: &mut ClusterVolume,
    takeover: Option<&VolumeTakeover>,
) -> Vec<StoreAction> {
    let slot = bindings::of(task);
    let mut actions = Vec::new();
    for other in state.volumes_of_service(task.service_name()) {
        let Some(binding) = other.binding(&slot.claimed()) else {
            continue;
        };
        if other.id == volume.id || other.node_id != volume.node_id {
            continue;
        }
        let is_covered = |path: &str| Path::new(path).starts_with(&mount.target);
        let takeover = takeover.filter(|it| it.from == other.name());
        let path = other.kept_for().filter(|it| is_covered(it));
        if let Some((takeover, path)) = takeover.zip(path) {
            let succeeds = takeover.is_complete
                && volume.scope() == VolumeScope::Local
                && mount.sub_path.is_empty()
                && Path::new(path) == Path::new(&mount.target);
            if succeeds {
                set_kept_at(volume, &slot, path);
            }
            actions.extend(release(state, other, std::slice::from_ref(&slot)));
        } else if is_covered(&binding.kept_at) {
            let mut changed = ClusterVolume::clone(other);
            set_kept_at(&mut changed, &slot, "");
            actions.extend(record::save(state, changed));
        }
    }
    actions
}

fn set_kept_at(volume: &mut ClusterVolume, slot: &VolumeBinding, path: &str) {
    let mut all = volume.bindings.iter_mut();
    if let Some(binding) = all.find(|it| bindings::is_same_slot(it, slot)) {
        path.clone_into(&mut binding.kept_at);
    }
}

/// Releases the kept volumes of the slots that have no data left on a node, once the volumes that are
/// `gone` no longer hold them. Such a slot starts afresh. No data is deleted.
pub(super) fn release_with(state: &State, gone: &[&ClusterVolume]) -> Vec<StoreAction> {
    let Some(first) = gone.first() else {
        return Vec::new();
    };
    let staying = || {
        let all = state.volumes_on_node(&first.node_id).map(|it| &**it);
        all.filter(|volume| gone.iter().all(|it| it.id != volume.id))
    };
    let data = gone.iter().filter(|it| it.kept_for().is_none());
    let mut slots = Vec::from_iter(data.flat_map(|it| &it.bindings).cloned());
    slots.retain(|slot| {
        let mut data = staying().filter(|it| it.kept_for().is_none());
        !data.any(|it| it.scope() == VolumeScope::Local && it.binding(&slot.claimed()).is_some())
    });
    // The user copies a directory to its next node, and its slot still needs the rest of its data.
    let follows = |volume: &ClusterVolume| {
        first.is_directory() && record::is_available(state, volume) && !is_empty(volume)
    };
    staying()
        .filter(|it| it.kept_for().is_some() && !follows(it))
        .filter_map(|volume| release(state, volume, &slots))
        .collect()
}

fn release(state: &State, volume: &ClusterVolume, slots: &[VolumeBinding]) -> Option<StoreAction> {
    let mut released = volume.clone();
    released
        .bindings
        .retain(|own| slots.iter().all(|it| !bindings::is_same_slot(it, own)));
    record::save(state, released)
}

/// Names each kept volume with files that a bind mount of the service hides.
pub(crate) fn hidden(state: &State, service: &Service) -> Vec<String> {
    let name = service.name();
    let describe = |volume: &ClusterVolume| {
        let path = volume.kept_for()?;
        let mount = cover(Path::new(path), service.task_spec()?.mounts())?;
        (mount.r#type() == MountType::Bind && !is_empty(volume)).then(|| {
            format!(
                "service {name}: it gets {} at {}, and the data so far stays in volume {} on {}: to keep using it, remove that mount, or copy the data from that volume",
                mount.source,
                mount.target,
                volume.name(),
                volume.hostname
            )
        })
    };
    let volumes = state.volumes_of_service(name);
    volumes.filter_map(|it| describe(it)).collect()
}

fn is_empty(volume: &ClusterVolume) -> bool {
    volume.details.iter().all(|it| it.size_bytes == Some(0))
}

#[cfg(test)]
mod tests;
