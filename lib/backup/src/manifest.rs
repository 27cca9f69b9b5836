//! The description of the volume at the start of an archive.

use std::collections::BTreeMap;
use std::io::{self, BufReader, Read};
use std::path::Path;

use serde::{Deserialize, Serialize};
use swarm_image_format::archive::{Archive, Kind};
use swarm_proto::lineage::{ANCESTORS_MAX, EPOCHS_MAX};
use swarm_proto::v1::{
    ClaimedSlot, EarlierEpoch, HistoryPoint, SlotClaim, VolumeAncestor, VolumeAncestry,
};

/// Name of the archive's first entry.
pub const MANIFEST_FILE: &str = "manifest.json";
/// Maximum size of a manifest, in bytes.
pub const MANIFEST_MAX: u64 = 4 << 20;
/// Base-2 logarithm of the largest zstd window, which the decoder must hold in memory: 16 MiB.
const WINDOW_LOG_MAX: u32 = 24;

/// The format that this version writes, and the newest that it reads.
pub const FORMAT: u32 = 1;

/// What a backup records about its volume. It omits the volume's identity and its driver options,
/// which are secrets.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Manifest {
    /// See [`FORMAT`].
    pub format: u32,
    /// The volume's public ID; empty if the backup does not record it.
    pub id: String,
    /// The volume's name.
    pub name: String,
    /// Hostname of the volume's node.
    pub node: String,
    /// When the backup began, in RFC 3339 format.
    pub time: String,
    /// Bytes of file data without holes, measured shortly before the files were read.
    pub size: u64,
    /// The volume's labels.
    pub labels: BTreeMap<String, String>,
    /// Which deployers may mount the volume, if that was recorded.
    pub ownership: Option<Ownership>,
    /// Absent in the backups of earlier releases.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub lineage: Option<Lineage>,
}

/// The entries of an archive.
pub type Entries<R> = Archive<zstd::Decoder<'static, BufReader<R>>>;

/// The reason why an archive has no usable manifest.
#[derive(Debug, thiserror::Error)]
pub enum ManifestError {
    /// The archive cannot be read.
    #[error("{0}")]
    Damaged(io::Error),
    /// The first entry is not a manifest.
    #[error("the file is not the backup of a volume")]
    Missing,
    /// The archive has this format, which is newer than [`FORMAT`].
    #[error("the backup has format {0}, which needs a newer release")]
    Newer(u32),
}

/// Decompresses an untrusted archive, in bounded memory.
///
/// # Errors
/// Fails if there is no memory for the decoder.
pub fn decompressed<R: Read>(input: R) -> io::Result<zstd::Decoder<'static, BufReader<R>>> {
    let mut decoder = zstd::Decoder::new(input)?;
    decoder.window_log_max(WINDOW_LOG_MAX)?;
    Ok(decoder)
}

impl Manifest {
    /// Reads the manifest of an untrusted archive, and returns it with the entries that follow.
    ///
    /// # Errors
    /// Fails if `input` is not an archive in a known format.
    pub fn read<R: Read>(input: R) -> Result<(Self, Entries<R>), ManifestError> {
        let damaged = ManifestError::Damaged;
        let mut archive = Archive::new(decompressed(input).map_err(damaged)?);
        let first = archive.next_entry().map_err(damaged)?;
        let first = first.filter(|entry| entry.path == Path::new(MANIFEST_FILE));
        let Some(Kind::File {
            size: ..=MANIFEST_MAX,
        }) = first.map(|entry| entry.kind)
        else {
            return Err(ManifestError::Missing);
        };
        let (mut json, mut buffer) = (Vec::new(), [0; 4096]);
        while let Some(piece) = archive.read_piece(&mut buffer).map_err(damaged)? {
            json.extend_from_slice(&buffer[..piece.length]);
            if json.len() as u64 > MANIFEST_MAX {
                return Err(ManifestError::Missing);
            }
        }
        let manifest: Self = serde_json::from_slice(&json).map_err(|_| ManifestError::Missing)?;
        match manifest.format {
            0 => Err(ManifestError::Missing),
            1..=FORMAT => Ok((manifest, archive)),
            newer => Err(ManifestError::Newer(newer)),
        }
    }
}

/// The stored form of a volume's serial number, `VolumeAncestry` and `SlotClaim`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Lineage {
    /// The backup's number. A later backup of the volume has a higher one.
    pub serial: u64,
    first_serial: u64,
    /// Pairs of a volume ID and a serial number.
    ancestors: Vec<(String, u64)>,
    /// Pairs of a service's name and a slot.
    slots: Vec<(String, u64)>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    slot_hostnames: BTreeMap<String, String>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    kept_paths: BTreeMap<String, String>,
    /// The ID of the cluster; empty if the volume's node knew of no slots.
    cluster: String,
    /// Pairs of an epoch and a log index: first the backup's, then the ends of the earlier epochs.
    history: Vec<(u64, u64)>,
}

impl Lineage {
    /// Converts the fields of a volume's record.
    #[must_use]
    pub fn new(serial: u64, ancestry: VolumeAncestry, claim: SlotClaim) -> Self {
        let (ancestors, slots) = (ancestry.ancestors.into_iter(), claim.slots.into_iter());
        let history = claim.as_of.iter().flat_map(|at| {
            let earlier = at.earlier_epochs.iter().map(|it| (it.epoch, it.last_index));
            [(at.epoch, at.index)].into_iter().chain(earlier)
        });
        Self {
            serial,
            first_serial: ancestry.first_serial,
            ancestors: ancestors.map(|it| (it.volume_id, it.serial)).collect(),
            slots: slots.map(|it| (it.service_name, it.slot)).collect(),
            history: history.collect(),
            slot_hostnames: claim.slot_hostnames,
            kept_paths: claim.kept_paths,
            cluster: claim.as_of.map(|at| at.cluster_id).unwrap_or_default(),
        }
    }

    /// Returns the backups from which the volume's data stemmed.
    #[must_use]
    pub fn ancestry(&self) -> VolumeAncestry {
        let ancestors = self.ancestors.iter().take(ANCESTORS_MAX).cloned();
        VolumeAncestry {
            ancestors: ancestors
                .map(|(volume_id, serial)| VolumeAncestor { volume_id, serial })
                .collect(),
            first_serial: self.first_serial,
            slot_hostnames: self.slot_hostnames.clone(),
        }
    }

    /// Returns the slots that used the volume, and when.
    #[must_use]
    pub fn claim(&self) -> SlotClaim {
        let slots = self.slots.iter().cloned();
        let as_of = self
            .history
            .split_first()
            .map(|(&(epoch, index), earlier)| {
                let earlier = earlier.iter().take(EPOCHS_MAX);
                HistoryPoint {
                    cluster_id: self.cluster.clone(),
                    epoch,
                    earlier_epochs: earlier
                        .map(|&(epoch, last_index)| EarlierEpoch { epoch, last_index })
                        .collect(),
                    index,
                }
            });
        SlotClaim {
            slots: slots
                .map(|(service_name, slot)| ClaimedSlot { service_name, slot })
                .collect(),
            as_of,
            kept_paths: self.kept_paths.clone(),
            ..SlotClaim::default()
        }
    }
}

/// The stored form of the API's `VolumeOwnership`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ownership {
    /// The name of a `VolumeAccess` value.
    pub access: String,
    /// The volume's owners.
    pub owners: Vec<Owner>,
}

/// The stored form of the API's `VolumeOwner`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Owner {
    /// Empty if an admin has assigned the owner.
    pub service_id: String,
    /// The labels of that service, or the assigned ones.
    pub labels: BTreeMap<String, String>,
}
