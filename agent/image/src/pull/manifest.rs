//! Parses image manifests and indexes, and matches their entries against a platform. Does no I/O.

use serde::Deserialize;
use swarm_proto::v1::Platform;

use crate::config::{ImageConfig, null_is_default};
use crate::platform::Platforms;

/// Maximum number of entries in an index.
const MAX_PLATFORMS: usize = 1024;

/// Why a manifest or an index does not lead to an image.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ManifestError {
    #[error("damaged manifest: {0}")]
    Damaged(serde_json::Error),
    #[error(
        "manifests of schema version {0} are not supported: push the image again with a current builder"
    )]
    OldSchema(u32),
    #[error("the index lists more than {MAX_PLATFORMS} images")]
    TooManyImages,
    #[error("the manifest does not describe an image")]
    NotAnImage,
    #[error("damaged image configuration: {0}")]
    DamagedConfig(serde_json::Error),
}

/// The fields of an image manifest or index that a pull needs.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Manifest {
    #[serde(default = "current_schema")]
    schema_version: u32,
    pub(super) config: Option<Descriptor>,
    pub(super) layers: Option<Vec<Descriptor>>,
    pub(super) manifests: Option<Vec<Descriptor>>,
}

#[derive(Clone, Debug, Deserialize)]
pub(super) struct Descriptor {
    pub digest: String,
    pub size: u64,
    pub platform: Option<ManifestPlatform>,
    /// The locations of a foreign layer, which the registry need not have.
    #[serde(default, deserialize_with = "null_is_default")]
    pub urls: Vec<String>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct ManifestPlatform {
    #[serde(deserialize_with = "null_is_default")]
    architecture: String,
    #[serde(deserialize_with = "null_is_default")]
    os: String,
    #[serde(deserialize_with = "null_is_default")]
    variant: String,
}

fn current_schema() -> u32 {
    2
}

/// The manifest of one image, with its configuration.
pub(super) struct FetchedImage {
    pub digest: String,
    pub bytes: Vec<u8>,
    pub layers: Vec<Descriptor>,
    /// Digest of the configuration.
    pub config: String,
    pub config_bytes: Vec<u8>,
    pub image: ImageConfig,
    /// The indexes that were read to find the image, outermost first.
    pub indexes: Vec<Vec<u8>>,
}

impl Descriptor {
    /// Returns whether this index entry holds statements about an image, such as its provenance.
    pub(super) fn is_attestation(&self) -> bool {
        self.platform.as_ref().is_some_and(|it| it.os == "unknown")
    }

    /// Ranks how well this index entry's platform matches `machine`; lower is better. Entries
    /// without a platform rank last.
    pub(super) fn rank(&self, machine: &Platforms) -> Option<usize> {
        match &self.platform {
            Some(it) => machine.rank(&it.os, &it.architecture, &it.variant),
            None => Some(usize::MAX),
        }
    }
}

impl std::fmt::Display for ManifestPlatform {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}/{}", self.os, self.architecture)?;
        match self.variant.as_str() {
            "" => Ok(()),
            variant => write!(f, "/{variant}"),
        }
    }
}

impl FetchedImage {
    /// Returns the platform in the image configuration.
    pub(super) fn platform(&self) -> ManifestPlatform {
        ManifestPlatform {
            architecture: self.image.architecture.clone(),
            os: self.image.os.clone(),
            variant: self.image.variant.clone().unwrap_or_default(),
        }
    }
}

/// Parses a manifest or an index.
pub(crate) fn parse_manifest(body: &[u8]) -> Result<Manifest, ManifestError> {
    let manifest: Manifest = serde_json::from_slice(body).map_err(ManifestError::Damaged)?;
    if manifest.schema_version != 2 {
        return Err(ManifestError::OldSchema(manifest.schema_version));
    }
    if manifest
        .manifests
        .as_ref()
        .is_some_and(|it| it.len() > MAX_PLATFORMS)
    {
        return Err(ManifestError::TooManyImages);
    }
    Ok(manifest)
}

/// Returns the platforms of an index, or `None` for a single-image manifest. An entry without a
/// platform matches any node.
pub(crate) fn platforms(manifest: &Manifest) -> Option<Vec<Platform>> {
    let mut platforms: Vec<Platform> = Vec::new();
    for entry in manifest.manifests.as_ref()? {
        let declared = entry.platform.clone().unwrap_or_default();
        let platform = Platform {
            architecture: declared.architecture,
            os: declared.os,
        };
        // Skip attestations, whose OS is "unknown", and merge variants of one architecture.
        if platform.os != "unknown" && !platforms.contains(&platform) {
            platforms.push(platform);
        }
    }
    Some(platforms)
}
