//! The archive in the backup of a volume: a POSIX (pax) tar stream, compressed with zstd.
//!
//! Its first entry is `manifest.json`, and the volume's files follow under `data/` in depth-first
//! order. [`write()`] creates an archive and [`Reader`] unpacks one; `swarm-backup` encrypts it.
//! All functions block.

mod error;
mod reader;
#[cfg(test)]
mod tests;
mod unpack;

use std::fs::File;
use std::io::{self, Write};
use std::os::fd::OwnedFd;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};

use swarm_backup::manifest::{MANIFEST_FILE, MANIFEST_MAX, Manifest};
use swarm_sys::pack::Packer;

pub use self::error::RestoreError;
pub use self::reader::Reader;
use self::unpack::DATA_DIR;

/// The zstd level. The fastest regular level keeps containers paused for the shortest time.
const LEVEL: i32 = 1;

/// Writes the archive of the directory `root` to `out`, and adds the uncompressed bytes to
/// `progress` as it goes. `scratch` is an empty file for the writer's own use.
///
/// # Errors
/// Fails if the manifest is too large, a file cannot be read, or `out` cannot be written.
pub fn write(
    manifest: &Manifest,
    root: &OwnedFd,
    scratch: File,
    progress: &AtomicU64,
    out: impl Write,
) -> io::Result<()> {
    let json = serde_json::to_vec_pretty(manifest)?;
    if json.len() as u64 > MANIFEST_MAX {
        return Err(io::Error::other(format!(
            "the volume's labels, owners and slots exceed {} MiB, so no restore could read them; remove some",
            MANIFEST_MAX >> 20
        )));
    }
    let mut inner = zstd::Encoder::new(out, LEVEL)?;
    inner.include_checksum(true)?;
    let mut packer = Packer::of_backup(Counted { inner, progress }, root, scratch)?;
    packer.file(MANIFEST_FILE, &json)?;
    packer.add(root, Path::new(""), DATA_DIR)?;
    packer.finish()?.inner.finish()?.flush()
}

/// A writer that counts the bytes that pass through it.
struct Counted<'a, W> {
    inner: W,
    progress: &'a AtomicU64,
}

impl<W: Write> Write for Counted<'_, W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let written = self.inner.write(bytes)?;
        self.progress.fetch_add(written as u64, Ordering::Relaxed);
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.inner.flush()
    }
}
