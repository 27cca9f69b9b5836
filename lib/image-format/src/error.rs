//! Why an archive does not yield an image.

use std::io;
use std::path::PathBuf;

use crate::MAX_JSON;
use crate::platform::PlatformError;

/// An error from reading the images of an archive. A path is one within the archive.
#[derive(Debug, thiserror::Error)]
pub enum ArchiveError {
    /// The archive cannot be read, or its files cannot be written.
    #[error("cannot extract the image archive into {}: {source}", dir.display())]
    Extract {
        /// The directory for the files.
        dir: PathBuf,
        /// The failure.
        source: io::Error,
    },
    /// The archive lacks a file that it refers to.
    #[error(
        "{} is not in the archive; Docker's containerd image store can omit layers that images share: export the image with `docker buildx build --output type=oci,dest=FILE` or `skopeo copy`, and use that archive",
        .0.display()
    )]
    MissingFile(PathBuf),
    /// A manifest, an index or a configuration exceeds [`MAX_JSON`].
    #[error("{}: the file size of {size} bytes exceeds the limit of {MAX_JSON} bytes", path.display())]
    TooLarge {
        /// The file.
        path: PathBuf,
        /// Its size in bytes.
        size: u64,
    },
    /// An extracted file cannot be read.
    #[error("{}: {source}", path.display())]
    Read {
        /// The file.
        path: PathBuf,
        /// The failure.
        source: io::Error,
    },
    /// A file is not the JSON document that it should be.
    #[error("{}: {source}", path.display())]
    Parse {
        /// The file.
        path: PathBuf,
        /// The failure.
        source: serde_json::Error,
    },
    /// The archive is not one of images.
    #[error(
        "the archive contains neither manifest.json nor index.json: create it with `docker save`"
    )]
    NoIndex,
    /// No image in the archive suits the machine.
    #[error("the archive contains no image for this platform")]
    NoImage,
    /// Indexes refer to other indexes beyond the limit.
    #[error("image indexes are nested too deeply")]
    TooDeep,
    /// A blob's digest is not SHA-256.
    #[error("unsupported digest {0:?}")]
    UnsupportedDigest(String),
    /// The requested platform is invalid.
    #[error(transparent)]
    Platform(#[from] PlatformError),
}
