//! Keeps the standbys of one task together: its volumes must be from one instant.

use std::collections::BTreeSet;

use swarm_proto::time::since_epoch;
use swarm_proto::v1::{ClusterVolume, CopyState, DataCopy};

use crate::history::{date, is_spare, predates_restore, tier};
use crate::inventory::Inventory;

/// Returns the copies from which a volume could go on, if their nodes are Ready.
pub(crate) fn spares<'a>(
    inventory: &'a Inventory,
    volume: &'a ClusterVolume,
) -> impl Iterator<Item = &'a DataCopy> {
    let named = inventory.copies_named(volume.name()).iter();
    named.filter(|it| it.volume_id == volume.id && is_spare(it) && !predates_restore(it, volume))
}

/// Returns the newest standby or superseded copy of a volume on a member of the cluster.
#[must_use]
pub fn newest_spare<'a>(
    inventory: &'a Inventory,
    volume: &'a ClusterVolume,
) -> Option<&'a DataCopy> {
    spares(inventory, volume).max_by_key(|it| (it.serial, tier(it)))
}

/// A lost volume whose newest usable copy is a standby, promoted or not.
struct Candidate<'a> {
    standby: &'a DataCopy,
    newer_backups: Vec<&'a DataCopy>,
}

fn candidate<'a>(
    inventory: &'a Inventory,
    backups: &'a [DataCopy],
    volume: &'a ClusterVolume,
) -> Option<Candidate<'a>> {
    let usable = spares(inventory, volume).filter(|it| inventory.is_usable(it));
    let standby = usable.max_by_key(|it| (it.serial, tier(it)))?;
    let is_newer = |backup: &&DataCopy| match backup.serial {
        // Of a backup that cannot be read, only the date is known.
        None => standby.time.is_some() && date(backup) > date(standby),
        serial => serial > standby.serial,
    };
    let own = backups.iter().filter(|it| it.volume_id == volume.id);
    (standby.state() != CopyState::Superseded).then(|| Candidate {
        standby,
        newer_backups: own.filter(is_newer).collect(),
    })
}

/// Returns the IDs of the lost volumes whose standby is used even if a backup is a little newer: the
/// slot gets another volume from that instant, and the two must fit together.
pub(crate) fn needed<'a>(inventory: &'a Inventory, backups: &'a [DataCopy]) -> BTreeSet<&'a str> {
    let is_needed = |volume: &&'a ClusterVolume| {
        let Some(own) = candidate(inventory, backups, volume) else {
            return false;
        };
        let node_id = &own.standby.node_id;
        let mut companions = inventory.volumes().filter(|other| {
            let mut slots = volume.bindings.iter();
            other.id != volume.id && slots.any(|it| other.binding(&it.claimed()).is_some())
        });
        let is_from_that_instant = |other: &'a ClusterVolume| {
            if inventory.is_available(other) {
                return other.node_id == *node_id && own.standby.state() == CopyState::Restored;
            }
            candidate(inventory, backups, other)
                .is_some_and(|it| it.standby.node_id == *node_id && it.newer_backups.is_empty())
        };
        !own.newer_backups.is_empty()
            && is_recent(volume, &own)
            && companions.any(is_from_that_instant)
    };
    let awaited = inventory
        .volumes()
        .filter(|it| !it.bindings.is_empty() && !inventory.is_available(it));
    awaited.filter(is_needed).map(|it| &*it.id).collect()
}

/// A standby that has fallen behind would cost more than it saves.
fn is_recent(volume: &ClusterVolume, candidate: &Candidate<'_>) -> bool {
    let Some((taken, standby)) = candidate.standby.time.zip(volume.standby.as_ref()) else {
        return true;
    };
    let mut times = candidate.newer_backups.iter().flat_map(|it| &it.time);
    times.all(|at| since_epoch(at).saturating_sub(since_epoch(&taken)) <= standby.age_max())
}

/// Returns a volume that was copied together with `lost`, and that has gone on since.
pub(crate) fn surviving_companion<'a>(
    inventory: &'a Inventory,
    lost: &ClusterVolume,
) -> Option<&'a ClusterVolume> {
    let group = &lost.standby.as_ref()?.group;
    let mut others = inventory.volumes().filter(|it| it.id != lost.id);
    others.find(|it| inventory.is_available(it) && it.standby.iter().any(|it| it.group == *group))
}
