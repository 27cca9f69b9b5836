//! The transitions of a copy's record. They do no I/O, and take each new identity from the caller, so
//! that the simulation's store uses them too.

mod promotion;

use swarm_proto::bug_injection::Bug;
use swarm_proto::restores::SET_ASIDE;
use swarm_proto::v1::{
    CopyOrigin, CopyState, StoredStandby, Volume, VolumeAncestor, VolumeCopy, VolumeRole,
};
use swarm_proto::volume_record::{RECOVERY, volume_id};

pub use self::promotion::{Promotion, PromotionError, Source, check_gives_way, plan_promotions};

/// Maximum length of a volume name, which is also a directory name.
pub(crate) const NAME_MAX: usize = 255;

/// Why a copy gives up its name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Aside {
    /// Other data gets the name.
    Replaced,
    /// A newer copy that has all its writes gets the name, so pruning may remove it.
    Outdated,
    /// A promoted copy gets the name.
    GaveWay,
}

/// Returns the record of a volume of its own, without the managers' decisions about the old one.
#[must_use]
pub fn renewed(volume: Volume, identity: String) -> Volume {
    Volume {
        identity,
        generation: 0,
        role: VolumeRole::Active.into(),
        reserved_for: String::new(),
        moved_to: String::new(),
        thawed: false,
        claim: volume.claim.and_then(|it| it.only_hostnames()),
        origin: None,
        ..volume
    }
}

/// Returns the ID of the volume that this is a copy of.
#[must_use]
pub fn copy_of(copy: &Volume) -> String {
    volume_id(
        copy.origin
            .as_ref()
            .map_or(&copy.identity, |it| &it.identity),
    )
}

/// Whether a superseded copy has writes that its volume lacks, so that no later copy outdates it.
#[must_use]
pub fn has_diverged(copy: &Volume) -> bool {
    copy.origin
        .iter()
        .any(|it| it.state() == CopyState::Diverged)
}

/// Returns the record under which a copy is kept once its name is needed: superseded, with a free
/// name and an identity of its own. Its origin says what it is a copy of.
#[must_use]
pub fn set_aside(
    volume: &Volume,
    why: Aside,
    identity: String,
    is_free: impl Fn(&str) -> bool,
) -> Volume {
    let was_written = volume.role() == VolumeRole::Active && volume.last_used_at.is_some();
    let state = match why {
        Aside::GaveWay if was_written => CopyState::Diverged,
        _ => CopyState::Superseded,
    };
    let outdated = why == Aside::Outdated && !has_diverged(volume);
    Volume {
        name: free_name(volume, SET_ASIDE, is_free),
        role: VolumeRole::Superseded.into(),
        moved_to: volume.moved_to.clone(),
        reserved_for: if outdated { "" } else { RECOVERY }.to_owned(),
        outdated,
        origin: origin(volume, state),
        ..renewed(volume.clone(), identity)
    }
}

/// Returns the record under which a complete staged copy is kept whose move has no known end. It is a copy
/// of the source's generation, because the source may have gone on. Its own generation stays, so that it
/// still belongs to a move until it has left the staging area.
#[must_use]
pub fn unclaimed(staged: &Volume, identity: String, is_free: impl Fn(&str) -> bool) -> Volume {
    let sent = Volume {
        generation: staged.generation.saturating_sub(1),
        ..staged.clone()
    };
    Volume {
        generation: staged.generation,
        ..set_aside(&sent, Aside::Replaced, identity, is_free)
    }
}

/// Returns the record under which a standby is kept that no longer follows its volume. It gets
/// `identity` only if its name is not free.
#[must_use]
pub fn ended_standby(
    standby: &StoredStandby,
    identity: String,
    is_free: impl Fn(&str) -> bool,
) -> Volume {
    let followed = followed(standby);
    let state = if standby.diverged {
        CopyState::Diverged
    } else {
        CopyState::Standby
    };
    let volume = Volume {
        role: VolumeRole::Superseded.into(),
        reserved_for: RECOVERY.to_owned(),
        last_used_at: standby.time,
        origin: origin(&followed, state),
        ..followed
    };
    if is_free(&volume.name) {
        return volume;
    }
    set_aside(&volume, Aside::Replaced, identity, is_free)
}

/// Describes a standby for the managers, without anything that a round changes.
#[must_use]
pub fn reported_standby(standby: &StoredStandby) -> VolumeCopy {
    let followed = followed(standby);
    let volume = Volume {
        last_used_at: None,
        origin: standby
            .diverged
            .then(|| as_origin(&followed, CopyState::Diverged)),
        ..followed
    };
    volume.to_copy(false, None)
}

/// Returns the record of a new volume that continues from a copy of the volume with this ID.
#[must_use]
pub fn descendant(copy: Volume, volume_id: String, identity: String) -> Volume {
    let first = VolumeAncestor {
        volume_id,
        serial: copy.serial,
    };
    let ancestry = copy.ancestry.clone().unwrap_or_default().through(first);
    Volume {
        created_for: String::new(),
        outdated: false,
        last_used_at: None,
        serial: ancestry.first_serial,
        ancestry: Some(ancestry),
        ..renewed(copy, identity)
    }
}

/// Returns the record of a copy whose node has left the swarm: no move or service holds it, and it
/// is still protected if it may have the only record of a write.
///
/// A frozen copy becomes usable, because it may be the only complete one. It is marked as thawed, so
/// that it cannot replace a newer copy when the node joins again.
#[must_use]
pub fn left(volume: &Volume) -> Volume {
    let is_superseded = volume.role() == VolumeRole::Superseded;
    let is_protected = match &*volume.reserved_for {
        "" => false,
        RECOVERY => true,
        _ => is_superseded || has_lost_slots(volume),
    };
    let mut left = Volume {
        reserved_for: if is_protected { RECOVERY } else { "" }.to_owned(),
        thawed: volume.thawed || volume.role() == VolumeRole::Frozen,
        ..volume.clone()
    };
    if !is_superseded {
        left.set_role(VolumeRole::Active);
        left.moved_to.clear();
    }
    left
}

/// Returns the record of a rehearsal's volume that could not be deleted. Neither its name nor its
/// record ties it to a slot or a backup, and pruning may remove it.
pub(crate) fn rehearsed(
    volume: &Volume,
    identity: String,
    is_free: impl Fn(&str) -> bool,
) -> Volume {
    Volume {
        name: free_name(volume, ".rehearsal-", is_free),
        role: VolumeRole::Superseded.into(),
        outdated: true,
        rehearsal: false,
        claim: None,
        ancestry: None,
        restored_from: String::new(),
        ..renewed(volume.clone(), identity)
    }
}

/// Whether the managers have told a reserved volume that it has no slots. One whose slots have gone on
/// with other data is still reserved for their service.
fn has_lost_slots(volume: &Volume) -> bool {
    volume.claim.iter().any(|it| it.slots.is_empty())
}

/// Returns the record of the volume that a standby follows. Another node has sent it.
fn followed(standby: &StoredStandby) -> Volume {
    Volume {
        origin: None,
        ..standby.volume.clone().unwrap_or_default()
    }
}

/// Returns the origin that a copy has, or else the one that describes it now.
fn origin(copy: &Volume, state: CopyState) -> Option<CopyOrigin> {
    let origin = copy
        .origin
        .clone()
        .unwrap_or_else(|| as_origin(copy, state));
    (!Bug::AsideLosesOrigin.enabled()).then_some(origin)
}

fn as_origin(copy: &Volume, state: CopyState) -> CopyOrigin {
    CopyOrigin {
        identity: copy.identity.clone(),
        name: copy.name.clone(),
        generation: copy.generation,
        claim: copy.claim.clone(),
        state: state.into(),
    }
}

/// Returns the first free name that consists of the volume's, `infix` and its generation.
fn free_name(volume: &Volume, infix: &str, is_free: impl Fn(&str) -> bool) -> String {
    let mut names = (1_u64..).map(|attempt| {
        let suffix = match attempt {
            1 => format!("{infix}{}", volume.generation),
            _ => format!("{infix}{}-{attempt}", volume.generation),
        };
        let room = NAME_MAX - suffix.len();
        format!("{:.room$}{suffix}", volume.name)
    });
    names.find(|name| is_free(name)).unwrap_or_default()
}
