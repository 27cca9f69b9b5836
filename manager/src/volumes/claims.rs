//! Claims: a volume's slots, which its node stores with the data. After a restore of an earlier
//! state, they show which bindings have changed since that backup.
//!
//! A claim is signed, since a node could otherwise take any slot by claiming it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use prost::Message as _;
use swarm_identity::proof;
use swarm_proto::data_choice::{self, Evidence, Source, Verdict};
use swarm_proto::v1::{
    ClaimedSlot, Cluster, ClusterVolume, HistoryPoint, SlotClaim, StoreAction, TaskState,
    VolumeBinding, VolumeScope,
};
use swarm_store::State;

use super::{bindings, record};
use crate::orchestrator::view::desire;
use crate::scheduler::volume_affinity::copies;

const PURPOSE: &str = "swarm slot claim";

/// Returns the claim for the holder of a volume, once that node has confirmed the record.
pub(super) fn signed(cluster: &Cluster, volume: &ClusterVolume) -> Option<SlotClaim> {
    let root = cluster
        .root_ca
        .as_ref()
        .filter(|_| cluster.epoch == volume.epoch)?;
    let mut claim = volume.claim(cluster.point(volume.version()));
    claim.proof = proof::sign(&root.key_pem, PURPOSE, &statement(volume, &claim)).into();
    claim.signer.clone_from(&root.digest);
    Some(claim)
}

pub(super) fn current(state: &State) -> Option<&Cluster> {
    state.cluster().map(|cluster| &**cluster)
}

fn statement(volume: &ClusterVolume, claim: &SlotClaim) -> Vec<u8> {
    let unsigned = SlotClaim {
        slots: claim.slots.clone(),
        as_of: claim.as_of.clone(),
        ..SlotClaim::default()
    };
    // A directory has no identity, and a restored state may lack the ID of its record.
    let subject = if volume.is_directory() {
        &format!("{} {}", volume.node_id, volume.name())
    } else {
        &volume.id
    };
    [subject.as_bytes(), &[0], &unsigned.encode_to_vec()].concat()
}

/// Returns the claim's point, if a manager has signed it and the state does not include it.
pub(super) fn unseen<'a>(
    cluster: &Cluster,
    volume: &ClusterVolume,
    claim: &'a SlotClaim,
) -> Option<&'a HistoryPoint> {
    let key = &cluster.root_ca.as_ref()?.key_pem;
    let as_of = claim.as_of.as_ref().filter(|at| !cluster.has_seen(at))?;
    proof::verify(key, PURPOSE, &statement(volume, claim), &claim.proof).then_some(as_of)
}

/// What a claim changes besides the record of its own volume. It must be committed with that record.
#[derive(Debug, Default)]
pub(super) struct Settlement {
    /// The other volumes of the same name, by ID.
    pub(super) others: BTreeMap<String, ClusterVolume>,
    /// Stops the tasks that use a volume which their slot has lost, or which is in dispute.
    stops: Vec<StoreAction>,
}

impl Settlement {
    pub(super) fn into_actions(self, state: &State) -> Vec<StoreAction> {
        let saved = self.others.into_values().filter_map(|other| {
            if other.presumed && other.bindings.is_empty() {
                Some(other.removal())
            } else {
                record::save(state, other)
            }
        });
        saved.chain(self.stops).collect()
    }

    fn stop(&mut self, state: &State, slot: &VolumeBinding, volume: &ClusterVolume) {
        let task = bindings::task_on(state, slot, volume);
        self.stops
            .extend(task.map(|task| desire(task, TaskState::Shutdown)));
    }

    /// Gives the slot to `volume`, and stops its task on `holder`.
    fn take_over(
        &mut self,
        state: &State,
        slot: VolumeBinding,
        holder: &ClusterVolume,
        volume: &mut ClusterVolume,
    ) {
        self.stop(state, &slot, holder);
        let other = self.other(holder, volume);
        other.bindings.retain(|held| !held.is(&slot.claimed()));
        note_former(other, slot.claimed());
        bindings::add(state, volume, slot);
    }

    /// Returns the changeable record of `known`, whose name `volume` has on its node.
    fn other(&mut self, known: &ClusterVolume, volume: &ClusterVolume) -> &mut ClusterVolume {
        let other = self
            .others
            .entry(known.id.clone())
            .or_insert_with(|| known.clone());
        other.missing |= other.node_id == volume.node_id;
        other
    }
}

/// Applies the claim of a copy whose record, `volume`, its node confirms for the first time in this
/// epoch. Changes nothing at later times, since the record is then newer than the claim.
pub(super) fn settle(
    state: &State,
    volume: &mut ClusterVolume,
    claim: Option<&SlotClaim>,
) -> Settlement {
    // That of a copy with a new identity has only hostnames.
    let claim = claim.filter(|it| it.as_of.is_some() || !it.slots.is_empty());
    let mut settlement = Settlement::default();
    let known = state.volume(&volume.id);
    let is_first = known.is_none_or(|known| known.epoch < state.epoch() || known.presumed);
    let applies = is_first && volume.scope() == VolumeScope::Local;
    let Some(cluster) = applies.then(|| current(state)).flatten() else {
        return settlement;
    };
    let as_of = claim.and_then(|claim| unseen(cluster, volume, claim));
    let slots = claim.map_or_else(|| presumed_slots(state, volume), |it| it.slots.clone());
    if as_of
        .zip(known)
        .is_some_and(|(at, known)| at.has_seen(&cluster.point_of(known)))
    {
        dispute_released(state, volume, &slots, &mut settlement);
    }
    for slot in slots.into_iter().take(bindings::BINDINGS_MAX) {
        if volume.binding(&slot).is_some() {
            continue;
        }
        let binding = bindings::of_slot(state, slot.clone());
        let holder = bindings::bound(state, volume.name(), &binding, &volume.node_id);
        let Some(holder) = holder.filter(|holder| holder.id != volume.id) else {
            if as_of.is_some() {
                bindings::add(state, volume, binding);
            }
            continue;
        };
        match judge(state, cluster, volume, holder, &slot, (claim, as_of)) {
            Outcome::TakesOver => settlement.take_over(state, binding, holder, volume),
            Outcome::Disputes => {
                settlement.stop(state, &binding, holder);
                let other = settlement.other(holder, volume);
                for held in other.bindings.iter_mut().filter(|held| held.is(&slot)) {
                    held.disputed = true;
                }
                note_former(volume, slot);
            }
            Outcome::Displaced => {
                // Without this mark, the record of an unused directory would be removed.
                volume.displaced |= volume.is_directory() && as_of.is_some();
                note_former(volume, slot);
            }
        }
    }
    settlement
}

/// Applies the claim of a copy whose volume has not reported in this epoch, and may be lost. The claim only makes
/// slots wait, so it needs no signature for those that have no data.
pub(super) fn settle_lost(
    state: &State,
    lost: &mut ClusterVolume,
    claim: &SlotClaim,
) -> Settlement {
    let mut settlement = Settlement::default();
    // A state that has seen the claim has since released its slots.
    let is_unseen = |it: &&Cluster| claim.as_of.iter().any(|at| !it.has_seen(at));
    let Some(cluster) = current(state).filter(is_unseen) else {
        return settlement;
    };
    let claimed = (Some(claim), unseen(cluster, lost, claim));
    for slot in claim.slots.iter().filter(|it| it.slot != 0) {
        if lost.binding(slot).is_some() {
            continue;
        }
        let binding = bindings::of_slot(state, slot.clone());
        match bindings::bound(state, lost.name(), &binding, &lost.node_id) {
            None if has_started(state, &binding) => {}
            None => bindings::add(state, lost, binding),
            Some(holder) => {
                if judge(state, cluster, lost, holder, slot, claimed) == Outcome::TakesOver {
                    settlement.take_over(state, binding, holder, lost);
                }
            }
        }
    }
    settlement
}

/// Whether the slot has a task that is running on data whose node has yet to report it.
fn has_started(state: &State, slot: &VolumeBinding) -> bool {
    let started = [TaskState::Starting, TaskState::Running];
    let mut tasks = state.tasks_of_service(&slot.service_id);
    tasks.any(|it| {
        let will_report = state
            .node(&it.node_id)
            .is_some_and(|it| !it.volumes_recorded);
        it.slot == slot.slot && started.contains(&it.state()) && will_report
    })
}

/// Whether a copy of `presumed` shows that its slots have left `volume` for it.
fn has_succeeded(
    state: &State,
    presumed: &ClusterVolume,
    volume: &ClusterVolume,
    claim: Option<&SlotClaim>,
) -> bool {
    let own = claim.and_then(|it| it.as_of.as_ref());
    let copies = state.copies_named(presumed.name());
    let claims = copies
        .filter(|it| it.volume_id == presumed.id)
        .flat_map(|it| &it.claim);
    let mut points = claims.flat_map(|it| &it.as_of);
    presumed.ancestry().includes(&volume.id, 0)
        || points.any(|at| own.is_some_and(|own| at.has_seen(own) && !own.has_seen(at)))
}

/// What becomes of a copy that claims a slot which is bound to another volume.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Outcome {
    TakesOver,
    Disputes,
    Displaced,
}

/// `as_of` is the point of the claim, if a manager has signed it and the state does not include it.
fn judge(
    state: &State,
    cluster: &Cluster,
    volume: &ClusterVolume,
    holder: &ClusterVolume,
    slot: &ClaimedSlot,
    (claim, as_of): (Option<&SlotClaim>, Option<&HistoryPoint>),
) -> Outcome {
    if holder.presumed && !has_succeeded(state, holder, volume, claim) {
        return Outcome::TakesOver;
    }
    let Some(as_of) = as_of.filter(|_| !holder.presumed) else {
        return Outcome::Displaced;
    };
    // An admin has restored the holder in place of this volume, perhaps under its slot's former name.
    let mut slots = holder.bindings.iter();
    if holder.ancestry().includes(&volume.id, 0)
        && slots.any(|it| it.chosen_in == Some(state.epoch()))
    {
        return Outcome::Displaced;
    }
    let mut records = vec![holder];
    records.extend(copies::rivals(state, holder, slot).filter(|rival| rival.id != volume.id));
    let mut evidence = Evidence::of_records(cluster, &records, slot, |it| {
        record::is_available(state, it)
    });
    evidence.push(Evidence {
        volume_id: volume.id.clone(),
        source: Source::Available,
        ancestry: volume.ancestry(),
        has_slot: true,
        as_of: Some(as_of.clone()),
        ..Evidence::default()
    });
    match data_choice::decide(&evidence) {
        Verdict::Use(at) if at == records.len() => Outcome::TakesOver,
        Verdict::Diverged(_) => Outcome::Disputes,
        Verdict::Use(_) | Verdict::Lost(_) | Verdict::Unused => Outcome::Displaced,
    }
}

/// Returns the actions that end the disputes whose other volumes a user has all removed.
pub(super) fn end_disputes(state: &State, removed: &[&ClusterVolume]) -> Vec<StoreAction> {
    let is_removed = |volume: &ClusterVolume| removed.iter().any(|it| it.id == volume.id);
    let rivals = removed.iter().filter(|it| !it.former_slots.is_empty());
    let names: BTreeSet<&str> = rivals.map(|it| it.name()).collect();
    let holders = names.into_iter().flat_map(|name| state.volumes_named(name));
    let settle = |holder: &Arc<ClusterVolume>| {
        let mut settled = ClusterVolume::clone(holder);
        for binding in settled.bindings.iter_mut().filter(|it| it.disputed) {
            let slot = binding.claimed();
            let rivals = Vec::from_iter(copies::rivals(state, holder, &slot));
            if !rivals.is_empty() && rivals.into_iter().all(is_removed) {
                (binding.disputed, binding.chosen_in) = (false, Some(state.epoch()));
            }
        }
        record::save(state, settled)
    };
    holders
        .filter(|it| !is_removed(it))
        .filter_map(settle)
        .collect()
}

/// Marks all bindings of a directory that its node has ceased to hold since the restored backup.
pub(super) fn settle_released(state: &State, directory: &mut ClusterVolume) -> Settlement {
    let mut settlement = Settlement::default();
    dispute_released(state, directory, &[], &mut settlement);
    settlement
}

/// Whether the slot's binding to a volume of this name is disputed.
pub(super) fn is_in_dispute(state: &State, volume: &ClusterVolume, slot: &ClaimedSlot) -> bool {
    let mut holders = state.volumes_named(volume.name());
    holders.any(|it| it.binding(slot).is_some_and(|it| it.disputed))
}

/// Whether the volume is one of the choices for a slot whose binding is disputed.
pub(super) fn is_rival(state: &State, volume: &ClusterVolume) -> bool {
    let mut slots = volume.former_slots.iter();
    slots.any(|slot| is_in_dispute(state, volume, slot))
}

/// Marks the bindings that a later claim no longer lists. The slot may have gone to a volume whose
/// node has not reported yet.
fn dispute_released(
    state: &State,
    volume: &mut ClusterVolume,
    slots: &[ClaimedSlot],
    settlement: &mut Settlement,
) {
    let is_released =
        |it: &VolumeBinding| it.chosen_in != Some(state.epoch()) && !slots.iter().any(|s| it.is(s));
    volume
        .bindings
        .retain(|it| !(is_released(it) && copies::is_job(state, it)));
    for binding in volume.bindings.iter().filter(|it| is_released(it)) {
        settlement.stop(state, binding, volume);
    }
    for binding in volume.bindings.iter_mut().filter(|it| is_released(it)) {
        binding.disputed = true;
    }
}

/// Returns the slots that a recovery has presumed on the host of a copy without a claim. Those of a
/// volume that has left a copy keep waiting for that.
fn presumed_slots(state: &State, volume: &ClusterVolume) -> Vec<ClaimedSlot> {
    let has_copy = |id: &str| {
        state
            .copies_named(volume.name())
            .any(|it| it.volume_id == id)
    };
    let presumed = state
        .volumes_named(volume.name())
        .filter(|it| it.presumed && it.hostname == volume.hostname && !has_copy(&it.id));
    let bindings = presumed.flat_map(|other| &other.bindings);
    bindings.map(VolumeBinding::claimed).collect()
}

pub(super) fn note_former(volume: &mut ClusterVolume, slot: ClaimedSlot) {
    let slots = &mut volume.former_slots;
    if slots.len() < bindings::BINDINGS_MAX && !slots.contains(&slot) {
        slots.push(slot);
    }
}

#[cfg(test)]
mod tests;
