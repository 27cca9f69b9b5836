//! Decides what a promotion has yet to do, from what the node has. A crash may have interrupted an
//! earlier attempt at any step.

use std::collections::{BTreeMap, BTreeSet};

use swarm_proto::v1::{CopyState, PromotedCopy, StoredStandby, Volume, VolumeRole};
use swarm_proto::volume_record::RECOVERY;

use super::{copy_of, descendant, followed, has_lost_slots};
use crate::volumes::is_plain;

/// The copy that a promotion makes a volume of.
#[derive(Clone, Debug, PartialEq)]
pub enum Source {
    /// The standby of [`Promotion::volume_id`].
    Standby(StoredStandby),
    /// A volume of the node, which ceases to exist under this name and identity.
    Volume(Volume),
}

/// The work that remains for one copy.
#[derive(Clone, Debug, PartialEq)]
pub struct Promotion {
    /// The name of the new volume.
    pub name: String,
    /// The ID of its first ancestor.
    pub volume_id: String,
    /// Its data.
    pub source: Source,
    /// The volume that has the name, and must first be set aside with [`super::Aside::GaveWay`].
    pub in_the_way: Option<Volume>,
}

impl Promotion {
    /// Returns the record of the new volume.
    #[must_use]
    pub fn record(&self, identity: String) -> Volume {
        let copy = match &self.source {
            Source::Standby(standby) => followed(standby),
            Source::Volume(volume) => volume.clone(),
        };
        // A diverged standby has writes that its origin lacks, and the user needs to know how recent.
        let last_used_at = match &self.source {
            Source::Standby(standby) if standby.diverged => standby.time,
            _ => None,
        };
        Volume {
            name: self.name.clone(),
            last_used_at,
            ..descendant(copy, self.volume_id.clone(), identity)
        }
    }

    /// Returns the ID to report as removed: that of an ordinary volume that lives on as the new one.
    /// One that has slots goes missing instead, so that they do not start empty.
    #[must_use]
    pub fn removed_id(&self) -> Option<String> {
        match &self.source {
            Source::Volume(it) if it.role() == VolumeRole::Active && !has_slots(it) => {
                Some(it.id())
            }
            _ => None,
        }
    }
}

/// Why copies cannot be promoted. Each variant has the name of a volume.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PromotionError {
    /// The node no longer has the copy.
    #[error("the copy of volume {0} is gone; run the command again")]
    Gone(String),
    /// Two copies need the same name or data.
    #[error("volume {0} is part of the promotion twice; promote one copy at a time")]
    Twice(String),
    /// A move needs the volume.
    #[error("volume {0} on this node is being moved; wait for the move, or cancel it")]
    Moving(String),
    /// The volume is a mount, which cannot be renamed.
    #[error("volume {0} on this node has driver options or a plugin; remove it first")]
    NotPlain(String),
    /// A container uses the volume.
    #[error("volume {0} on this node is in use; stop its containers, or scale its services to 0")]
    InUse(String),
    /// The volume has the name, and is the data of slots that are to keep it.
    #[error("this node has another volume {0}, which is in use; move or remove that first")]
    HasSlots(String),
}

/// Returns the work that remains to promote all `copies`. `standbys` is by volume ID, and `is_used`
/// says whether a container uses the volume of a name.
///
/// # Errors
/// Fails if any of the copies cannot be promoted.
pub fn plan_promotions(
    copies: &[PromotedCopy],
    volumes: &[Volume],
    standbys: &BTreeMap<String, StoredStandby>,
    is_used: impl Fn(&str) -> bool,
) -> Result<Vec<Promotion>, PromotionError> {
    let (mut names, mut standby_ids, mut plan) = (BTreeSet::new(), BTreeSet::new(), Vec::new());
    for copy in copies {
        let named = volumes.iter().find(|it| it.name == copy.name);
        let Some(source) = source(copy, named, volumes, standbys)? else {
            continue;
        };
        let (is_distinct, has_name) = match &source {
            Source::Standby(_) => (standby_ids.insert(&copy.volume_id), false),
            Source::Volume(volume) => {
                check_renamable(volume, is_used(&volume.name))?;
                let has_name = volume.name == copy.name;
                (has_name || names.insert(volume.name.clone()), has_name)
            }
        };
        if !is_distinct || !names.insert(copy.name.clone()) {
            return Err(PromotionError::Twice(copy.name.clone()));
        }
        let in_the_way = named.filter(|_| !has_name);
        if let Some(other) = in_the_way {
            check_gives_way(other, &copy.displaces, is_used(&other.name))?;
        }
        plan.push(Promotion {
            name: copy.name.clone(),
            volume_id: ancestor(copy).to_owned(),
            source,
            in_the_way: in_the_way.cloned(),
        });
    }
    Ok(plan)
}

/// Checks that a volume may give up its name to a promoted copy, as the diverged original of an
/// earlier promotion may. One with slots does so only if its ID is `displaces`.
///
/// # Errors
/// Returns why it may not.
pub fn check_gives_way(
    volume: &Volume,
    displaces: &str,
    is_used: bool,
) -> Result<(), PromotionError> {
    let is_needed = volume.role() == VolumeRole::Active
        && !has_lost_slots(volume)
        && !matches!(&*volume.reserved_for, "" | RECOVERY);
    if is_needed && volume.id() != displaces {
        return Err(PromotionError::HasSlots(volume.name.clone()));
    }
    check_renamable(volume, is_used)
}

fn check_renamable(volume: &Volume, is_used: bool) -> Result<(), PromotionError> {
    let name = volume.name.clone();
    match volume.role() {
        // Its users only read.
        VolumeRole::Superseded => Ok(()),
        VolumeRole::Moving | VolumeRole::Frozen => Err(PromotionError::Moving(name)),
        VolumeRole::Active if !is_plain(volume) => Err(PromotionError::NotPlain(name)),
        VolumeRole::Active if is_used => Err(PromotionError::InUse(name)),
        VolumeRole::Active => Ok(()),
    }
}

/// Finds the data of `copy`. Returns `None` if it has become `named`, the volume that has the name.
fn source(
    copy: &PromotedCopy,
    named: Option<&Volume>,
    volumes: &[Volume],
    standbys: &BTreeMap<String, StoredStandby>,
) -> Result<Option<Source>, PromotionError> {
    let promoted = named.and_then(|it| promoted_serial(it, ancestor(copy)));
    let found = if !copy.local_name.is_empty() {
        // It gets its new name before its new record.
        let names = [&copy.local_name, &copy.name];
        volumes
            .iter()
            .find(|it| names.contains(&&it.name) && it.id() == copy.local_id)
    } else if let Some(standby) = standbys.get(&copy.volume_id) {
        return Ok(Some(Source::Standby(standby.clone())));
    } else {
        // A standby that ended long ago must not replace the one that has been promoted.
        let ended = volumes
            .iter()
            .filter(|it| is_ended_standby(it, &copy.volume_id));
        let newest = ended.max_by_key(|it| it.serial);
        newest.filter(|it| promoted < Some(it.serial))
    };
    match (found, promoted) {
        (None, None) => Err(PromotionError::Gone(copy.name.clone())),
        _ => Ok(found.cloned().map(Source::Volume)),
    }
}

/// Returns the ID that becomes the new volume's first ancestor.
fn ancestor(copy: &PromotedCopy) -> &str {
    if copy.volume_id.is_empty() {
        &copy.local_id
    } else {
        &copy.volume_id
    }
}

/// Returns the serial number of the copy of that volume, if this one was made from such a copy.
fn promoted_serial(volume: &Volume, volume_id: &str) -> Option<u64> {
    let first = volume.ancestry.as_ref()?.ancestors.first()?;
    let is_from_backup = volume.restored_from == volume_id;
    (first.volume_id == volume_id && !is_from_backup && volume.role() != VolumeRole::Superseded)
        .then_some(first.serial)
}

fn is_ended_standby(volume: &Volume, volume_id: &str) -> bool {
    let state = volume.origin.as_ref().map(|it| it.state());
    matches!(state, Some(CopyState::Standby | CopyState::Diverged)) && copy_of(volume) == volume_id
}

fn has_slots(volume: &Volume) -> bool {
    volume.claim.iter().any(|it| !it.slots.is_empty())
}
