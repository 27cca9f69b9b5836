//! Validates a node's description of a copy of a volume, and compares the copy with the record.

use std::collections::BTreeMap;

use prost::Message as _;
use prost_types::Timestamp;
use swarm_proto::id::is_id;
use swarm_proto::lineage::{ANCESTORS_MAX, EPOCHS_MAX};
use swarm_proto::names::is_container_name;
use swarm_proto::v1::{
    ClusterVolume, Node, SlotClaim, SupersededCopy, VolumeCopy, VolumeDetails, VolumeScope,
};
use swarm_proto::volume_record::volume_id;
use swarm_store::State;
use tonic::Status;

use super::{bindings, cut_off, record};
use crate::orchestrator::view::is_lost;

/// Maximum number of volumes that reports can record for one node.
pub(super) const VOLUMES_MAX: usize = 10_000;
/// Maximum total size in bytes of the descriptions that reports can record for one node.
pub(super) const NODE_BYTES: usize = 16 << 20;
/// Maximum recorded size in bytes of each of a volume's options, labels and owners.
const FIELD_BYTES: usize = 16 << 10;
/// Maximum length in bytes of an identity or a driver's name.
const TEXT_MAX: usize = 255;
/// Maximum generation, far enough from `u64::MAX` that moves cannot overflow it.
pub(super) const GENERATION_MAX: u64 = 1 << 32;
/// Maximum number of superseded copies in one record.
const SUPERSEDED_MAX: usize = 64;
/// Change in bytes that causes a size to be stored, if it is also at least 10 %. A size below this is
/// stored when it has doubled or halved.
const SIZE_STEP: u64 = 1 << 20;

/// A validated copy of a volume on the calling node.
#[derive(Clone, Debug)]
pub(crate) struct ReportedCopy {
    /// The ID of the volume's record.
    pub(super) id: String,
    pub(super) generation: u64,
    pub(super) superseded: bool,
    frozen: bool,
    /// As in `VolumeCopy`.
    serial: Option<u64>,
    pub(super) details: VolumeDetails,
    pub(super) claim: Option<SlotClaim>,
    /// The hostnames in the backup from which it was last restored.
    pub(super) restored_hostnames: BTreeMap<String, String>,
}

/// How a copy relates to the record of its identity.
#[derive(Debug, PartialEq)]
pub(super) enum Relation {
    /// The copy is the volume. The value is the record with the copy's node as its holder.
    Authoritative(Box<ClusterVolume>),
    /// The copy was frozen by a move that a restored state does not show, so another node may have
    /// a newer one. The value is the record, which is missing until that node reports.
    Displaced(Box<ClusterVolume>),
    /// A move has replaced the copy.
    Superseded,
    /// The copy is a different volume and needs its own identity.
    Duplicate,
    /// The record belongs to the Ready node with this ID. The copy is a duplicate if that node is
    /// alive. Otherwise the caller may be the same host, which has left and joined again.
    Contested(String),
    /// A restored state does not show whether a move of the volume has completed. That depends on
    /// the report of the node with this hostname.
    Undecided(String),
}

/// Returns the error that makes a node with a [`Relation::Undecided`] copy try again.
pub(crate) fn awaits_report(other: &str) -> Status {
    Status::unavailable(format!(
        "a volume of this node may belong to node {other}, which has not reported its volumes \
         since the cluster was restored; try again"
    ))
}

impl ReportedCopy {
    /// Validates `copy`. Drops an invalid time or origin, and options, labels and owners beyond
    /// their limit.
    pub(crate) fn new(copy: VolumeCopy) -> Result<Self, &'static str> {
        let mut details = copy.details.ok_or("its description is missing")?;
        if !(1..=TEXT_MAX).contains(&copy.identity.len()) {
            return Err("its identity is empty or too long");
        }
        if !is_container_name(&details.name) {
            return Err("its name is invalid");
        }
        if details.driver.len() > TEXT_MAX || details.driver.contains(char::is_control) {
            return Err("the name of its driver is invalid");
        }
        if copy.generation > GENERATION_MAX {
            return Err("its generation is too high");
        }
        details.set_scope(if details.anonymous {
            VolumeScope::Ephemeral
        } else {
            details.scope()
        });
        details.created_at.take_if(|time| !is_valid_time(time));
        details.last_used_at.take_if(|time| !is_valid_time(time));
        if !is_id(&details.restored_from) {
            details.restored_from.clear();
        }
        details.ancestry.take_if(|ancestry| {
            let ancestors = &ancestry.ancestors;
            ancestors.len() > ANCESTORS_MAX || !ancestors.iter().all(|it| is_id(&it.volume_id))
        });
        details.import.take_if(|import| {
            import.engine_id.len() > TEXT_MAX || import.engine_id.contains(char::is_control)
        });
        if let Some(import) = &mut details.import {
            let mut room = FIELD_BYTES;
            import.time.take_if(|time| !is_valid_time(time));
            import
                .nested
                .retain(|name| is_container_name(name) && take(&mut room, name.len() + 4));
        }
        truncate(&mut details.options);
        truncate(&mut details.labels);
        if let Some(ownership) = &mut details.ownership {
            let mut room = FIELD_BYTES;
            ownership
                .owners
                .retain(|owner| take(&mut room, owner.encoded_len() + 4));
        }
        Ok(Self {
            restored_hostnames: details
                .ancestry
                .as_mut()
                .map(|it| std::mem::take(&mut it.slot_hostnames))
                .unwrap_or_default(),
            id: volume_id(&copy.identity),
            generation: copy.generation,
            superseded: copy.superseded,
            frozen: copy.frozen,
            serial: copy.serial,
            details,
            claim: copy.claim.filter(is_valid_claim),
        })
    }

    /// Compares the copy on `node` with its record. A new record has no bindings yet.
    pub(super) fn relation(&self, state: &State, node: &Node) -> Relation {
        let Some(known) = state.volume(&self.id) else {
            return if self.superseded {
                Relation::Superseded
            } else {
                self.confirm(state, node, self.new_record(node))
            };
        };
        // A renamed record would carry its bindings to another name, and so capture those slots.
        if known.name() != self.details.name {
            return Relation::Duplicate;
        }
        if self.superseded || self.generation < known.generation {
            return Relation::Superseded;
        }
        let mut volume = ClusterVolume::clone(known);
        let is_holder = known.node_id == node.id;
        if known.presumed {
            volume.generation = self.generation;
        } else if self.generation > known.generation && known.epoch < state.epoch() {
            // The state was restored, perhaps from before a move. Any former holder knows the
            // identity, so the recorded node gets the chance to show that it still has the volume.
            let may_report = state.node(&known.node_id).is_some_and(|one| !is_lost(one));
            let was_moving = cut_off::target_of(state, known).is_some();
            if !is_holder && may_report && !known.missing && !was_moving {
                return Relation::Undecided(record::hostname(state, known).to_owned());
            }
            volume.generation = self.generation;
            let replaced = SupersededCopy {
                node_id: known.node_id.clone(),
                hostname: known.hostname.clone(),
                generation: known.generation,
                ..SupersededCopy::default()
            };
            if !known.missing {
                list_superseded(state, &mut volume, replaced);
            }
        } else if !is_holder && self.generation > known.generation {
            return Relation::Duplicate;
        } else if !is_holder && record::is_available(state, known) {
            return Relation::Contested(known.node_id.clone());
        }
        volume.node_id.clone_from(&node.id);
        node.hostname().clone_into(&mut volume.hostname);
        if !is_holder {
            bindings::drop_taken(state, &mut volume);
        }
        self.confirm(state, node, volume)
    }

    /// Confirms the record that names `node` as the holder, unless the copy was frozen before the
    /// state was restored.
    fn confirm(&self, state: &State, node: &Node, mut volume: ClusterVolume) -> Relation {
        let was_presumed = std::mem::take(&mut volume.presumed);
        if !self.frozen || (volume.epoch >= state.epoch() && !was_presumed) {
            volume.missing = false;
            volume.epoch = state.epoch();
            volume.superseded.retain(|copy| copy.node_id != node.id);
            return Relation::Authoritative(Box::new(volume));
        }
        let target = cut_off::target_of(state, &volume).and_then(|id| state.node(id));
        if let Some(target) = target.filter(|target| !is_lost(target) && !volume.missing) {
            return Relation::Undecided(target.hostname().to_owned());
        }
        volume.missing = true;
        self.list_as_superseded(state, node, &mut volume);
        Relation::Displaced(Box::new(volume))
    }

    /// Returns the unconfirmed record and the unverified claim, for `recover --from-agents`.
    pub(crate) fn into_first_record(self, node: &Node) -> (ClusterVolume, Option<SlotClaim>) {
        (self.new_record(node), self.claim)
    }

    /// Builds the first record of the volume, which is not confirmed yet.
    fn new_record(&self, node: &Node) -> ClusterVolume {
        ClusterVolume {
            id: self.id.clone(),
            details: Some(self.details.clone()),
            node_id: node.id.clone(),
            hostname: node.hostname().to_owned(),
            generation: self.generation,
            ..ClusterVolume::default()
        }
    }

    /// Copies the description to the record, ignoring a small change in size.
    pub(super) fn describe(&self, volume: &mut ClusterVolume) {
        let stored = volume.details.as_ref().and_then(|old| old.size_bytes);
        volume.details = Some(VolumeDetails {
            size_bytes: size_to_store(stored, self.details.size_bytes),
            ..self.details.clone()
        });
    }

    /// Copies the scope to the record. An anonymous volume becomes a named one when a task mounts
    /// it by name, and must tie that task's slot from then on.
    pub(super) fn describe_scope(&self, volume: &mut ClusterVolume) {
        if let Some(details) = &mut volume.details {
            (details.scope, details.anonymous) = (self.details.scope, self.details.anonymous);
        }
    }

    /// Lists this copy on `node` among the record's superseded copies.
    pub(super) fn list_as_superseded(
        &self,
        state: &State,
        node: &Node,
        volume: &mut ClusterVolume,
    ) {
        let listed = volume.superseded.iter().find(|old| old.node_id == node.id);
        let stored = listed.and_then(|old| old.size_bytes);
        let serial = self.serial;
        let copy = SupersededCopy {
            serial,
            last_used_at: serial.and(self.details.last_used_at),
            node_id: node.id.clone(),
            hostname: node.hostname().to_owned(),
            generation: self.generation,
            size_bytes: size_to_store(stored, self.details.size_bytes),
        };
        list_superseded(state, volume, copy);
    }
}

/// Adds or updates the entry of a superseded copy. A new entry replaces that of the same host from
/// before it joined again.
fn list_superseded(state: &State, volume: &mut ClusterVolume, copy: SupersededCopy) {
    let copies = &mut volume.superseded;
    if let Some(listed) = copies.iter_mut().find(|old| old.node_id == copy.node_id) {
        *listed = copy;
        return;
    }
    copies.retain(|old| old.hostname != copy.hostname || record::is_ready(state, &old.node_id));
    if copies.len() < SUPERSEDED_MAX {
        copies.push(copy);
    }
}

/// The space that remains for the records of one node.
#[derive(Debug)]
pub(super) struct Quota {
    volumes: usize,
    bytes: usize,
}

impl Quota {
    /// Returns the space for a report.
    pub(super) fn for_report(state: &State, node_id: &str) -> Self {
        Self::remaining(state, node_id, 1)
    }

    /// Returns the space for a task's volume. It is larger, so that a node with very many unused
    /// volumes can still start tasks.
    pub(super) fn for_task(state: &State, node_id: &str) -> Self {
        Self::remaining(state, node_id, 2)
    }

    fn remaining(state: &State, node_id: &str, factor: usize) -> Self {
        let (mut volumes, mut bytes) = (VOLUMES_MAX * factor, NODE_BYTES * factor);
        for volume in state.volumes_on_node(node_id) {
            volumes = volumes.saturating_sub(1);
            bytes = bytes.saturating_sub(size(volume));
        }
        Self { volumes, bytes }
    }

    /// Takes the space by which `new` exceeds the stored record. Returns false if it does not fit.
    pub(super) fn admit(&mut self, state: &State, new: &ClusterVolume) -> bool {
        let old = state.volume(&new.id);
        let growth = size(new).saturating_sub(old.map_or(0, |old| size(old)));
        take(&mut self.volumes, usize::from(old.is_none())) && take(&mut self.bytes, growth)
    }
}

fn size(volume: &ClusterVolume) -> usize {
    volume.details.as_ref().map_or(0, |all| all.encoded_len())
}

/// Subtracts `amount` from `room`, if it fits.
pub(super) fn take(room: &mut usize, amount: usize) -> bool {
    let rest = room.checked_sub(amount);
    *room = rest.unwrap_or(*room);
    rest.is_some()
}

fn truncate(pairs: &mut BTreeMap<String, String>) {
    let mut room = FIELD_BYTES;
    pairs.retain(|key, value| take(&mut room, key.len() + value.len() + 8));
}

pub(super) fn is_valid_claim(claim: &SlotClaim) -> bool {
    claim.slots.len() <= bindings::BINDINGS_MAX
        && claim
            .slots
            .iter()
            .all(|slot| slot.service_name.len() <= TEXT_MAX)
        && claim
            .as_of
            .iter()
            .all(|at| at.earlier_epochs.len() <= EPOCHS_MAX)
}

/// Whether the time is between the years 1970 and 9999.
pub(crate) fn is_valid_time(time: &Timestamp) -> bool {
    (0..253_402_300_800).contains(&time.seconds) && (0..1_000_000_000).contains(&time.nanos)
}

pub(super) fn size_to_store(stored: Option<u64>, measured: Option<u64>) -> Option<u64> {
    match (stored, measured) {
        (Some(old), Some(new)) if old.abs_diff(new) < SIZE_STEP.min(old.min(new)).max(old / 10) => {
            stored
        }
        _ => measured.or(stored),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stored_size_is_roughly_right_also_for_a_small_volume() {
        for (old, new, is_stored) in [
            (0, 140_000, true),
            (140_000, 0, true),
            (140_000, 200_000, false),
            (140_000, 280_000, true),
            (100 << 20, 105 << 20, false),
            (100 << 20, 110 << 20, true),
        ] {
            let expected = if is_stored { new } else { old };
            assert_eq!(size_to_store(Some(old), Some(new)), Some(expected));
        }
    }
}
