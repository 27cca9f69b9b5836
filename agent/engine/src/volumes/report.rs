//! The report of this node's volumes to the managers.

use std::collections::BTreeSet;
use std::sync::Arc;

use prost::Message as _;
use swarm_proto::defaults::MESSAGE_MAX;
use swarm_proto::v1::{VolumeCopy, VolumeReport, VolumeRole};
use tokio::sync::watch;

use super::{Result, Volumes, directory};
use crate::copies::records;

/// Maximum number of volumes in a report, and of standbys.
const COPIES_MAX: usize = 10_000;
/// Upper bound of the bytes that a field's tag and length add to a message.
const FIELD_OVERHEAD: usize = 8;
/// How often a report is taken if volumes get new names meanwhile.
const TRIES: usize = 4;

impl Volumes {
    /// Returns the report, with the sizes as last measured.
    pub fn report(&self) -> VolumeReport {
        let names = || BTreeSet::from_iter(directory::names(&self.dir));
        let (mut before, mut tries) = (names(), 1);
        loop {
            let (mut report, after) = (self.read_report(), names());
            // A copy that was renamed meanwhile may have been read under neither name.
            if after == before || tries == TRIES {
                report.truncated |= after != before;
                return report;
            }
            (before, tries) = (after, tries + 1);
        }
    }

    fn read_report(&self) -> VolumeReport {
        // A standby becomes a volume, and never the reverse, so in this order none is missed.
        let standbys = self.standbys();
        let mut volumes = self.present();
        volumes.sort_by_key(|volume| volume.anonymous);
        let mut removed = self.tombstones.ids();
        // A crash can leave a tombstone for a volume whose removal did not happen.
        for volume in &volumes {
            if !removed.is_empty() && volume.role() != VolumeRole::Superseded {
                let id = volume.id();
                removed.retain(|removed| *removed != id);
            }
        }
        let (taken, sizes) = (self.taken.lock().clone(), self.sizes.lock().clone());
        let copies = volumes.iter().map(|volume| {
            let size = sizes.get(&volume.name).copied();
            volume.to_copy(taken.contains_key(&volume.name), size)
        });
        let complete = standbys.iter().flat_map(|all| all.values());
        let mut report = fit(complete.map(records::reported_standby), copies, removed);
        report.truncated |= standbys.is_err();
        report
    }

    /// Returns a receiver that is notified whenever the report may have changed.
    pub fn changes(&self) -> watch::Receiver<()> {
        self.changed.subscribe()
    }

    /// Deletes the tombstones of these volume IDs.
    pub async fn acknowledge_removed(self: &Arc<Self>, ids: &[String]) -> Result<()> {
        let ids = ids.to_vec();
        self.change(move |volumes| {
            ids.iter().for_each(|id| volumes.tombstones.remove(id));
            Ok(())
        })
        .await
    }
}

/// Builds a report from as many copies as a gRPC message holds, preferring the first ones.
fn fit(
    standbys: impl Iterator<Item = VolumeCopy>,
    copies: impl Iterator<Item = VolumeCopy>,
    removed: Vec<String>,
) -> VolumeReport {
    let mut report = VolumeReport {
        removed,
        ..VolumeReport::default()
    };
    let mut room = MESSAGE_MAX.saturating_sub(report.encoded_len() + FIELD_OVERHEAD);
    let mut add = |list: &mut Vec<VolumeCopy>, copy: VolumeCopy| match room
        .checked_sub(copy.encoded_len() + FIELD_OVERHEAD)
    {
        Some(rest) if list.len() < COPIES_MAX => {
            room = rest;
            list.push(copy);
        }
        _ => report.truncated = true,
    };
    standbys.for_each(|copy| add(&mut report.standbys, copy));
    copies.for_each(|copy| add(&mut report.copies, copy));
    report
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_report_is_bounded_in_count_and_size() {
        let report = |count, bytes| {
            let copy = VolumeCopy {
                identity: "x".repeat(bytes),
                ..VolumeCopy::default()
            };
            let copies = std::iter::repeat_n(copy, count);
            fit(copies.clone(), copies, vec!["id".to_owned()])
        };
        assert!(!report(COPIES_MAX, 64).truncated);
        let many = report(COPIES_MAX + 1, 64);
        assert!(many.truncated && many.copies.len() == COPIES_MAX);
        assert_eq!(many.standbys.len(), COPIES_MAX);
        let large = report(100, 100_000);
        assert!(large.truncated && large.encoded_len() <= MESSAGE_MAX);
    }
}
