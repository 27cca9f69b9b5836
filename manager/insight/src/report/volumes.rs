//! Findings about volumes: data that is out of reach, and tasks that may run on the wrong copy.

use swarm_manager::scheduler::volume_affinity::{
    Affinity, affinity, explain_dispute, has_departed, is_inherited, next_task, returns_to,
    reunion, rivals,
};
use swarm_manager::volumes::{inventory, spread};
use swarm_proto::v1::service_mode::Mode;
use swarm_proto::v1::{Cause, ClusterVolume, Service, Severity, Task, VolumeScope};
use swarm_proto::volume_state::VolumeState;
use swarm_store::State;

use super::code::Code;
use super::findings::{Findings, Handle};
use super::objects;

/// Returns the state of a volume's authoritative copy.
pub(crate) fn state_of(state: &State, volume: &ClusterVolume) -> VolumeState {
    let node = state.node(&volume.node_id).map(|node| &**node);
    volume.state(node, state.active_move_of(&volume.id).is_some())
}

/// Returns the local volumes on a node for which a slot would wait.
pub(super) fn needed_on<'a>(
    state: &'a State,
    node_id: &'a str,
) -> impl Iterator<Item = &'a ClusterVolume> {
    let volumes = state.volumes_on_node(node_id).map(|volume| &**volume);
    volumes.filter(|volume| volume.scope() == VolumeScope::Local && !volume.bindings.is_empty())
}

/// Whether a slot of an existing service returns to the volume.
pub(super) fn has_user(state: &State, volume: &ClusterVolume) -> bool {
    volume.bindings.iter().any(|slot| {
        let service = state.service_by_name(&slot.service_name);
        service.is_some_and(|it| returns_to(state, &next_task(it, slot.slot), volume))
    })
}

/// Says how to replace a volume whose data is out of reach, without starting empty.
pub(super) fn replace_advice(state: &State, volume: &ClusterVolume) -> String {
    inventory::advice(state, volume, None)
}

/// Reports the volumes that are out of reach or in doubt. Volumes on a down node belong to that
/// node's finding.
pub(super) fn check(state: &State, found: &mut Findings) {
    for volume in state.volumes_after("") {
        if !is_left_over(state, volume) {
            out_of_reach(state, volume, found);
        }
        disputed(state, volume, found);
    }
    for service in state.services() {
        empty_copies(state, service, found);
        gathered_replicas(state, service, found);
    }
}

/// Whether the volume is on a removed node, but no data is lost with it.
fn is_left_over(state: &State, volume: &ClusterVolume) -> bool {
    let mut named = state.volumes_named(volume.name());
    // Swarm does not manage a directory, so that matters only to a task that waits for it.
    state.node(&volume.node_id).is_none()
        && (volume.is_directory()
            || volume.scope() != VolumeScope::Local
            || (volume.bindings.is_empty()
                && named.any(|it| it.ancestry().includes(&volume.id, 0))))
}

/// Returns the finding for a volume that is missing or whose node was removed, and adds it if
/// necessary. It stays a note, without advice to give up the data, until a task needs the volume.
fn out_of_reach(state: &State, volume: &ClusterVolume, found: &mut Findings) -> Option<Handle> {
    let host = &volume.hostname;
    let finding = match state_of(state, volume) {
        VolumeState::NodeRemoved => {
            let key = (Code::NodeRemoved, volume.node_id.clone());
            let text = format!("there are volumes on {host}, which is no longer in the cluster");
            let advice = format!("{}; or join {host} again", replace_advice(state, volume));
            found.get_or_add(key, |found| {
                found.add_general(Code::NodeRemoved, format!("node {host}"), text, advice)
            })
        }
        VolumeState::Missing => {
            let text = if has_departed(volume) {
                format!(
                    "may have moved from {host} to a node that the restored state does not show"
                )
            } else {
                format!("is missing on {host}: the node no longer reports it")
            };
            let replace = replace_advice(state, volume);
            let advice = if has_departed(volume) {
                format!("start or join the node with the newer copy; if there is none, {replace}")
            } else {
                format!("check the data disk of {host}, or {replace}")
            };
            found.get_or_add((Code::Missing, volume.id.clone()), |found| {
                found.add(Code::Missing, objects::volume(volume), text, advice)
            })
        }
        _ => return None,
    };
    found[finding].affects(objects::volume(volume));
    Some(finding)
}

/// Returns the finding for the volume that `task` is waiting for, raised to an error. Returns
/// `None` if no volume of the task's slot is out of reach or on another node than the rest.
pub(super) fn awaited_by(state: &State, task: &Task, found: &mut Findings) -> Option<Handle> {
    if let Some(finding) = split(state, task, found) {
        return Some(finding);
    }
    let mut volumes = Vec::from_iter(state.volumes_of_service(task.service_name()));
    volumes.retain(|volume| {
        let is_on_host =
            volume.node_id == task.node_id || is_inherited(state, volume, &task.node_id);
        volume.is_bound_to(task.service_name(), task.slot) && (task.slot != 0 || is_on_host)
    });
    if let Some(finding) = volumes
        .iter()
        .find_map(|volume| disputed(state, volume, found))
    {
        return Some(finding);
    }
    let mut volumes = volumes.into_iter();
    let (volume, finding) =
        volumes.find_map(|volume| Some((volume, out_of_reach(state, volume, found)?)))?;
    let (name, host) = (volume.name(), &volume.hostname);
    let forget = format!(
        "As a last resort, `swarm volume forget {name} --node {host}` gives up the data, and the task starts empty"
    );
    let replace = replace_advice(state, volume);
    let draft = &mut found[finding];
    draft.raise(Severity::Error);
    match state_of(state, volume) {
        VolumeState::NodeRemoved => draft.advise(format!(
            "{replace}; if {host} still has the data, join it again instead. {forget}"
        )),
        _ if has_departed(volume) => {}
        _ => draft.advise(format!(
            "check the data disk of {host}; if the data is lost, {replace}. {forget}"
        )),
    }
    Some(finding)
}

/// Returns the finding for a task whose volumes are on different nodes, and adds it if necessary.
fn split(state: &State, task: &Task, found: &mut Findings) -> Option<Handle> {
    let Affinity::Waits(why) = affinity(state, task) else {
        return None;
    };
    if why.diagnosis.cause() != Cause::VolumesSplit {
        return None;
    }
    let (text, advice) = (why.problem(), why.remedies());
    let service = objects::service(state.service(&task.service_id)?);
    let key = (Code::NoSuitableNode, format!("{} {text}", task.service_id));
    Some(found.get_or_add(key, |found| {
        found.add(Code::NoSuitableNode, service, text, advice)
    }))
}

/// Returns the finding for a volume whose slots wait for an admin's choice, and adds it if necessary.
fn disputed(state: &State, volume: &ClusterVolume, found: &mut Findings) -> Option<Handle> {
    let slot = volume.bindings.iter().find(|it| it.disputed)?.claimed();
    let why = explain_dispute(state, volume, &slot)?;
    let (text, advice) = (why.problem(), why.remedies());
    let finding = found.get_or_add((Code::Diverged, volume.id.clone()), |found| {
        found.add(Code::Diverged, objects::volume(volume), text, advice)
    });
    found[finding].raise(Severity::Error);
    for rival in rivals(state, volume, &slot) {
        found[finding].affects(objects::volume(rival));
    }
    Some(finding)
}

/// Reports a service that would lose all its replicas with one node.
fn gathered_replicas(state: &State, service: &Service, found: &mut Findings) {
    let (gathered, subject) = if let Some(gathered) = spread::gathered(state, service) {
        (gathered, "all replicas")
    } else if let Some(gathered) = spread::gathered_with_siblings(state, service) {
        (gathered, "it and the stack's other services with its image")
    } else {
        return;
    };
    let (host, other) = (gathered.node.hostname(), gathered.alternative.hostname());
    let remedy = match gathered.movable.map(ClusterVolume::name) {
        Some(_) if gathered.movable.is_some_and(ClusterVolume::is_directory) => {
            "use named volumes, which can move".to_owned()
        }
        Some(name) => format!("spread them with `swarm volume move {name} {other} --from {host}`"),
        None => "give each replica its own volume, or use shared storage".to_owned(),
    };
    let text = format!("{subject} are bound to {host} by their volumes, and stop if it fails");
    let advice =
        format!("{remedy}; if one node is intended, add the constraint `node.hostname=={host}`");
    found.add(
        Code::ReplicasOnOneNode,
        objects::service(service),
        text,
        advice,
    );
}

/// Reports each volume of a job or single-replica service that was created empty while another
/// node had, and still has, a volume of that name. With several replicas, such copies are expected.
fn empty_copies(state: &State, service: &Service, found: &mut Findings) {
    let is_single = match service.mode() {
        Mode::Replicated(mode) => mode.replicas.unwrap_or(1) == 1 && mode.autoscale.is_none(),
        Mode::ReplicatedJob(job) => job.at_once() == 1,
        Mode::Global(_) | Mode::GlobalJob(_) => false,
    };
    let is_suspect = |volume: &&ClusterVolume| !volume.created_beside.is_empty();
    let mut volumes = state.volumes_of_service(service.name());
    if !is_single || !volumes.any(|volume| is_suspect(&&**volume)) {
        return;
    }
    let task = next_task(service, 1);
    let Affinity::Node(holder) = affinity(state, &task) else {
        return;
    };
    // The slot needs the originals of all its empty copies on one node.
    let wanted = holder.volumes.iter().map(|&it| {
        let original = original_of(state, it).filter(|it| state.node(&it.node_id).is_some());
        original.unwrap_or(it)
    });
    let wanted = Vec::from_iter(wanted);
    for &volume in &holder.volumes {
        let (name, host) = (volume.name(), &volume.hostname);
        let original = original_of(state, volume);
        let Some(there) = original.map(|original| &original.hostname) else {
            continue;
        };
        let text =
            format!("uses a further, empty copy of {name} on {host}; the data is on {there}");
        let is_gone = original.is_some_and(|it| state.node(&it.node_id).is_none());
        let removal = match original.filter(|it| is_gone || it.is_directory()) {
            Some(record) => format!("run `swarm volume forget {}`", record.id),
            None => format!("run `swarm volume rm {name} --node {there}`"),
        };
        let otherwise = if !is_gone && original.is_some_and(|it| has_user(state, it)) {
            format!(
                "If separate copies are intended, run `swarm volume adopt {name} {host} --from {host}` instead"
            )
        } else {
            format!("If the empty start was intended and {there}'s volume is obsolete, {removal}")
        };
        // A new node may have the hostname of the removed one, so that `adopt` would choose the empty copy.
        let remedy = if is_gone {
            if volume.is_directory() {
                "to use that data, stop the service and copy the directory".to_owned()
            } else {
                format!(
                    "using that data discards what was written on {host}, so first save what you need from there; then restore a backup with `swarm volume restore --replace`, or join the former {there} again and adopt its volume"
                )
            }
        } else {
            reunion::steps(state, &task, &wanted).map_or_else(
                |obstacles| obstacles,
                |steps| format!("to use that data: {steps}"),
            )
        };
        let advice = format!("{remedy}. {otherwise}");
        let finding = found.add(Code::EmptyCopy, objects::service(service), text, advice);
        found[finding].affects(objects::volume(volume));
    }
}

/// Returns the volume beside which `copy` was created empty, if it still exists.
fn original_of<'a>(state: &'a State, copy: &ClusterVolume) -> Option<&'a ClusterVolume> {
    let named = state.volumes_named(copy.name()).map(|it| &**it);
    let originals = named.filter(|other| {
        other.id != copy.id
            && !copy.created_beside.is_empty()
            && other.scope() == VolumeScope::Local
            && !other.missing
            && (other.created_beside.is_empty() || copy.created_beside.contains(&other.hostname))
    });
    originals.min_by_key(|it| (!has_user(state, it), !it.created_beside.is_empty()))
}
