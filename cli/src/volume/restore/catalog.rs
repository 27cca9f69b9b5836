//! Reads what the backups of volumes say about their data and their slots.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use jiff::Timestamp;
use swarm_backup::destination::Destination;
use swarm_backup::encryption::OpenError;
use swarm_backup::inventory::Stored;
use swarm_backup::layout::{VolumeFile, is_from_the_future};
use swarm_backup::manifest::{Lineage, Manifest};
use swarm_proto::v1::{CopyState, DataCopy, VolumeAncestry};

use crate::failure::Result;
use crate::keys::Keys;

/// How many of one volume's backups are read, from the newest date on. More than one is needed
/// because a date may be wrong.
const FILES_MAX: usize = 64;
/// How many of those may have their own key, which takes a second to derive.
const KEYS_MAX: usize = 4;

/// A backup of a volume in a destination.
#[derive(Clone, Debug)]
pub struct Backup {
    /// Within the destination.
    pub path: String,
    /// One of an earlier release, or an unreadable one, has only what its file name says.
    pub copy: DataCopy,
}

/// Describes the backup of `file`, which users know as `shown`.
pub fn describe(file: &VolumeFile, shown: String, lineage: Option<Lineage>) -> DataCopy {
    let lineage = lineage.unwrap_or_default();
    let claim = lineage.claim();
    DataCopy {
        state: CopyState::Backup.into(),
        volume_id: file.id.clone(),
        volume_name: file.name.clone(),
        hostname: file.hostname.clone(),
        name: shown,
        serial: Some(lineage.serial).filter(|it| *it > 0),
        ancestry: Some(VolumeAncestry {
            slot_hostnames: BTreeMap::new(),
            ..lineage.ancestry()
        }),
        claim: Some(claim),
        time: Some(swarm_proto::time::from_jiff(file.time)),
        misdated: is_from_the_future(file.time, Timestamp::now()),
        ..DataCopy::default()
    }
}

/// Reads the backups among `files`, which are newest first within a name, and keeps that order.
pub async fn read(
    destination: &Destination,
    files: &[Stored<VolumeFile>],
    keys: &Arc<Keys>,
) -> Result<Vec<Backup>> {
    let (mut backups, mut series) = (Vec::new(), BTreeMap::<_, (usize, usize)>::new());
    for stored in files {
        let (read, derived) = series.entry(&stored.file.id).or_default();
        if *read >= FILES_MAX || *derived >= KEYS_MAX {
            continue;
        }
        let before = keys.archives.derivations();
        // An unreadable backup still counts, so that its restore fails and no older one is used.
        let found = match manifest(destination, &stored.path, keys).await {
            // A schedule has deleted it since.
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            Err(error) if error.kind() == io::ErrorKind::HostUnreachable => {
                let file = destination.show(&stored.path);
                return Err(format!("cannot read {file}: {error}").into());
            }
            found => found,
        };
        (*read, *derived) = (*read + 1, *derived + keys.archives.derivations() - before);
        let problem = found.as_ref().err().map(ToString::to_string);
        let lineage = found.ok().and_then(|it| it.lineage);
        backups.push(Backup {
            path: stored.path.clone(),
            copy: DataCopy {
                problem: problem.unwrap_or_default(),
                ..describe(&stored.file, destination.show(&stored.path), lineage)
            },
        });
    }
    Ok(backups)
}

/// Returns the manifest of an encrypted backup.
async fn manifest(destination: &Destination, path: &str, keys: &Arc<Keys>) -> io::Result<Manifest> {
    let (file, keys) = (destination.open(path).await?, Arc::clone(keys));
    let damaged = || io::Error::other("it is damaged, or has another passphrase");
    let read = move || match keys.archives.open(file) {
        Ok(archive) => Ok(Manifest::read(archive).map_err(|_| damaged())?.0),
        Err(OpenError::Io(error)) => Err(error),
        Err(_) => Err(damaged()),
    };
    tokio::task::spawn_blocking(read).await?
}
