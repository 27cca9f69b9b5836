//! The steps of a restore.

use swarm_proto::v1::{BackupRecord, ClaimedSlot, ClusterVolume, CopyState, DataCopy};

use crate::history::date;

/// By how many seconds a backup's file name and its record may differ.
const DATE_TOLERANCE: i64 = 5;

/// What to do about one volume.
#[derive(Debug)]
pub(crate) enum Step<'a> {
    Give(Giving<'a>),
    Skip(&'a DataCopy, Skip<'a>),
    /// An older or a diverged copy of a lost volume.
    Kept(&'a DataCopy),
    /// The volume has no backup, and no copy that could be used now. These copies cannot.
    Lost(&'a ClusterVolume, ClaimedSlot, Vec<&'a DataCopy>),
    /// The volume has no copy at all, but began with the files of the kept volume in this backup.
    OnlyPredecessor(&'a ClusterVolume, ClaimedSlot, &'a DataCopy),
    /// The newest backup of its name cannot be read.
    Unreadable(&'a DataCopy),
    /// An admin must choose. The volume is the one that the slot is bound to.
    Diverged(ClaimedSlot, Vec<&'a DataCopy>, Option<&'a ClusterVolume>),
    /// The slot belongs to a global service, and no Ready node has this hostname.
    NoHost(&'a DataCopy, ClaimedSlot, &'a str),
}

/// A copy that becomes a volume, or is one, and the slots that get it.
#[derive(Debug)]
pub(crate) struct Giving<'a> {
    /// The name of that volume.
    pub name: &'a str,
    pub source: &'a DataCopy,
    pub slots: Vec<ClaimedSlot>,
    /// The volume that those slots are bound to.
    pub instead_of: Option<&'a ClusterVolume>,
    /// The host of the global slots among them.
    pub host: Option<&'a str>,
    /// The ID of the only node on which the volume can be.
    pub node_id: Option<&'a str>,
    /// The copies that may be newer than `source`.
    pub newer: Vec<&'a DataCopy>,
    /// The last backup of `instead_of`, if it may be newer too and the location lacks it.
    pub unseen: Option<&'a BackupRecord>,
    /// Whether the user has yet to decide against those.
    pub needs_choice: bool,
    /// The newest backup, if `source` is none.
    pub backup: Option<&'a DataCopy>,
}

#[derive(Debug, PartialEq)]
pub(crate) enum Skip<'a> {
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

impl<'a> Giving<'a> {
    /// Makes a volume of `source`, for no slot.
    pub fn of(source: &'a DataCopy) -> Self {
        Self {
            name: &source.volume_name,
            source,
            slots: Vec::new(),
            instead_of: None,
            host: None,
            node_id: None,
            newer: Vec::new(),
            unseen: None,
            needs_choice: false,
            backup: None,
        }
    }

    /// Returns the last backup that the cluster has recorded, if it is not among `backups` and may be newer
    /// than the source.
    pub fn newer_elsewhere(&self, backups: &[DataCopy]) -> Option<&'a BackupRecord> {
        let (holder, source) = (self.instead_of?, self.source);
        let last = holder.last_backup.as_ref()?;
        let recorded = last.time?;
        // A restored volume's record is that of the backup which it stems from.
        let own = backups
            .iter()
            .filter(|it| it.volume_id == holder.id || it.volume_id == source.volume_id);
        let is_seen = own
            .filter_map(|it| it.time)
            .any(|at| at.seconds.saturating_add(DATE_TOLERANCE) >= recorded.seconds);
        let may_be_newer = match source.time {
            Some(at) => (recorded.seconds, recorded.nanos) > (at.seconds, at.nanos),
            None => source.state() != CopyState::Volume,
        };
        (may_be_newer && !is_seen).then_some(last)
    }

    /// Returns the backup that is newer than the source, and is not used.
    pub fn newer_backup(&self) -> Option<&'a DataCopy> {
        self.backup
            .filter(|it| match (it.serial, self.source.serial) {
                (Some(backup), Some(source)) => backup > source,
                _ => self.source.time.is_some() && date(it) > date(self.source),
            })
    }
}

/// Adds a step, or its slots to the one with the same data.
pub(crate) fn merge<'a>(steps: &mut Vec<Step<'a>>, mut new: Step<'a>) {
    for step in &mut *steps {
        match (&mut *step, &mut new) {
            (Step::Give(old), Step::Give(new)) if old.source.key() == new.source.key() => {
                old.instead_of = old.instead_of.or(new.instead_of);
                old.host = old.host.or(new.host);
                old.node_id = old.node_id.or(new.node_id);
                old.needs_choice |= new.needs_choice;
                new.newer.retain(|it| !old.newer.contains(it));
                old.newer.append(&mut new.newer);
                return old.slots.append(&mut new.slots);
            }
            // After a rename, the volume also has the slot of a service that no longer exists.
            (Step::Skip(old, _), Step::Give(given)) if old.key() == given.source.key() => {
                *step = new;
                return;
            }
            (Step::Give(Giving { source: old, .. }) | Step::Skip(old, _), Step::Skip(new, _))
                if old.key() == new.key() =>
            {
                return;
            }
            _ => {}
        }
    }
    steps.push(new);
}

impl<'a> Step<'a> {
    /// Returns the slots that the step is about.
    pub fn slots(&self) -> &[ClaimedSlot] {
        match self {
            Self::Give(it) => &it.slots,
            Self::Lost(_, slot, _)
            | Self::OnlyPredecessor(_, slot, _)
            | Self::Diverged(slot, ..)
            | Self::NoHost(_, slot, _) => std::slice::from_ref(slot),
            Self::Skip(..) | Self::Kept(_) | Self::Unreadable(_) => &[],
        }
    }

    /// Returns the IDs of the volumes that the step accounts for.
    pub fn volume_ids(&self) -> Vec<&'a String> {
        match self {
            Self::Give(it) => {
                let replaced = it.instead_of.map(|it| &it.id);
                replaced.into_iter().chain([&it.source.volume_id]).collect()
            }
            Self::Skip(copy, _) | Self::Unreadable(copy) | Self::NoHost(copy, ..) => {
                vec![&copy.volume_id]
            }
            Self::Lost(volume, ..) | Self::OnlyPredecessor(volume, ..) => vec![&volume.id],
            Self::Kept(_) => Vec::new(),
            Self::Diverged(_, choices, _) => choices.iter().map(|it| &it.volume_id).collect(),
        }
    }
}
