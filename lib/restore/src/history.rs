//! Orders copies by their positions in the history of their data.
//!
//! Serial numbers and ancestry choose data. A clock only decides whether the user is asked.

use swarm_proto::bug_injection::Bug;
use swarm_proto::v1::{
    ClusterVolume, CopyReach, CopyState, DataCopy, VolumeAncestor, VolumeAncestry,
};

use crate::inventory::Inventory;

/// Returns the copy's time in seconds, or less than any such if that lies in the future.
pub(crate) fn date(copy: &DataCopy) -> i64 {
    let seconds = copy.time.map_or(0, |at| at.seconds);
    if copy.misdated {
        i64::MIN.saturating_add(seconds)
    } else {
        seconds
    }
}

/// Orders the copies of one volume that have the same serial number. What a move has left has the writes
/// that followed the last backup or round.
pub(crate) fn tier(copy: &DataCopy) -> u64 {
    match copy.state() {
        CopyState::Backup => 0,
        CopyState::Restored => copy.generation,
        CopyState::Standby => 1,
        CopyState::Superseded | CopyState::Diverged | CopyState::Volume => {
            copy.generation.saturating_add(2)
        }
    }
}

/// Whether the copy can stand in for its volume: it has the volume's data as of an earlier time.
pub(crate) fn is_spare(copy: &DataCopy) -> bool {
    let is_earlier_data = matches!(
        copy.state(),
        CopyState::Standby | CopyState::Superseded | CopyState::Restored
    );
    is_earlier_data && !copy.obsolete && copy.reach() != CopyReach::Gone
}

/// Whether the copy has the data that `volume` had before a restore replaced it.
pub(crate) fn predates_restore(copy: &DataCopy, volume: &ClusterVolume) -> bool {
    let first = volume.ancestry().first_serial;
    copy.volume_id == volume.id && copy.serial.is_some_and(|serial| serial < first)
}

/// Whether a clock says that `copy` is later than `other`. A standby of unknown age may be.
fn is_later_by_clock(copy: &DataCopy, other: &DataCopy) -> bool {
    match copy.time {
        Some(_) => date(copy) > date(other),
        None => copy.state() == CopyState::Standby,
    }
}

/// Whether `copy` may have writes that `other`, a copy of the same volume, lacks.
fn is_later(copy: &DataCopy, other: &DataCopy) -> bool {
    match (copy.serial, other.serial) {
        // Nothing says whether an interrupted promotion took a standby, which would lack the later writes.
        (Some(own), Some(theirs)) if own == theirs && other.state() == CopyState::Restored => {
            copy.state() == CopyState::Superseded || tier(copy) > tier(other)
        }
        (Some(own), Some(theirs)) => (own, tier(copy)) > (theirs, tier(other)),
        _ => is_later_by_clock(copy, other),
    }
}

/// Returns the copies on members of the cluster that may have writes which slots would lose with
/// `source`. `holder` is the volume that they are bound to; it is among the results if it is available.
#[must_use]
pub fn newer_than<'a>(
    inventory: &'a Inventory,
    name: &str,
    holder: Option<&ClusterVolume>,
    source: &DataCopy,
) -> Vec<&'a DataCopy> {
    let is_whole_volume =
        matches!(source.state(), CopyState::Volume | CopyState::Diverged) && source.is_volume();
    let is_newer = |copy: &&DataCopy| {
        if copy.key() == source.key() {
            return false;
        }
        if holder.is_some_and(|it| it.id == copy.id) {
            return copy.is_available();
        }
        // After a rollback of the volume's disk, its serial numbers say nothing about this copy.
        if copy.state() == CopyState::Diverged && holder.is_some_and(|it| it.id == copy.volume_id) {
            return copy.reach() != CopyReach::Gone && is_later_by_clock(copy, source);
        }
        // A volume has all that its backups and copies have.
        if copy.id == source.volume_id && copy.id == copy.volume_id {
            return copy.reach() != CopyReach::Gone;
        }
        if has_gone_on_from_later_data(copy, source) {
            return true;
        }
        if !is_spare(copy)
            || holder.is_some_and(|it| predates_restore(copy, it))
            || Bug::NewerCopyIgnored.enabled()
        {
            return false;
        }
        if !copy.volume_id.is_empty() && copy.volume_id == source.volume_id {
            return !is_whole_volume && is_later(copy, source);
        }
        let Some(holder) = holder else {
            return false;
        };
        if copy.volume_id != holder.id {
            return is_presumably_of(copy, holder) && is_later_by_clock(copy, source);
        }
        if let Some(has_more) = exceeds_origin(copy, &source.ancestry(), false) {
            // Using a volume, if only to look at it, says nothing about the age of its data.
            return has_more && (is_whole_volume || is_later_by_clock(copy, source));
        }
        let is_of_ancestor = !is_whole_volume && holder.ancestry().includes(&source.volume_id, 0);
        is_of_ancestor || is_later_by_clock(copy, source)
    };
    let mut newer: Vec<_> = inventory
        .copies_named(name)
        .iter()
        .filter(is_newer)
        .collect();
    newer.sort_by_key(|it| std::cmp::Reverse((it.serial.is_none(), it.serial, tier(it))));
    newer
}

/// Whether `volume` stems from a later copy of the volume that `source` is a copy of. One that has no time
/// of use is also listed as that copy.
fn has_gone_on_from_later_data(volume: &DataCopy, source: &DataCopy) -> bool {
    let is_later = |origin: &VolumeAncestor| {
        origin.volume_id == source.volume_id && source.serial.is_some_and(|it| origin.serial > it)
    };
    volume.is_volume()
        && volume.time.is_some()
        && volume.reach() != CopyReach::Gone
        && volume.ancestry().ancestors.iter().any(is_later)
}

/// Whether `copy` has more than the backup or copy of its volume from which other data stems. Returns
/// `None` if that data has no such ancestor.
fn exceeds_origin(
    copy: &DataCopy,
    of_other: &VolumeAncestry,
    is_from_backup: bool,
) -> Option<bool> {
    let mut ancestors = of_other.ancestors.iter();
    let origin = ancestors.find(|it| it.volume_id == copy.volume_id)?;
    let wins_tie = is_from_backup && copy.state() == CopyState::Superseded;
    Some(match copy.serial {
        Some(serial) => serial > origin.serial || (serial == origin.serial && wins_tie),
        // Only the record of its volume had the number of a standby whose node is away.
        None => copy.state() == CopyState::Standby && !copy.is_available(),
    })
}

/// Whether release 0.5.0 has renamed the copy, and it was created with the volume.
fn is_presumably_of(copy: &DataCopy, volume: &ClusterVolume) -> bool {
    let created_at = volume.details.as_ref().and_then(|it| it.created_at);
    copy.volume_id.is_empty() && copy.created_at.is_some() && copy.created_at == created_at
}

/// Why a copy that no slot uses is worth reporting.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Unserved {
    /// It has writes that the data in use lacks, or may have.
    PassedOver,
    /// A restore has replaced it in its volume, or its origin is unknown.
    SetAside,
}

/// Returns the standbys and superseded copies that have writes of the slots of `used` which that lacks.
#[must_use]
pub fn unserved<'a>(
    inventory: &'a Inventory,
    used: &ClusterVolume,
) -> Vec<(&'a DataCopy, Unserved)> {
    let copies = inventory.copies_named(used.name()).iter();
    let kept = copies.filter(|it| !it.is_volume() && !it.obsolete && it.reach() != CopyReach::Gone);
    kept.filter_map(|copy| Some((copy, why_unserved(inventory, used, copy)?)))
        .collect()
}

fn why_unserved(inventory: &Inventory, used: &ClusterVolume, copy: &DataCopy) -> Option<Unserved> {
    let has_diverged = copy.state() == CopyState::Diverged;
    if copy.volume_id.is_empty() {
        let mut others = inventory
            .named(used.name())
            .iter()
            .filter(|it| it.id != used.id);
        let is_of_its_slots =
            is_presumably_of(copy, used) || others.all(|it| it.bindings.is_empty());
        return is_of_its_slots.then_some(Unserved::SetAside);
    }
    if copy.volume_id == used.id {
        let was_replaced = predates_restore(copy, used) && copy.name != copy.volume_name;
        return if has_diverged {
            Some(Unserved::PassedOver)
        } else {
            (was_replaced && !copy.name.is_empty()).then_some(Unserved::SetAside)
        };
    }
    // Its own volume has at least the same writes, or is still awaited by slots.
    let own = inventory.record(used.name(), &copy.volume_id);
    if own.is_some_and(|it| inventory.is_available(it) || !it.bindings.is_empty()) {
        return None;
    }
    let is_from_backup = used
        .details
        .iter()
        .any(|it| it.restored_from == copy.volume_id);
    let is_passed_over = match exceeds_origin(copy, &used.ancestry(), is_from_backup) {
        Some(has_more) => has_more || has_diverged,
        None => {
            let mut slots = copy.claim.iter().flat_map(|it| &it.slots);
            slots.any(|slot| slot.slot != 0 && used.binding(slot).is_some())
                || copy.ancestry().includes(&used.id, 0)
        }
    };
    is_passed_over.then_some(Unserved::PassedOver)
}

#[cfg(test)]
mod tests;
