//! Reads an archive: first its manifest, then its files.

use std::io::{self, BufReader, Read};
use std::path::Path;

use swarm_image_format::archive::{Archive, Kind};

use crate::error::RestoreError;
use crate::manifest::{FORMAT, MANIFEST_FILE, Manifest};
use crate::unpack::unpack;

/// Maximum size of a manifest, in bytes.
const MANIFEST_MAX: u64 = 4 << 20;
/// Base-2 logarithm of the largest zstd window, which the decoder must hold in memory: 16 MiB.
const WINDOW_LOG_MAX: u32 = 24;
/// Maximum bytes of padding after the last entry.
const TRAILER_MAX: u64 = 1 << 20;

/// An archive whose manifest has been read. The archive is untrusted.
pub struct Reader<R> {
    archive: Archive<zstd::Decoder<'static, BufReader<R>>>,
    manifest: Manifest,
}

impl<R: Read> Reader<R> {
    /// Reads the manifest.
    ///
    /// # Errors
    /// Fails if `input` is not an archive in a known format.
    pub fn open(input: R) -> Result<Self, RestoreError> {
        let damaged = RestoreError::Damaged;
        let mut decoder = zstd::Decoder::new(input).map_err(damaged)?;
        decoder.window_log_max(WINDOW_LOG_MAX).map_err(damaged)?;
        let mut archive = Archive::new(decoder);
        let first = archive.next_entry().map_err(damaged)?;
        let first = first.filter(|entry| entry.path == Path::new(MANIFEST_FILE));
        let Some(Kind::File {
            size: ..=MANIFEST_MAX,
        }) = first.map(|entry| entry.kind)
        else {
            return Err(RestoreError::NoManifest);
        };
        let (mut json, mut buffer) = (Vec::new(), [0; 4096]);
        while let Some(piece) = archive.read_piece(&mut buffer).map_err(damaged)? {
            json.extend_from_slice(&buffer[..piece.length]);
            if json.len() as u64 > MANIFEST_MAX {
                return Err(RestoreError::NoManifest);
            }
        }
        let manifest: Manifest =
            serde_json::from_slice(&json).map_err(|_| RestoreError::NoManifest)?;
        match manifest.format {
            0 => Err(RestoreError::NoManifest),
            1..=FORMAT => Ok(Self { archive, manifest }),
            newer => Err(RestoreError::Newer(newer)),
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
