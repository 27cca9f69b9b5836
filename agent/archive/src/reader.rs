//! Reads an archive: first its manifest, then its files.

use std::io::{self, Read};
use std::path::Path;

use swarm_backup::manifest::{Entries, Manifest, ManifestError};

use crate::error::RestoreError;
use crate::unpack::unpack;

/// Maximum bytes of padding after the last entry.
const TRAILER_MAX: u64 = 1 << 20;

/// An archive whose manifest has been read. The archive is untrusted.
pub struct Reader<R> {
    archive: Entries<R>,
    manifest: Manifest,
}

impl<R: Read> Reader<R> {
    /// Reads the manifest.
    ///
    /// # Errors
    /// Fails if `input` is not an archive in a known format.
    pub fn open(input: R) -> Result<Self, RestoreError> {
        match Manifest::read(input) {
            Ok((manifest, archive)) => Ok(Self { archive, manifest }),
            Err(ManifestError::Damaged(error)) => Err(RestoreError::Damaged(error)),
            Err(ManifestError::Missing) => Err(RestoreError::NoManifest),
            Err(ManifestError::Newer(format)) => Err(RestoreError::Newer(format)),
        }
    }

    /// Returns the description of the archived volume.
    pub fn manifest(&self) -> &Manifest {
        &self.manifest
    }

    /// Unpacks the files into the empty directory `target`, which nothing else may use meanwhile.
    /// Succeeds only after the input has ended without an error, and the files are on disk.
    ///
    /// # Errors
    /// Fails if the archive is invalid or the disk is full. The caller must then delete `target`.
    pub fn unpack(mut self, target: &Path) -> Result<(), RestoreError> {
        let failed = |error| RestoreError::Write {
            path: target.to_owned(),
            error,
        };
        // Opened first, so that `syncfs` also reports an error that another sync has reported.
        let dir = std::fs::File::open(target).map_err(failed)?;
        swarm_sys::writeback::skip_past_errors(&dir);
        unpack(&mut self.archive, target)?;
        let mut rest = self.archive.into_inner().take(TRAILER_MAX);
        let trailer = io::copy(&mut rest, &mut io::sink()).map_err(RestoreError::Damaged)?;
        if trailer == TRAILER_MAX {
            let reason = "data follows the end of the archive";
            return Err(RestoreError::Damaged(io::Error::other(reason)));
        }
        nix::unistd::syncfs(dir).map_err(|errno| failed(errno.into()))
    }
}
