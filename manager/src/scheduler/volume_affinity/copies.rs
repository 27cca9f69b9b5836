//! Tells apart the volumes that have the same name on different nodes.

use swarm_proto::v1::{Cause, ClusterVolume, VolumeBinding, VolumeScope};
use swarm_store::State;

use crate::scheduler::explain::Unplaced;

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
    (others().find(|other| has_service(state, other)))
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
    let advice = ": start or join the node with the newer copy, or run `swarm volume restore`";
    let advice = with_revive_advice(advice.to_owned(), state, volume);
    Unplaced::new(Cause::Other, "", &problem, &advice)
}

/// Says how to return to the volume's latest superseded copy, if it has one.
pub(crate) fn revive_advice(state: &State, volume: &ClusterVolume) -> Option<String> {
    let copy = (volume.superseded.iter())
        .max_by_key(|copy| (state.node(&copy.node_id).is_some(), copy.generation))?;
    let (name, host) = (volume.name(), &copy.hostname);
    Some(format!(
        "to use the outdated copy on {host}, run `swarm volume revive {name}` there, then `swarm \
         volume adopt {name} {host}`"
    ))
}

/// Appends [`revive_advice`] to a message.
pub(crate) fn with_revive_advice(message: String, state: &State, volume: &ClusterVolume) -> String {
    match revive_advice(state, volume) {
        Some(advice) => format!("{message}; {advice}"),
        None => message,
    }
}
