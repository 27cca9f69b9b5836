//! Finds the volume that has taken the place of the one in a backup.
//!
//! A restored volume has a new ID and no record of its origin, so this goes by host and by time.

use std::collections::{BTreeMap, BTreeSet};

use jiff::Timestamp;
use swarm_backup::directory::Stored;
use swarm_backup::selection::is_ready;
use swarm_proto::v1::ClusterVolume;

use crate::volume::locations::Locations;

/// Returns the successor of each backed-up volume that is no longer in use, by the ID of the latter.
/// A volume succeeds at most one other. `files` is newest first within a name.
pub(super) fn successors<'a>(
    known: &'a Locations,
    files: &'a [Stored],
) -> BTreeMap<&'a str, &'a ClusterVolume> {
    let is_lost = |one: &ClusterVolume| known.problem(one).is_some();
    let in_use = |name: &'a str| {
        (known.named(name)).filter(move |one| !is_lost(one) || !one.bindings.is_empty())
    };
    let is_orphan = |file: &&'a Stored| in_use(&file.name).all(|one| one.id != file.id);
    let mut orphans: Vec<&Stored> = files.iter().filter(is_orphan).collect();
    // A backup is usually restored on another host only if its own is gone.
    orphans.sort_by_key(|file| {
        (known.nodes.values()).any(|node| node.hostname() == file.hostname && is_ready(node))
    });
    let mut hosts = BTreeSet::new();
    let (mut found, mut matched) = (BTreeMap::new(), BTreeSet::new());
    let mut assign = |file: &'a Stored, fits: &dyn Fn(&ClusterVolume) -> bool| {
        let free = in_use(&file.name).filter(|one| fits(one) && !matched.contains(&one.id));
        if !found.contains_key(&*file.id)
            && let Some(successor) = free.min_by_key(|one| is_lost(one))
        {
            matched.insert(&successor.id);
            found.insert(&*file.id, successor);
        }
    };
    for &file in &orphans {
        assign(file, &|one| one.hostname == file.hostname);
    }
    // Of the volumes that one host had under a name, only the last can have gone to another host.
    orphans.retain(|&file| hosts.insert((&file.name, &file.hostname)));
    for file in orphans {
        assign(file, &|one| may_be_restored_from(one, file));
    }
    found
}

/// Returns false if the volume is known to be older than the backup.
fn may_be_restored_from(volume: &ClusterVolume, file: &Stored) -> bool {
    let created = volume.details.as_ref().and_then(|known| known.created_at);
    // A date in the future says nothing about the backup's age.
    file.time > Timestamp::now() || created.is_none_or(|at| at.seconds >= file.time.as_second())
}
