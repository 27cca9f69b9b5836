//! Decides which data a slot gets, from all that is known about the volumes of one name. Pure.
//!
//! A restore and a node's return both call [`decide`]. `docs/internals/volumes.md` has the rules.

use std::collections::BTreeSet;

use crate::v1::{ClaimedSlot, Cluster, ClusterVolume, HistoryPoint, VolumeAncestry};

/// What one record, copy or backup of a volume shows about one slot.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Evidence {
    /// The ID of the volume.
    pub volume_id: String,
    /// Whether it has the data.
    pub source: Source,
    /// The backups from which that data stems.
    pub ancestry: VolumeAncestry,
    /// Whether the slot used the volume.
    pub has_slot: bool,
    /// When that was so; `None` if it is unknown.
    pub as_of: Option<HistoryPoint>,
    /// Whether an admin gave the volume to the slot.
    pub choice: Choice,
}

/// Where the data of a piece of [`Evidence`] is.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Source {
    /// On a node that cannot be reached, or nowhere.
    #[default]
    Lost,
    /// On a Ready node.
    Available,
    /// In a backup.
    Backup {
        /// Its number among the volume's backups; 0 if an earlier release wrote it.
        serial: u64,
        /// Its rank by date, higher for later ones. Only orders backups without a serial number.
        date: i64,
    },
    /// In a standby or a superseded copy on a Ready node.
    Superseded {
        /// It is newer than the volume's backups up to this number, and older than the others.
        serial: u64,
        /// As for a backup.
        date: i64,
    },
}

/// Whether an admin has chosen a volume for a slot.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Choice {
    /// No admin has.
    #[default]
    None,
    /// Before the cluster's last restore, which may have lost a later choice.
    Earlier,
    /// Since that restore.
    Current,
}

/// The data that a slot gets. The numbers are indexes of the evidence.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// Nothing shows that the slot had a volume.
    Unused,
    /// The copy or the backup with the newest data.
    Use(usize),
    /// The volume with the newest data is lost, and has no backup.
    Lost(usize),
    /// An admin must choose among these. If there is only one, the slot has left it for a volume of
    /// which nothing is known.
    Diverged(Vec<usize>),
}

impl Evidence {
    /// Returns what the cluster's record says. For a global slot, the caller has checked the host.
    #[must_use]
    pub fn of_record(
        cluster: &Cluster,
        volume: &ClusterVolume,
        slot: &ClaimedSlot,
        is_available: bool,
    ) -> Self {
        let binding = volume.binding(slot);
        Self {
            volume_id: volume.id.clone(),
            source: if is_available {
                Source::Available
            } else {
                Source::Lost
            },
            ancestry: volume.ancestry(),
            has_slot: binding.is_some(),
            // A record without the slot does not say since when it has lacked it.
            as_of: binding.map(|_| cluster.point_of(volume)),
            choice: match binding.and_then(|it| it.chosen_in) {
                None => Choice::None,
                Some(epoch) if epoch == cluster.epoch => Choice::Current,
                Some(_) => Choice::Earlier,
            },
        }
    }

    /// Returns what all `records` of one name say, in their order. For a global slot, they are those
    /// of its host.
    pub fn of_records(
        cluster: &Cluster,
        records: &[&ClusterVolume],
        slot: &ClaimedSlot,
        is_available: impl Fn(&ClusterVolume) -> bool,
    ) -> Vec<Self> {
        let is_disputed = |it: &&ClusterVolume| it.binding(slot).is_some_and(|it| it.disputed);
        let is_rival = |it: &&ClusterVolume| it.former_slots.contains(slot);
        let (has_dispute, has_rival) = (
            records.iter().any(is_disputed),
            records.iter().any(is_rival),
        );
        let one = |volume: &&ClusterVolume| {
            let mut evidence = Self::of_record(cluster, volume, slot, is_available(volume));
            if has_dispute && (is_disputed(volume) || is_rival(volume)) {
                // Without a rival, the dispute means that the slot is known to have left the volume.
                (evidence.has_slot, evidence.as_of) = (has_rival, None);
                evidence.choice = Choice::None;
            }
            evidence
        };
        records.iter().map(one).collect()
    }

    fn is_backup(&self) -> bool {
        matches!(self.source, Source::Backup { .. })
    }

    /// Whether this is from a later point in the same history.
    fn follows(&self, other: &Self) -> bool {
        let points = self.as_of.as_ref().zip(other.as_of.as_ref());
        points.is_some_and(|(own, other)| own.has_seen(other) && !other.has_seen(own))
    }

    /// Whether this shows that `other` no longer says which volume the slot uses.
    fn supersedes(&self, other: &Self) -> bool {
        let stems_from_it = matches!(other.source, Source::Backup { serial, .. }
            if self.ancestry.includes(&other.volume_id, serial));
        if self.volume_id == other.volume_id {
            self.follows(other)
        } else {
            let prevails = self.choice == Choice::Current || stems_from_it;
            self.has_slot && (self.follows(other) || (prevails && !other.follows(self)))
        }
    }
}

/// Decides which data a slot gets.
#[must_use]
pub fn decide(evidence: &[Evidence]) -> Verdict {
    decide_among(evidence, &Vec::from_iter(0..evidence.len()))
}

fn decide_among(all: &[Evidence], among: &[usize]) -> Verdict {
    let volumes =
        |found: &[usize]| BTreeSet::from_iter(found.iter().map(|at| &*all[*at].volume_id));
    let choices = |ids: BTreeSet<&str>| {
        let best = ids
            .into_iter()
            .map(|id| data_of(all, id).unwrap_or_else(|lost| lost));
        Verdict::Diverged(best.collect())
    };
    let current = volumes(&unsuperseded(all, among));
    let winner = match Vec::from_iter(current.iter().copied())[..] {
        [winner] => winner,
        [] => {
            let former = among.iter().copied().filter(|at| all[*at].has_slot);
            return match volumes(&Vec::from_iter(former)) {
                former if former.is_empty() => Verdict::Unused,
                former => choices(former),
            };
        }
        _ => return choices(current),
    };
    let (own, others): (Vec<usize>, Vec<usize>) =
        among.iter().partition(|at| all[**at].volume_id == winner);
    let began_empty = own
        .iter()
        .map(|at| &all[*at])
        .all(|it| it.choice == Choice::None && it.ancestry.ancestors.is_empty());
    let mut displaced = unsuperseded(all, &others);
    displaced.retain(|at| began_empty && all[*at].is_backup());
    match data_of(all, winner) {
        // A volume that merely appeared in the slot must not pass for the data of a backup.
        Ok(copy) if !displaced.is_empty() && !all[copy].is_backup() => {
            displaced.push(copy);
            choices(volumes(&displaced))
        }
        Ok(data) => Verdict::Use(data),
        Err(_) if !displaced.is_empty() => decide_among(all, &others),
        Err(lost) => Verdict::Lost(lost),
    }
}

/// Returns those of `among` that have the slot, and that no other supersedes.
fn unsuperseded(all: &[Evidence], among: &[usize]) -> Vec<usize> {
    let is_superseded = |one: &Evidence| among.iter().any(|other| all[*other].supersedes(one));
    let found = among.iter().copied();
    found
        .filter(|at| all[*at].has_slot && !is_superseded(&all[*at]))
        .collect()
}

/// Returns the evidence with the newest data of a volume: its available copy, its last backup or
/// superseded copy, or the backup that it was restored from.
///
/// # Errors
/// If there is no data, returns the first evidence of the volume.
pub fn data_of(all: &[Evidence], volume_id: &str) -> Result<usize, usize> {
    let own = || {
        all.iter()
            .enumerate()
            .filter(|(_, it)| it.volume_id == volume_id)
    };
    if let Some((copy, _)) = own().find(|(_, it)| it.source == Source::Available) {
        return Ok(copy);
    }
    let ancestry = own().map(|(_, it)| &it.ancestry);
    let ancestry = ancestry.max_by_key(|it| (it.first_serial, it.ancestors.len()));
    let (first, ancestors) = ancestry.map_or((0, &[][..]), |it| (it.first_serial, &it.ancestors));
    let since_restore = last_backup(all, volume_id, |serial| serial >= first || serial == 0);
    let restored = || {
        let mut ancestors = ancestors.iter();
        ancestors.find_map(|it| last_backup(all, &it.volume_id, |serial| serial <= it.serial))
    };
    // Retention may have deleted the backup that was restored, and left later ones.
    let any = || {
        let mut ids = ancestors.iter().map(|it| &*it.volume_id).chain([volume_id]);
        ids.find_map(|id| last_backup(all, id, |_| true))
    };
    let found = since_restore.or_else(restored).or_else(any);
    found.ok_or_else(|| own().next().map_or(0, |(at, _)| at))
}

/// Returns the last of the volume's backups and superseded copies whose serial number `fits`.
fn last_backup(all: &[Evidence], volume_id: &str, fits: impl Fn(u64) -> bool) -> Option<usize> {
    let own = all
        .iter()
        .enumerate()
        .filter(|(_, it)| it.volume_id == volume_id);
    let ranked = own.filter_map(|(at, it)| match it.source {
        Source::Backup { serial, date } => Some((serial, false, date, at)),
        Source::Superseded { serial, date } => Some((serial, true, date, at)),
        Source::Lost | Source::Available => None,
    });
    let (numbered, unnumbered): (Vec<_>, Vec<_>) = ranked
        .filter(|(serial, ..)| fits(*serial))
        .partition(|(serial, is_copy, ..)| *serial > 0 || *is_copy);
    // A node may have been rolled back to a release without serial numbers.
    let last = [unnumbered, numbered].map(|some| some.into_iter().max());
    let last = last.into_iter().flatten().max_by_key(|(.., date, _)| *date);
    last.map(|(.., at)| at)
}

#[cfg(test)]
mod tests;
