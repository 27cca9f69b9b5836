//! The parts of images.

use std::io::Write as _;

use sha2::{Digest as _, Sha256};

/// Returns the digest of `bytes`, as "sha256:…".
pub fn digest(bytes: &[u8]) -> String {
    format!("sha256:{}", hex::encode(Sha256::digest(bytes)))
}

/// Returns Docker's name for this machine's architecture.
pub fn architecture() -> &'static str {
    match std::env::consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        other => other,
    }
}

/// One layer, packed as a registry serves it.
#[derive(Clone)]
pub struct Layer {
    /// The blob.
    pub packed: Vec<u8>,
    /// The digest of the uncompressed archive.
    pub diff_id: String,
    /// The media type.
    pub kind: &'static str,
}

impl Layer {
    /// Compresses a tar archive with gzip.
    pub fn gzip(archive: &[u8]) -> Self {
        let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
        encoder.write_all(archive).unwrap();
        let packed = encoder.finish().unwrap();
        let kind = "application/vnd.oci.image.layer.v1.tar+gzip";
        Self {
            packed,
            diff_id: digest(archive),
            kind,
        }
    }

    /// Compresses a tar archive with zstd.
    pub fn zstd(archive: &[u8]) -> Self {
        let packed = zstd::encode_all(archive, 1).unwrap();
        let kind = "application/vnd.oci.image.layer.v1.tar+zstd";
        Self {
            packed,
            diff_id: digest(archive),
            kind,
        }
    }

    /// Leaves a tar archive uncompressed.
    pub fn plain(archive: &[u8]) -> Self {
        let kind = "application/vnd.oci.image.layer.v1.tar";
        Self {
            packed: archive.to_vec(),
            diff_id: digest(archive),
            kind,
        }
    }
}
