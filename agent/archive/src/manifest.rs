//! The description of the volume at the start of an archive.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// Name of the archive's first entry.
pub(crate) const MANIFEST_FILE: &str = "manifest.json";
/// Name of the archive's directory with the volume's files.
pub(crate) const DATA_DIR: &str = "data";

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
