//! The order of events in a cluster's history, and what a volume's record says about its origin.
//!
//! A restore of an earlier state forks the history, so the order is partial: of two points on
//! different branches, neither has seen the other. No clock is involved.

use std::time::Duration;

use crate::mount;
use crate::v1::{
    ClaimedSlot, Cluster, ClusterVolume, EarlierEpoch, HistoryPoint, SlotClaim, VolumeAncestor,
    VolumeAncestry, VolumeBinding, VolumeScope,
};

/// Maximum length of a path in a claim.
const PATH_MAX: usize = 4096;

/// An upper bound on log entries per second, used to derive an epoch's first log index from the
/// current time. Such indexes stay below 2^53, the largest exact integer in JSON, until the year 2242.
pub const ENTRIES_PER_SECOND: u64 = 1 << 20;
/// Maximum number of earlier epochs that a cluster remembers.
pub const EPOCHS_MAX: usize = 16;
/// Maximum number of restored backups that a volume remembers.
pub const ANCESTORS_MAX: usize = 16;

impl HistoryPoint {
    /// Whether `other` is this point or lies in its past.
    #[must_use]
    pub fn has_seen(&self, other: &Self) -> bool {
        let earlier = self
            .earlier_epochs
            .iter()
            .map(|it| (it.epoch, it.last_index));
        let mut ends = earlier.chain([(self.epoch, self.index)]);
        self.cluster_id == other.cluster_id
            && ends.any(|(epoch, last)| epoch == other.epoch && other.index <= last)
    }
}

impl Cluster {
    /// Returns the point at `index` in the current epoch.
    #[must_use]
    pub fn point(&self, index: u64) -> HistoryPoint {
        HistoryPoint {
            cluster_id: self.id.clone(),
            epoch: self.epoch,
            earlier_epochs: self.earlier_epochs.clone(),
            index,
        }
    }

    /// Whether this state includes everything that happened up to `point`.
    #[must_use]
    pub fn has_seen(&self, point: &HistoryPoint) -> bool {
        self.point(u64::MAX).has_seen(point)
    }

    /// Whether the log index `version` belongs to this state's history, rather than to a branch that
    /// a restore has cut off.
    #[must_use]
    pub fn has_seen_index(&self, version: u64) -> bool {
        let mut earlier = self.earlier_epochs.iter();
        version >= self.epoch || earlier.any(|it| (it.epoch..=it.last_index).contains(&version))
    }

    /// Returns when the cluster was last restored from a backup, as a time since the Unix epoch;
    /// zero if it never was.
    #[must_use]
    pub fn restored_at(&self) -> Duration {
        Duration::from_secs(self.restored_in.div_ceil(ENTRIES_PER_SECOND))
    }

    /// Whether what was written at the log index `version` has come with a restored backup.
    #[must_use]
    pub fn was_restored(&self, version: u64) -> bool {
        version < self.restored_in
    }

    /// Returns the last point at which the volume's bindings are known to have been current. Until
    /// its node has confirmed a restored record, that is before the restore.
    #[must_use]
    pub fn point_of(&self, volume: &ClusterVolume) -> HistoryPoint {
        let mut point = self.point(volume.version());
        if volume.epoch < self.epoch {
            let mut earlier = self.earlier_epochs.iter();
            let own = earlier.find(|it| it.epoch == volume.epoch);
            point.index = own.map_or(0, |it| it.last_index.min(point.index));
            point.epoch = volume.epoch;
            point.earlier_epochs.retain(|it| it.epoch < volume.epoch);
        }
        point
    }

    /// Returns [`Self::earlier_epochs`] for an epoch that continues from this state at `index`.
    #[must_use]
    pub fn epochs_until(&self, index: u64) -> Vec<EarlierEpoch> {
        let own = EarlierEpoch {
            epoch: self.epoch,
            last_index: index,
        };
        let all = [own].into_iter().chain(self.earlier_epochs.iter().copied());
        all.take(EPOCHS_MAX).collect()
    }
}

impl VolumeAncestry {
    /// Returns the ancestry of the data that is restored from `backup`, whose own ancestry this is.
    #[must_use]
    pub fn through(&self, backup: VolumeAncestor) -> Self {
        let first_serial = backup.serial.saturating_add(1);
        let all = [backup].into_iter().chain(self.ancestors.iter().cloned());
        Self {
            ancestors: all.take(ANCESTORS_MAX).collect(),
            first_serial,
            slot_hostnames: self.slot_hostnames.clone(),
        }
    }

    /// Whether the data stems from this backup, or from a later one of the same volume.
    #[must_use]
    pub fn includes(&self, volume_id: &str, serial: u64) -> bool {
        self.ancestors
            .iter()
            .any(|it| it.volume_id == volume_id && serial <= it.serial)
    }
}

impl ClusterVolume {
    /// Returns the backups from which the volume's data stems. An earlier release recorded only the
    /// volume of the last one.
    #[must_use]
    pub fn ancestry(&self) -> VolumeAncestry {
        let Some(details) = &self.details else {
            return VolumeAncestry::default();
        };
        details.ancestry.clone().unwrap_or_else(|| {
            let origin = (!details.restored_from.is_empty()).then(|| VolumeAncestor {
                volume_id: details.restored_from.clone(),
                serial: 0,
            });
            VolumeAncestry {
                slot_hostnames: Default::default(),
                ancestors: origin.into_iter().collect(),
                first_serial: 0,
            }
        })
    }

    /// Whether this volume has no slots, while those that it or its origin had use `used` now.
    #[must_use]
    pub fn has_diverged_from(&self, used: &Self) -> bool {
        let (Some(old), Some(new)) = (&self.details, &used.details) else {
            return false;
        };
        // Moving and reviving a volume keep its time of creation.
        let ancestry = used.ancestry();
        // The slots may have got the backup of another volume, such as the kept one before this.
        let gave_way_to_backup =
            self.displaced && old.last_used_at.is_some() && !ancestry.ancestors.is_empty();
        let is_related = gave_way_to_backup
            || ancestry.includes(&self.id, 0)
            || (old.last_used_at.is_some()
                && self
                    .ancestry()
                    .ancestors
                    .iter()
                    .any(|it| ancestry.includes(&it.volume_id, 0)))
            || self
                .former_slots
                .iter()
                .any(|slot| used.binding(slot).is_some())
            || (old.created_at.is_some() && old.created_at == new.created_at);
        is_related
            && self.bindings.is_empty()
            && used.bindings.iter().any(|binding| !binding.disputed)
            && self.scope() == VolumeScope::Local
    }

    /// Returns the slot's binding to this volume, if it has one.
    #[must_use]
    pub fn binding(&self, slot: &ClaimedSlot) -> Option<&VolumeBinding> {
        self.bindings.iter().find(|binding| binding.is(slot))
    }

    /// Returns the unsigned claim that the volume had its slots at `as_of`.
    #[must_use]
    pub fn claim(&self, as_of: HistoryPoint) -> SlotClaim {
        let settled = self.bindings.iter().filter(|binding| !binding.disputed);
        let kept = settled.clone().filter(|it| !it.kept_at.is_empty());
        SlotClaim {
            kept_paths: kept.map(|it| (it.key(), it.kept_at.clone())).collect(),
            slots: settled.map(VolumeBinding::claimed).collect(),
            as_of: Some(as_of),
            slot_hostnames: self.slot_hostnames.clone(),
            hostname: self.hostname.clone(),
            ..SlotClaim::default()
        }
    }

    /// Gives the bindings the [`SlotClaim::kept_paths`] that a lost state had.
    pub fn restore_kept_paths(&mut self, claim: &SlotClaim) {
        for binding in self.bindings.iter_mut().filter(|it| it.kept_at.is_empty()) {
            let path = claim.kept_paths.get(&binding.key());
            if let Some(path) =
                path.filter(|it| it.len() <= PATH_MAX && mount::target(it).is_some())
            {
                binding.kept_at.clone_from(path);
            }
        }
    }
}

impl VolumeBinding {
    /// Returns the slot's key in [`SlotClaim::kept_paths`].
    #[must_use]
    pub fn key(&self) -> String {
        format!("{}.{}", self.service_name, self.slot)
    }

    /// Whether this is a binding of `slot`.
    #[must_use]
    pub fn is(&self, slot: &ClaimedSlot) -> bool {
        self.slot == slot.slot && self.service_name == slot.service_name
    }

    /// Returns the binding's slot.
    #[must_use]
    pub fn claimed(&self) -> ClaimedSlot {
        ClaimedSlot {
            service_name: self.service_name.clone(),
            slot: self.slot,
        }
    }
}

impl From<ClaimedSlot> for VolumeBinding {
    fn from(ClaimedSlot { service_name, slot }: ClaimedSlot) -> Self {
        Self {
            service_name,
            slot,
            ..Self::default()
        }
    }
}

impl SlotClaim {
    /// Whether a node that has stored this claim need not store `newer`, which says the same at a
    /// later index.
    #[must_use]
    pub fn says_the_same(&self, newer: &Self) -> bool {
        let epoch = |claim: &Self| claim.as_of.clone().map(|at| (at.cluster_id, at.epoch));
        self.slots == newer.slots
            && self.slot_hostnames == newer.slot_hostnames
            && self.kept_paths == newer.kept_paths
            && self.hostname == newer.hostname
            && self.signer == newer.signer
            && epoch(self) == epoch(newer)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn restored(from: &Cluster, index: u64, epoch: u64) -> Cluster {
        Cluster {
            epoch,
            earlier_epochs: from.epochs_until(index),
            ..from.clone()
        }
    }

    #[test]
    fn a_restored_state_has_seen_only_what_led_to_its_backup() {
        let first = Cluster::default();
        let (second, sibling) = (restored(&first, 10, 100), restored(&first, 20, 200));
        let third = restored(&second, 110, 300);
        assert!(third.has_seen(&first.point(10)) && third.has_seen(&second.point(110)));
        for unseen in [first.point(11), second.point(111), sibling.point(200)] {
            assert!(!third.has_seen(&unseen) && !unseen.has_seen(&third.point(300)));
        }
        let other = Cluster {
            id: "other".to_owned(),
            ..Cluster::default()
        };
        assert!(!first.has_seen(&other.point(1)));
    }
}
