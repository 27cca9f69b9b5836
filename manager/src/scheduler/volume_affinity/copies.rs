//! Tells apart the volumes that have the same name on different nodes.

use prost_types::Timestamp;
use swarm_proto::v1::{Cause, ClaimedSlot, ClusterVolume, VolumeBinding, VolumeScope};
use swarm_store::State;

use crate::scheduler::explain::Unplaced;
use crate::volumes::inventory;

/// Whether the volume's data is on its node only, and outlives a task that mounts it by name. That
/// includes an anonymous volume, which such a mount turns into a named one.
pub(crate) fn has_local_data(volume: &ClusterVolume) -> bool {
    volume.scope() == VolumeScope::Local || volume.details.iter().any(|details| details.anonymous)
}

/// Whether the slot belongs to an existing job.
pub(crate) fn is_job(state: &State, slot: &VolumeBinding) -> bool {
    let service = state.service_by_name(&slot.service_name);
    service.is_some_and(|service| service.current_run().is_some())
}

/// Whether a slot of an existing service, other than a job, is bound to the volume.
pub(crate) fn has_service(state: &State, volume: &ClusterVolume) -> bool {
    let mut slots = volume.bindings.iter();
    slots.any(|slot| state.service_by_name(&slot.service_name).is_some() && !is_job(state, slot))
}

/// Returns the volume that a job probably means when it mounts `volume`, if that is another one: a
/// service's volume of the same name, or one beside which `volume` was created empty.
pub(crate) fn intended<'a>(state: &'a State, volume: &ClusterVolume) -> Option<&'a ClusterVolume> {
    if volume.scope() != VolumeScope::Local || has_service(state, volume) {
        return None;
    }
    let others = || {
        let named = state.volumes_named(volume.name()).map(|other| &**other);
        named.filter(|other| other.id != volume.id && is_lasting(other))
    };
    let earlier = || others().find(|other| volume.created_beside.contains(&other.hostname));
    let original = || {
        let is_further = !volume.created_beside.is_empty();
        others().find(|other| is_further && other.created_beside.is_empty())
    };
    others()
        .find(|other| has_service(state, other))
        .or_else(original)
        .or_else(earlier)
}

/// Whether the volume's data outlives a task that mounts it by name.
pub(crate) fn is_lasting(volume: &ClusterVolume) -> bool {
    volume.scope() == VolumeScope::Shared || has_local_data(volume)
}

/// Whether a move has taken the volume from its recorded node to an unknown one, or may have.
#[must_use]
pub fn has_departed(volume: &ClusterVolume) -> bool {
    let mut copies = volume.superseded.iter();
    volume.missing
        && copies.any(|copy| copy.node_id == volume.node_id && copy.generation == volume.generation)
}

/// Gives the cause and the remedies for a volume that [`has_departed`].
pub(crate) fn explain_departure(state: &State, volume: &ClusterVolume) -> Unplaced {
    let (name, host) = (volume.name(), &volume.hostname);
    let problem = format!(
        "volume {name} may have moved from {host} to another node, which the restored state does not show"
    );
    let advice = format!(
        ": start or join the node with the newer copy; if there is none, {}",
        inventory::advice(state, volume, None)
    );
    Unplaced::new(Cause::Other, "", &problem, &advice)
}

/// Whether a global service's slot on the node takes over `volume`: it belongs to an earlier node of
/// the same host, which was reinstalled or replaced.
#[must_use]
pub fn is_inherited(state: &State, volume: &ClusterVolume, node_id: &str) -> bool {
    volume.node_id != node_id
        && volume.scope() == VolumeScope::Local
        && state.node(&volume.node_id).is_none_or(|it| !it.is_ready())
        && state
            .node(node_id)
            .is_some_and(|node| node.hostname() == volume.hostname)
}

/// Returns the ID of the node on which the volume's slots look for it. A directory has no identity
/// that a host could report after joining again, so it is expected under the same hostname.
pub(crate) fn home<'a>(state: &'a State, volume: &'a ClusterVolume) -> &'a str {
    let mut nodes = state.nodes().take_while(|_| volume.is_directory());
    let heir = nodes.find(|node| node.is_ready() && is_inherited(state, volume, &node.id));
    heir.map_or(&volume.node_id, |node| &node.id)
}

/// Returns the other volumes that the slot of `holder` has used.
pub fn rivals<'a>(
    state: &'a State,
    holder: &'a ClusterVolume,
    slot: &'a ClaimedSlot,
) -> impl Iterator<Item = &'a ClusterVolume> {
    let named = state.volumes_named(holder.name()).map(|other| &**other);
    named.filter(move |other| {
        other.former_slots.contains(slot) && (slot.slot != 0 || other.hostname == holder.hostname)
    })
}

/// Gives the choices for a slot whose binding to `volume` is disputed; `None` if it is not.
#[must_use]
pub fn explain_dispute(
    state: &State,
    volume: &ClusterVolume,
    slot: &ClaimedSlot,
) -> Option<Unplaced> {
    volume.binding(slot).filter(|binding| binding.disputed)?;
    let (name, host) = (volume.name(), &volume.hostname);
    let word = volume.name_in_command();
    let adopt = |it: &ClusterVolume| {
        inventory::adoption_of_copy(state, it, volume)
            .unwrap_or_else(|| format!("`swarm volume adopt {word} {}`", it.hostname))
    };
    let others: Vec<&str> = rivals(state, volume, slot)
        .map(|it| &*it.hostname)
        .collect();
    let uses = [volume]
        .into_iter()
        .chain(rivals(state, volume, slot))
        .filter_map(|it| {
            let time = Timestamp {
                nanos: 0,
                ..it.details.as_ref()?.last_used_at?
            };
            Some(format!(
                ". The one on {} was last used at {time}",
                it.hostname
            ))
        });
    let (problem, advice) = if others.is_empty() && volume.is_directory() {
        // A global service has no directory on another node to go to.
        let newer = if slot.slot == 0 {
            String::new()
        } else {
            format!(
                "start or join the node with the newer directory; if the task still waits, constrain the service to that node, and then run `swarm volume forget {word} --node {host}`; "
            )
        };
        (
            format!(
                "directory {name} on {host} was given up after the backup from which the cluster was restored"
            ),
            format!(
                ": {newer}to use the older data on {host}, run {}",
                adopt(volume)
            ),
        )
    } else if others.is_empty() {
        (
            format!(
                "volume {name} on {host} was replaced after the backup from which the cluster was restored"
            ),
            format!(
                ": start or join the node with the newer volume, or run `swarm volume restore`; to use this one, run {}",
                adopt(volume)
            ),
        )
    } else {
        (
            format!(
                "volume {name} has diverged on {host} and {}",
                others.join(", ")
            ),
            format!(
                ": each may have changes that the other lacks; choose with {} or {}. The other copy is kept{}",
                adopt(volume),
                Vec::from_iter(rivals(state, volume, slot).map(adopt)).join(" or "),
                String::from_iter(uses)
            ),
        )
    };
    Some(Unplaced::new(Cause::Other, "", &problem, &advice))
}
