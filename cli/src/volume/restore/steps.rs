//! The steps of a restore, as [`super::selection`] plans them.

use prost_types::Timestamp;
use swarm_proto::v1::{ClaimedSlot, ClusterVolume, StandbyCopy, SupersededCopy};

use super::catalog::Backup;

/// By how many seconds a backup's file name and its record may differ.
const DATE_TOLERANCE: i64 = 5;

/// What to do about one volume.
#[derive(Debug)]
pub enum Step<'a> {
    Restore(Restoration<'a>),
    Revive(Revival<'a>),
    /// The newest data is in an available volume, which the slot does not use yet.
    Adopt(&'a ClusterVolume, ClaimedSlot),
    Skip(&'a Backup, Skip<'a>),
    /// A copy of a lost volume that its slots do not get.
    Kept(Data<'a>),
    /// The volume has no backup, and no standby that could be promoted.
    Lost(&'a ClusterVolume, ClaimedSlot, Option<Obstacle<'a>>),
    /// The newest backup of its name cannot be read.
    Unreadable(&'a Backup),
    /// An admin must choose. The volume is the one that the slot is bound to.
    Diverged(ClaimedSlot, Vec<Data<'a>>, Option<&'a ClusterVolume>),
    /// The slot belongs to a global service, and no Ready node has this hostname.
    NoHost(&'a Backup, ClaimedSlot, &'a str),
}

/// Why the standby on this host cannot be promoted.
#[derive(Clone, Copy, Debug)]
pub enum Obstacle<'a> {
    NotReady(&'a str),
    /// A slot uses another volume of that name there.
    NameTaken(&'a str),
}

#[derive(Debug)]
pub struct Restoration<'a> {
    pub backup: &'a Backup,
    pub slots: Vec<ClaimedSlot>,
    /// The volume that those slots are bound to. If it is available, its data is replaced.
    pub instead_of: Option<&'a ClusterVolume>,
    /// The host of the global slots among them.
    pub host: Option<&'a str>,
}

/// A copy of a volume on another node: a standby, or one that a move has left.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Spare<'a> {
    pub node_id: &'a str,
    pub hostname: &'a str,
    /// The time of its data, by the clock of the host that wrote it.
    pub time: Option<Timestamp>,
    pub is_standby: bool,
}

impl<'a> From<&'a SupersededCopy> for Spare<'a> {
    fn from(copy: &'a SupersededCopy) -> Self {
        Self {
            node_id: &copy.node_id,
            hostname: &copy.hostname,
            time: copy.last_used_at,
            is_standby: false,
        }
    }
}

impl<'a> From<&'a StandbyCopy> for Spare<'a> {
    fn from(copy: &'a StandbyCopy) -> Self {
        Self {
            node_id: &copy.node_id,
            hostname: &copy.hostname,
            time: copy.time,
            is_standby: true,
        }
    }
}

/// The use of a copy in place of a backup.
#[derive(Debug)]
pub struct Revival<'a> {
    pub lost: &'a ClusterVolume,
    pub copy: Spare<'a>,
    pub slots: Vec<ClaimedSlot>,
    /// The newest backup.
    pub backup: Option<&'a Backup>,
}

#[derive(Debug, PartialEq)]
pub enum Skip<'a> {
    Exists,
    /// Another volume, on this host, has taken its place.
    Succeeded(&'a str),
    ServicesRemoved,
    Removed,
    /// Its slot belongs to a global service, which goes on without that host.
    Global,
    /// Another cluster has written it.
    Foreign,
    /// It cannot be read, and no slot waits for it.
    Unreadable,
}

#[derive(Clone, Copy, Debug)]
pub enum Data<'a> {
    Volume(&'a ClusterVolume),
    Backup(&'a Backup),
    Spare(&'a ClusterVolume, Spare<'a>),
}

/// Adds a step, or its slots to the one with the same data.
pub(super) fn merge<'a>(steps: &mut Vec<Step<'a>>, mut new: Step<'a>) {
    for step in &mut *steps {
        match (step, &mut new) {
            (Step::Restore(old), Step::Restore(new)) if old.backup.path == new.backup.path => {
                old.instead_of = old.instead_of.or(new.instead_of);
                old.host = old.host.or(new.host);
                return old.slots.append(&mut new.slots);
            }
            (Step::Revive(old), Step::Revive(new)) if old.lost.id == new.lost.id => {
                return old.slots.append(&mut new.slots);
            }
            (Step::Skip(old, _), Step::Skip(new, _)) if old.path == new.path => return,
            _ => {}
        }
    }
    steps.push(new);
}

impl<'a> Step<'a> {
    /// Whether the step is a failure.
    pub fn is_problem(&self) -> bool {
        !self.is_change() && !matches!(self, Self::Skip(..) | Self::Kept(_))
    }

    /// Whether the step gives a volume to the cluster or to a slot.
    pub fn is_change(&self) -> bool {
        matches!(self, Self::Restore(_) | Self::Revive(_) | Self::Adopt(..))
    }

    /// Returns the slots that the step is about.
    pub fn slots(&self) -> &[ClaimedSlot] {
        match self {
            Self::Restore(Restoration { slots, .. }) | Self::Revive(Revival { slots, .. }) => slots,
            Self::Adopt(_, slot)
            | Self::Lost(_, slot, _)
            | Self::Diverged(slot, ..)
            | Self::NoHost(_, slot, _) => std::slice::from_ref(slot),
            Self::Skip(..) | Self::Kept(_) | Self::Unreadable(_) => &[],
        }
    }

    /// Returns the volume whose place the step's data takes.
    pub fn replaced(&self) -> Option<&'a ClusterVolume> {
        match self {
            Self::Restore(it) => it.instead_of,
            Self::Revive(it) => Some(it.lost),
            _ => None,
        }
    }

    /// Returns the location of a backup that the cluster knows to be newer than the step's data.
    pub fn newer_elsewhere(&self) -> Option<&'a str> {
        let own = match self {
            Self::Restore(it) => it.backup.file.time.as_second(),
            Self::Revive(it) => {
                let considered = it.backup.map(|it| it.file.time.as_second());
                considered.max(it.copy.time.map(|at| at.seconds))?
            }
            _ => return None,
        };
        let last = self.replaced()?.last_backup.as_ref()?;
        let is_newer = last.time?.seconds > own + DATE_TOLERANCE;
        (is_newer && !last.location.is_empty()).then_some(&last.location)
    }

    /// Returns the IDs of the volumes that the step accounts for.
    pub(super) fn volume_ids(&self) -> Vec<&'a String> {
        match self {
            Self::Restore(it) => Vec::from_iter(
                it.instead_of
                    .map(|it| &it.id)
                    .into_iter()
                    .chain([&it.backup.file.id]),
            ),
            Self::Skip(backup, _) | Self::Unreadable(backup) | Self::NoHost(backup, ..) => {
                vec![&backup.file.id]
            }
            Self::Adopt(volume, _) | Self::Lost(volume, ..) => vec![&volume.id],
            Self::Revive(it) => vec![&it.lost.id],
            Self::Kept(_) => Vec::new(),
            Self::Diverged(_, choices, _) => {
                Vec::from_iter(choices.iter().map(|choice| match choice {
                    Data::Volume(volume) | Data::Spare(volume, _) => &volume.id,
                    Data::Backup(backup) => &backup.file.id,
                }))
            }
        }
    }
}
