//! Unpacks one image layer into a directory for overlayfs.
//!
//! The archive is untrusted: paths are resolved inside the directory, symlinks in the last
//! component are never followed, a `..` that leaves the directory is an error, and sizes and counts
//! are limited. Whiteouts (`.wh.NAME`, `.wh..wh..opq`) affect only lower layers, regardless of
//! their position in the archive. All functions block, and access only the given directory.

mod error;
mod inode;
mod read_ahead;
mod unpacker;

use std::fs::File;
use std::io::{self, Read};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::Path;

use swarm_image_format::digest::Hasher;

pub use self::error::LayerError;
pub use self::unpacker::LiveTreeOptions;
use self::unpacker::Unpacker;
use crate::archive::decompress;
use crate::implicit::ImplicitEntries;

/// Unpacks `archive` (plain, gzip or zstd tar) into the empty directory `target`. Fails unless the
/// digest of the uncompressed archive is `diff_id`. After a failure, the caller must remove the
/// partial contents of `target`.
pub(crate) fn unpack(
    archive: impl Read + Send,
    target: &Path,
    diff_id: &str,
    max_bytes: u64,
) -> Result<ImplicitEntries, LayerError> {
    let root: OwnedFd = File::open(target)
        .map_err(|source| LayerError::Write {
            path: target.into(),
            source,
        })?
        .into();
    let (feeder, reader) = read_ahead::channel();
    let (decompressed, written) = std::thread::scope(|scope| {
        let decompressing = move || decompress_into(feeder, archive, max_bytes);
        let thread = std::thread::Builder::new().spawn_scoped(scope, decompressing)?;
        let written = write_files(reader, root.as_fd(), max_bytes);
        io::Result::Ok((
            thread.join().expect("decompressing does not panic"),
            written,
        ))
    })?;
    // The writer only sees the effect of an error in decompression, so report that one first.
    let found = decompressed?;
    let implicit = written?;
    if found != diff_id {
        return Err(LayerError::WrongContents {
            expected: diff_id.to_owned(),
            found,
        });
    }
    Ok(implicit)
}

/// Feeds the uncompressed `archive` to the writer, and returns the digest of what was fed.
fn decompress_into(
    feeder: read_ahead::Feeder,
    archive: impl Read,
    max_bytes: u64,
) -> Result<String, LayerError> {
    let mut reader = HashingReader {
        inner: decompress(archive)?,
        hash: Hasher::default(),
        left: max_bytes,
        over: false,
    };
    feeder.feed(&mut reader);
    if reader.over {
        Err(LayerError::TooLarge { limit: max_bytes })
    } else {
        Ok(reader.hash.digest())
    }
}

fn write_files(
    mut archive: impl Read,
    root: BorrowedFd<'_>,
    max_bytes: u64,
) -> Result<ImplicitEntries, LayerError> {
    let (implicit, after) = Unpacker::new(root, max_bytes).run(&mut archive)?;
    // Read to EOF, because the digest also covers any data after the end-of-archive marker.
    let drained = io::copy(&mut archive, &mut io::sink());
    drained.map_err(|source| LayerError::Damaged { after, source })?;
    Ok(implicit)
}

/// Fails unless the digest of the uncompressed `archive` is `diff_id`.
pub(crate) fn verify(archive: impl Read, diff_id: &str, max_bytes: u64) -> Result<(), LayerError> {
    let (found, _) = crate::digest::copy(decompress(archive)?, io::sink(), max_bytes)?;
    if found == diff_id {
        Ok(())
    } else {
        Err(LayerError::WrongContents {
            expected: diff_id.to_owned(),
            found,
        })
    }
}

/// Unpacks an archive into a container or volume.
pub fn unpack_into(
    archive: impl Read,
    root: BorrowedFd<'_>,
    rules: LiveTreeOptions,
    max_bytes: u64,
) -> Result<(), LayerError> {
    let unpacker = Unpacker::new(root, max_bytes).with_rules(rules);
    let mut reader = decompress(archive)?;
    unpacker.run(&mut reader)?;
    // Drain the input: the sender may still be writing trailing padding.
    io::copy(&mut reader, &mut io::sink())?;
    Ok(())
}

/// A reader that hashes its input and enforces a size limit.
struct HashingReader<R> {
    inner: R,
    hash: Hasher,
    left: u64,
    over: bool,
}

impl<R: Read> Read for HashingReader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let n = self.inner.read(buffer)?;
        self.hash.update(&buffer[..n]);
        match self.left.checked_sub(n as u64) {
            Some(left) => self.left = left,
            None => {
                self.over = true;
                return Err(io::Error::other("the unpacked layer is too large"));
            }
        }
        Ok(n)
    }
}

#[cfg(test)]
mod tests;
