//! Reads what the backups of volumes say about their data and their slots.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use swarm_backup::destination::Destination;
use swarm_backup::encryption::{Keyring, OpenError};
use swarm_backup::layout::VolumeFile;
use swarm_backup::manifest::Manifest;
use swarm_proto::v1::{SlotClaim, VolumeAncestry};

use crate::backup::inventory::Stored;
use crate::failure::Result;

/// How many of one volume's backups are read, from the newest date on. More than one is needed
/// because a date may be wrong.
const FILES_MAX: usize = 64;
/// How many of those may have their own key, which takes a second to derive.
const KEYS_MAX: usize = 4;

/// A backup of a volume. One of an earlier release, or an unreadable one, has only its file name.
#[derive(Clone, Debug, Default)]
pub struct Backup {
    pub file: VolumeFile,
    /// Within the destination.
    pub path: String,
    /// Higher for a later date; dates in the future come first.
    pub rank: i64,
    pub serial: u64,
    pub ancestry: VolumeAncestry,
    pub claim: SlotClaim,
    /// Whether it is damaged, or has another passphrase.
    pub is_unreadable: bool,
}

/// Reads the backups among `files`, which are newest first within a name, and keeps that order.
pub async fn read(
    destination: &Destination,
    files: &[Stored<VolumeFile>],
    keys: &Arc<Keyring>,
) -> Result<Vec<Backup>> {
    let (mut backups, mut series) = (Vec::new(), BTreeMap::<_, (usize, usize)>::new());
    for (rank, stored) in (0..).map(|at: i64| -at).zip(files) {
        let (read, derived) = series.entry(&stored.file.id).or_default();
        if *read >= FILES_MAX || *derived >= KEYS_MAX {
            continue;
        }
        let before = keys.derivations();
        // An unreadable backup still counts, so that its restore fails and no older one is used.
        let found = match manifest(destination, &stored.path, keys).await {
            // A schedule has deleted it since.
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            Err(error) => {
                return Err(
                    format!("cannot read {}: {error}", destination.show(&stored.path)).into(),
                );
            }
            Ok(found) => found,
        };
        (*read, *derived) = (*read + 1, *derived + keys.derivations() - before);
        let is_unreadable = found.is_none();
        let lineage = found.and_then(|it| it.lineage).unwrap_or_default();
        backups.push(Backup {
            file: stored.file.clone(),
            path: stored.path.clone(),
            rank,
            serial: lineage.serial,
            ancestry: lineage.ancestry(),
            claim: lineage.claim(),
            is_unreadable,
        });
    }
    Ok(backups)
}

/// Returns the manifest of an encrypted backup; `None` if it is damaged, or has another passphrase.
pub async fn manifest(
    destination: &Destination,
    path: &str,
    keys: &Arc<Keyring>,
) -> io::Result<Option<Manifest>> {
    let (file, keys) = (destination.open(path).await?, Arc::clone(keys));
    let read = move || match keys.open(file) {
        Ok(archive) => Ok(Manifest::read(archive).ok().map(|(manifest, _)| manifest)),
        Err(OpenError::Io(error)) => Err(error),
        Err(_) => Ok(None),
    };
    tokio::task::spawn_blocking(read).await?
}
