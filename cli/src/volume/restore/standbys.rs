//! What the standbys of lost volumes mean for a restore. Pure.

use std::collections::BTreeSet;

use swarm_proto::v1::{ClusterVolume, Node, StandbyCopy};

use super::catalog::Backup;
use super::steps::{Obstacle, Revival, Step};
use crate::volume::locations::Locations;

/// Returns the standby copy that could be promoted.
pub fn newest<'a>(known: &Locations, volume: &'a ClusterVolume) -> Option<&'a StandbyCopy> {
    let is_ready = |id: &str| known.nodes.get(id).is_some_and(Node::is_ready);
    volume.newest_standby(is_ready, known.volumes.iter())
}

/// Returns why the volume's standby cannot be promoted, if it has one and [`newest`] has found none.
pub(super) fn obstacle<'a>(known: &Locations, volume: &'a ClusterVolume) -> Option<Obstacle<'a>> {
    let copy = volume.valid_standbys().max_by_key(|it| it.serial)?;
    Some(
        match known.nodes.get(&copy.node_id).is_some_and(Node::is_ready) {
            true => Obstacle::NameTaken(&copy.hostname),
            false => Obstacle::NotReady(&copy.hostname),
        },
    )
}

/// Returns the volume that an interrupted restore has promoted in place of `lost`, and its serial number.
pub fn heir<'a>(known: &'a Locations, lost: &ClusterVolume) -> Option<(&'a ClusterVolume, u64)> {
    let available = known
        .volumes
        .iter()
        .filter(|it| known.problem(it).is_none());
    // A node that has a standby again has received rounds since.
    let is_current = |it: &ClusterVolume| {
        lost.standby_copies
            .iter()
            .all(|copy| copy.node_id != it.node_id)
    };
    let named = available.filter(|it| it.name() == lost.name() && is_current(it));
    (named.filter_map(|it| Some((it, promoted_at(it, lost)?)))).max_by_key(|(_, serial)| *serial)
}

/// Whether a slot waits for a volume of this node that has a standby, promoted or not.
pub fn any_on(known: &Locations, node_id: &str) -> bool {
    let mut lost = known.volumes.iter().filter(|it| is_awaited(known, it));
    lost.any(|it| {
        it.node_id == node_id && (newest(known, it).is_some() || heir(known, it).is_some())
    })
}

fn is_awaited(known: &Locations, volume: &ClusterVolume) -> bool {
    !volume.bindings.is_empty() && known.problem(volume).is_some()
}

/// Returns the IDs of the lost volumes whose standby is used even if a backup is a little newer: the
/// slot gets another volume from that instant, and the two must fit together.
pub(super) fn needed<'a>(known: &'a Locations, backups: &[Backup]) -> BTreeSet<&'a str> {
    // The node of a volume's standby, and the backups and superseded copies that are newer.
    let rivals = |volume: &'a ClusterVolume| {
        let standby = newest(known, volume).map(|it| (&it.node_id, it.serial));
        let promoted = heir(known, volume).map(|(it, serial)| (&it.node_id, serial));
        let (node_id, serial) = standby.into_iter().chain(promoted).max_by_key(|it| it.1)?;
        // Of a backup that cannot be read, only the date is known.
        let time = newest(known, volume).and_then(|it| it.time);
        let is_newer = |it: &Backup| match it.serial {
            0 => time.is_some_and(|at| it.rank > at.seconds),
            other => other > serial,
        };
        let newer = (backups.iter()).filter(|it| it.file.id == volume.id && is_newer(it));
        let has_newer_copy = volume.superseded.iter().any(|it| it.serial >= Some(serial));
        (!has_newer_copy).then(|| (node_id, Vec::from_iter(newer)))
    };
    let is_needed = |volume: &&'a ClusterVolume| {
        let Some((node_id, newer)) = rivals(volume) else {
            return false;
        };
        // A standby that has fallen behind would cost more than it saves.
        let is_recent =
            (newest(known, volume).zip(volume.standby.as_ref())).is_none_or(|(copy, standby)| {
                let age_at = |it: &Backup| copy.age(it.file.time.as_duration().unsigned_abs());
                newer.iter().all(|it| age_at(it) <= standby.age_max())
            });
        let mut companions = known.volumes.iter().filter(|other| {
            let mut slots = volume.bindings.iter();
            other.id != volume.id && slots.any(|it| other.binding(&it.claimed()).is_some())
        });
        is_recent
            && companions.any(|other| match known.problem(other) {
                Some(_) => {
                    rivals(other).is_some_and(|(on, newer)| on == node_id && newer.is_empty())
                }
                None => other.node_id == *node_id && heir(known, volume).is_some(),
            })
    };
    let lost = known.volumes.iter().filter(|it| is_awaited(known, it));
    lost.filter(is_needed).map(|it| &*it.id).collect()
}

/// Returns the IDs of the volumes that are promoted together with `wanted`.
pub(super) fn promoted_with(wanted: &Revival<'_>, steps: &[Step<'_>]) -> Vec<String> {
    let same_round = steps.iter().filter_map(|step| match step {
        Step::Revive(it) if it.copy == wanted.copy => Some(it.lost.id.clone()),
        _ => None,
    });
    same_round.collect()
}

/// Returns a volume that was copied together with `lost`, and that has gone on since.
pub(super) fn surviving_companion<'a>(
    known: &'a Locations,
    lost: &ClusterVolume,
) -> Option<&'a ClusterVolume> {
    let group = &lost.standby.as_ref()?.group;
    let mut available = known
        .volumes
        .iter()
        .filter(|it| known.problem(it).is_none());
    available.find(|other| other.standby.iter().any(|it| it.group == *group))
}

/// If `volume` is a standby of `lost` that an interrupted restore has promoted, returns its serial number.
fn promoted_at(volume: &ClusterVolume, lost: &ClusterVolume) -> Option<u64> {
    let (own, original) = (volume.details.as_ref()?, lost.details.as_ref()?);
    let origin = own.ancestry.as_ref()?.ancestors.first()?;
    let is_promoted = origin.volume_id == lost.id
        && own.created_at.is_some()
        && own.created_at == original.created_at
        && own.last_used_at.is_none()
        && volume.bindings.is_empty();
    is_promoted.then_some(origin.serial)
}
