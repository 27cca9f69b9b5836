//! Finds the named volumes that have taken the place of a slot's kept volume.
//!
//! A state from before that change still gives the slot the kept volume, which lacks all later writes.

use std::collections::BTreeSet;

use swarm_proto::image_volumes::is_kept_name;
use swarm_proto::v1::{ClaimedSlot, DataCopy, VolumeBinding};

use crate::inventory::Inventory;

/// The slots, as "SERVICE.SLOT", and the paths at which they have such a volume.
pub(crate) struct Successors<'a>(BTreeSet<(String, &'a str)>);

impl<'a> Successors<'a> {
    /// Reads the records, and those claims of the backups and copies that the state has not seen.
    pub fn of(inventory: &'a Inventory, backups: &'a [DataCopy]) -> Self {
        let bindings = inventory.volumes().flat_map(|it| &it.bindings);
        let recorded = bindings.filter(|it| !it.kept_at.is_empty());
        let recorded = recorded.map(|it| (it.key(), it.kept_at.as_str()));
        let claims = backups
            .iter()
            .chain(inventory.copies())
            .flat_map(|it| &it.claim);
        let cluster = &inventory.cluster;
        let unseen = claims.filter(|it| {
            let mut point = it.as_of.iter();
            point.any(|at| at.cluster_id == cluster.id && !cluster.has_seen(at))
        });
        let claimed = unseen.flat_map(|it| &it.kept_paths);
        let claimed = claimed.map(|(slot, path)| (slot.clone(), path.as_str()));
        Self(recorded.chain(claimed).collect())
    }

    /// Whether `name` is that of a kept volume whose place in the slot such a volume has taken.
    pub fn have_replaced(&self, name: &str, slot: &ClaimedSlot) -> bool {
        let key = VolumeBinding::from(slot.clone()).key();
        let from_slot = self.0.range((key.clone(), "")..);
        let mut own = from_slot.take_while(|(other, _)| *other == key);
        own.any(|(_, path)| is_kept_name(name, path))
    }
}
