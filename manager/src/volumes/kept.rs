//! Decides which volumes a slot keeps for the `VOLUME`s of its image, and when it releases them.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;

use swarm_proto::image_volumes::{PATHS_MAX, cover, kept_mount, kept_name, program};
use swarm_proto::mount;
use swarm_proto::template::Input;
use swarm_proto::time::since_epoch;
use swarm_proto::v1::{
    ClaimedSlot, ClusterVolume, KeptVolume, KeptVolumes, Mount, MountType, Service, StoreAction,
    Task, VolumeBinding, VolumeScope, VolumeTakeover,
};
use swarm_store::State;

use super::{bindings, hostnames, options, record, rivals, uses};
use crate::orchestrator::view::has_ended;
use crate::scheduler::volume_affinity::mounts::is_local_for;
use crate::scheduler::volume_affinity::{mounts_volume, next_task, returns_to};

/// Returns the local volumes and directories to which the task's slot returns.
pub(super) fn of_slot<'a>(
    state: &'a State,
    task: &'a Task,
) -> impl Iterator<Item = &'a ClusterVolume> {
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
    // Nothing would keep such a one-off task from running beside the slot's own, so it mounts none.
    if task.is_one_off() && !task.written_mounts().any(Mount::excludes_one_offs) {
        let mounts = task.spec.as_ref()?.mounts();
        own.retain(|it| cover(it.path.as_ref(), mounts).is_some());
        return Some(KeptVolumes {
            own,
            ..KeptVolumes::default()
        });
    }
    let vacant = vacant(state, task, &data).into_iter();
    let vacant = vacant.filter_map(|it| Some(named(it, it.kept_for()?)));
    let first_id = data.iter().map(|it| it.id.as_str()).min();
    // A one-off task of another image must not add volumes to the slot.
    let service = state.service(&task.service_id)?;
    let has_same_image = task.container()?.image == service.container()?.image;
    Some(KeptVolumes {
        may_create: !task.is_one_off() || has_same_image,
        vacant: vacant.take(PATHS_MAX).collect(),
        series: format!("{} {}", task.service_id, first_id.unwrap_or_default()),
        own,
    })
}

/// Returns the kept volumes of the services from which the task has taken its `data` over, the most
/// likely predecessor's first.
pub(super) fn vacant<'a>(
    state: &'a State,
    task: &Task,
    data: &[&ClusterVolume],
) -> Vec<&'a ClusterVolume> {
    let mut found = Vec::new();
    for volume in data {
        let slots = volume.bindings.iter();
        for slot in slots.filter(|it| is_counterpart(it, task) && has_left(state, task, it)) {
            let likeness = hostnames::likeness(&slot.service_name, task.service_name());
            for kept in state.volumes_of_service(&slot.service_name) {
                let (Some(path), Some(former)) = (kept.kept_for(), kept.binding(&slot.claimed()))
                else {
                    continue;
                };
                let is_same_program = former.program == program(task.container());
                if kept.node_id == volume.node_id
                    && kept.bindings.iter().all(|it| has_left(state, task, it))
                    && task.may_inherit(kept)
                    && (is_same_program || !has_heir(state, volume, former, path))
                {
                    let has_own_name = kept
                        .name()
                        .starts_with(&format!("{}.", task.service_name()));
                    found.push((Reverse((is_same_program, has_own_name, likeness)), &**kept));
                }
            }
        }
    }
    found.sort_by_key(|it| it.0);
    found.into_iter().map(|it| it.1).collect()
}

/// Whether a service mounts `data`, runs the program of the `former` slot, and has yet to get a kept
/// volume for `path`. That slot's is then left to it, whichever task starts first.
fn has_heir(state: &State, data: &ClusterVolume, former: &VolumeBinding, path: &str) -> bool {
    state.services().any(|service| {
        let mounts = service.task_spec().map_or(&[][..], |it| it.mounts());
        let mut own = state.volumes_of_service(service.name());
        mounts.iter().any(|it| it.has_source(data.name()))
            && uses::slot_count(service) != Some(0)
            && program(service.container()) == former.program
            && !own.any(|it| it.kept_for() == Some(path))
    })
}

/// Records that the task, whose slot is bound to the kept `volume`, has used it.
pub(super) fn record_program(task: &Task, volume: &mut ClusterVolume) {
    let slot = bindings::of(task);
    let own = volume
        .bindings
        .iter_mut()
        .find(|it| bindings::is_same_slot(it, &slot));
    if let Some(own) = own.filter(|_| !task.is_one_off()) {
        own.program = program(task.container());
    }
}

/// Whether the task's slot may be the successor of `slot`. A global service's slot has no number.
fn is_counterpart(slot: &VolumeBinding, task: &Task) -> bool {
    slot.slot == task.slot || slot.slot == 0 || task.slot == 0
}

/// Returns the service of `slot`, unless it was removed, or created again in another mode.
fn service_of<'a>(state: &'a State, slot: &VolumeBinding) -> Option<&'a Service> {
    let service = state.service_by_name(&slot.service_name)?;
    (uses::slot_count(service).is_none() == (slot.slot == 0)).then_some(service)
}

/// Whether the service of `slot` is gone, or was scaled to 0 for the task's to take its place.
fn has_left(state: &State, task: &Task, slot: &VolumeBinding) -> bool {
    service_of(state, slot).is_none_or(|former| {
        let own = state.service(&task.service_id);
        uses::slot_count(former) == Some(0)
            && own.is_some_and(|own| rivals::is_double(state, own, former))
    })
}

/// Returns the mount of the volume `name` at `path`, if the task may keep that volume there.
pub(super) fn mount(state: &State, task: &Task, name: &str, path: &str) -> Option<Mount> {
    let kept = describe(state, task)?;
    let mut known = kept.own.iter().chain(&kept.vacant);
    let is_known = known.any(|it| it.name == name && it.path == path);
    let is_new = kept.may_create
        && name == kept_name(task, &kept.series, path)
        && kept.own.len() < PATHS_MAX
        && kept.own.iter().all(|it| it.path != path);
    let is_free = cover(&mount::target(path)?, task.spec.as_ref()?.mounts()).is_none();
    (is_free && (is_known || is_new)).then(|| kept_mount(name, path))
}

/// Updates the slots of a kept volume that a task is about to bind. A service of the former name
/// must not find it again, or both would write to it.
pub(super) fn take(state: &State, volume: &mut ClusterVolume) {
    if volume.kept_for().is_some() {
        volume.bindings.retain(|it| service_of(state, it).is_some());
    }
}

/// Releases the slot from the volume whose files `volume` has taken, and returns the update of that.
/// `volume` is the record of `mount`, and is bound already.
pub(super) fn replace(
    state: &State,
    task: &Task,
    mount: &Mount,
    volume: &mut ClusterVolume,
    takeover: &VolumeTakeover,
) -> Option<StoreAction> {
    let slot = bindings::of(task);
    if takeover.is_complete
        && volume.scope() == VolumeScope::Local
        && mount.sub_path.is_empty()
        && let Some(path) =
            mount::target(&mount.target).filter(|it| it == Path::new(&takeover.path))
    {
        set_kept_at(volume, &slot, &path.to_string_lossy());
    }
    let earlier = covered(state, task, mount)
        .find(|it| it.name() == takeover.from && it.node_id == volume.node_id)?;
    if earlier.kept_for().is_some() {
        return release(state, earlier, &[slot]);
    }
    let mut changed = earlier.clone();
    set_kept_at(&mut changed, &slot, "");
    record::save(state, changed)
}

/// Returns the volumes that the slot keeps at or below the target of `mount`, which is to take their files.
pub(super) fn covered<'a>(
    state: &'a State,
    task: &'a Task,
    mount: &'a Mount,
) -> impl Iterator<Item = &'a ClusterVolume> {
    of_slot(state, task).filter(move |volume| {
        let path = task.kept_path(volume);
        path.is_some_and(|it| Path::new(it).starts_with(&mount.target))
    })
}

/// Whether the volume has appeared since the task's spec became current, and no other replica has it. Any
/// data in it then comes from another service that got the volume in the same deployment.
pub(super) fn is_recent(state: &State, task: &Task, volume: &ClusterVolume) -> bool {
    let service = state.service(&task.service_id);
    let current = service.filter(|it| it.spec_version == task.spec_version);
    let since = current.and_then(|it| it.revised_at.or(it.meta?.created_at));
    let created_at = volume.meta.and_then(|it| it.created_at);
    let mut slots = volume.bindings.iter();
    let is_shared = slots.any(|it| it.service_id == task.service_id && it.slot != task.slot);
    let times = since.zip(created_at);
    !is_shared && times.is_some_and(|(since, at)| since_epoch(&at) >= since_epoch(&since))
}

/// Releases the kept volumes that a restored state still gives to a slot, although another volume has
/// taken their place since its backup.
pub(super) fn release_succeeded(state: &State) -> Vec<StoreAction> {
    let is_restored = |volume: &&Arc<ClusterVolume>| {
        volume.epoch < state.epoch() || volume.bindings.iter().any(|it| it.disputed)
    };
    let release_from = |volume: &Arc<ClusterVolume>| {
        let path = volume.kept_for()?;
        let mut slots = volume.bindings.clone();
        slots.retain(|slot| {
            let mut others = state.volumes_of_service(&slot.service_name);
            others.any(|it| {
                it.binding(&slot.claimed())
                    .is_some_and(|it| it.kept_at == path)
            })
        });
        release(state, volume, &slots)
    };
    let restored = state.volumes_after("").filter(is_restored);
    restored.filter_map(release_from).collect()
}

/// Explains what a kept volume lacks that a task is about to mount. `is_new` means that it is empty.
pub(super) fn shortfall(
    state: &State,
    task: &Task,
    mount: &Mount,
    volume: &ClusterVolume,
    is_new: bool,
) -> Option<String> {
    let (name, path) = (volume.name(), &mount.target);
    let last = uses::last_run(state, &task.service_id, task.slot, &task.node_id);
    let Some(last) = last else {
        if let Some(other) = alternative(state, task, volume, path) {
            return Some(format!(
                "has taken over volume {name} at {path} from a removed service with another command, but its data may be in {other}: if so, mount that volume at {path}"
            ));
        }
        let is_restored = |it: &&ClusterVolume| it.details.iter().any(options::is_restored);
        let restored = of_slot(state, task).find(is_restored).filter(|_| is_new)?;
        return Some(format!(
            "got a new, empty volume {name} at {path}, although its volume {} was restored: if the backup has the slot's volume for that path, scale the service to 0, and run `swarm volume restore --replace {name} FILE`",
            restored.name()
        ));
    };
    let replaced = cover(path.as_ref(), last.spec.as_ref()?.mounts())?;
    let node = state.node(&last.node_id)?;
    let source = last.volume_name_on(replaced, node)?;
    (replaced.is_written() && source != name).then(|| {
        format!("uses volume {name} at {path}, which lacks what was written there to {source}")
    })
}

/// Returns another vacant volume for `path`, if only the names speak for the one that the task takes.
fn alternative(state: &State, task: &Task, taken: &ClusterVolume, path: &str) -> Option<String> {
    let mut former = state.volume(&taken.id)?.bindings.iter();
    if former.any(|it| it.program == program(task.container())) {
        return None;
    }
    let mut vacant = describe(state, task)?.vacant.into_iter();
    let other = vacant.find(|it| it.path == path && it.name != taken.name())?;
    Some(other.name)
}

fn set_kept_at(volume: &mut ClusterVolume, slot: &VolumeBinding, path: &str) {
    let mut all = volume.bindings.iter_mut();
    if let Some(binding) = all.find(|it| bindings::is_same_slot(it, slot)) {
        path.clone_into(&mut binding.kept_at);
    }
}

/// Returns each copy on the node of `data` that replaces a kept volume of one of these slots elsewhere.
pub(super) fn beside<'a>(
    state: &'a State,
    data: &ClusterVolume,
    slots: &[VolumeBinding],
) -> Vec<(&'a ClusterVolume, ClaimedSlot)> {
    let mut found = Vec::new();
    for slot in slots
        .iter()
        .filter(|it| it.slot != 0)
        .map(VolumeBinding::claimed)
    {
        for kept in state.volumes_of_service(&slot.service_name) {
            if kept.kept_for().is_some()
                && kept.node_id != data.node_id
                && kept.binding(&slot).is_some()
                && let Some(copy) = state
                    .volumes_named(kept.name())
                    .find(|it| it.node_id == data.node_id && !it.missing)
            {
                found.push((&**copy, slot.clone()));
            }
        }
    }
    found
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
    let follows =
        |volume: &ClusterVolume| first.is_directory() && record::is_available(state, volume);
    staying()
        .filter(|it| it.kept_for().is_some() && !follows(it))
        .filter_map(|volume| release(state, volume, &slots))
        .collect()
}

/// Returns the actions that release the kept volumes of a service which has started beside its former
/// self, and is being removed. Its next deployment then takes over that one's. No data is deleted.
pub(crate) fn release_of_double(state: &State, service: &Service) -> Vec<StoreAction> {
    if !rivals::find(state, service).is_some_and(|it| it.is_older) {
        return Vec::new();
    }
    let volumes = state.volumes_of_service(service.name());
    let kept = volumes.filter(|it| it.kept_for().is_some());
    kept.filter_map(|volume| {
        let mut own = volume.bindings.clone();
        own.retain(|it| it.service_id == service.id);
        release(state, volume, &own)
    })
    .collect()
}

/// Names each kept volume of `old` that `new` does not take over, because it has started beside that
/// service and has its own.
pub(crate) fn left_by(state: &State, old: &Service, new: &str) -> Vec<String> {
    let describe = |volume: &Arc<ClusterVolume>| {
        let path = volume.kept_for()?;
        let mut own = state.volumes_of_service(new);
        own.find(|it| it.kept_for() == Some(path) && it.id != volume.id)?;
        let (name, host) = (volume.name(), &volume.hostname);
        Some(format!(
            "service {new}: it has started beside {}, and lacks what that has written to {path}: the data stays in volume {name} on {host}; to keep using it, mount that volume at {path}",
            old.name()
        ))
    };
    let volumes = state.volumes_of_service(old.name());
    volumes.filter_map(describe).collect()
}

/// Returns the other volume that a slot keeps for the same path as `volume`.
pub(super) fn rival<'a>(
    state: &'a State,
    volume: &ClusterVolume,
    slot: &ClaimedSlot,
) -> Option<&'a ClusterVolume> {
    let path = volume.kept_for()?;
    let mut others = state.volumes_of_service(&slot.service_name).map(|it| &**it);
    others.find(|it| {
        it.name() != volume.name()
            && it.kept_for() == Some(path)
            && it.binding(slot).is_some()
            && record::is_available(state, it)
    })
}

fn release(state: &State, volume: &ClusterVolume, slots: &[VolumeBinding]) -> Option<StoreAction> {
    let mut released = volume.clone();
    released
        .bindings
        .retain(|own| slots.iter().all(|it| !bindings::is_same_slot(it, own)));
    record::save(state, released)
}

/// Names each kept volume that a running task has, and that its successor will lack. An
/// ephemeral mount at its path says that the user knows.
pub(crate) fn dropped(state: &State, service: &Service) -> Vec<String> {
    let name = service.name();
    let describe = |task: &Task, volume: &ClusterVolume| {
        let binding = volume.binding(&bindings::of(task).claimed())?;
        let successor = Some(binding.kept_at.as_str()).filter(|it| !it.is_empty());
        let path = task.kept_path(volume).or(successor)?;
        if !mounts_volume(state, task, volume) {
            return None;
        }
        let next = next_task(service, task.slot);
        if next.kept_path(volume).is_some()
            || next.named_volumes().any(|it| it.source == volume.name())
        {
            return None;
        }
        let cause = match cover(Path::new(path), service.task_spec()?.mounts()) {
            None => "it no longer mounts local data, so its VOLUMEs start empty".to_owned(),
            Some(mount) if mount.r#type() == MountType::Bind => {
                format!("it gets {} at {}", mount.source, mount.target)
            }
            Some(_) => return None,
        };
        let (kept, host) = (volume.name(), &volume.hostname);
        Some(format!(
            "service {name}: {cause}, and the data so far stays in volume {kept} on {host}: to keep using it, mount that volume at {path}"
        ))
    };
    let of_volume = |volume: &ClusterVolume| {
        let tasks = state.tasks_on_node(&volume.node_id);
        let mut own = tasks.filter(|it| it.service_id == service.id && !has_ended(it));
        own.find_map(|task| describe(task, volume))
    };
    let volumes = state.volumes_of_service(name);
    let dropped = volumes.filter_map(|it| of_volume(it));
    dropped.chain(merged(state, service)).collect()
}

/// Warns if one named volume is to replace the kept volumes of several slots on a node.
fn merged(state: &State, service: &Service) -> Option<String> {
    let (name, mounts) = (service.name(), service.task_spec()?.mounts());
    let mut seen = BTreeSet::new();
    let (volume, mount) = state.volumes_of_service(name).find_map(|volume| {
        let path = volume.kept_for()?;
        let mount = cover(Path::new(path), mounts)?;
        let is_shared = mount.r#type() == MountType::Volume
            && mount.may_name_data()
            && !mount.depends_on(Input::Slot);
        (is_shared && !seen.insert((&volume.node_id, path))).then_some((volume, mount))
    })?;
    let (source, host) = (&mount.source, &volume.hostname);
    Some(format!(
        "service {name}: its replicas on {host} get one volume {source}, which starts from the files of only one; the others' data stays in their kept volumes: to keep using it, mount {source}-{{{{.Task.Slot}}}} instead"
    ))
}

#[cfg(test)]
mod tests;
