//! Divides a file into hashed blocks.
//!
//! A file's data, without its holes, is cut at every multiple of [`BLOCK_SIZE`]. Two files with the
//! same size and blocks therefore have the same content and the same holes.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

use rustix::fs::{SeekFrom, seek};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};

use crate::hash::Key;

/// Two pages of PostgreSQL, or one of InnoDB. The hashes take 0.2% of the size of the data.
const BLOCK_SIZE: u64 = 16 << 10;

/// Maximum amount of data that is read or sent at once. It fits the processor's cache.
pub const CHUNK_SIZE: usize = 256 << 10;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Block {
    pub offset: u64,
    pub len: u32,
    hash: [u8; 16],
}

/// Returns the blocks of `data`, which is at `offset` in its file.
pub fn split(mut offset: u64, mut data: &[u8], key: &Key) -> impl Iterator<Item = Block> {
    std::iter::from_fn(move || {
        let len = data.len().min((BLOCK_SIZE - offset % BLOCK_SIZE) as usize);
        let bytes = data.split_off(..len).filter(|bytes| !bytes.is_empty())?;
        let block = Block {
            offset,
            len: len as u32,
            hash: key.hash_bytes(bytes).to_le_bytes(),
        };
        offset += len as u64;
        Some(block)
    })
}

/// A digest of a file's blocks so far.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Checksum([u8; 16]);

impl Checksum {
    pub fn add(&mut self, block: &Block, key: &Key) {
        self.0 = key.hash(&(self.0, block)).to_le_bytes();
    }
}

/// Reads the data of a file in chunks that end at a hole or at a block boundary.
pub struct Chunks<'a> {
    file: &'a File,
    size: u64,
    offset: u64,
    /// The start of the next hole, if that is after `offset`.
    hole: u64,
}

impl<'a> Chunks<'a> {
    /// Reads the first `size` bytes of `file`, or fewer if it shrinks meanwhile.
    pub fn new(file: &'a File, size: u64) -> Self {
        Self {
            file,
            size,
            offset: 0,
            hole: 0,
        }
    }

    /// Returns the next chunk and its offset. `buffer` must hold [`CHUNK_SIZE`] bytes.
    pub fn next<'b>(&mut self, buffer: &'b mut [u8]) -> io::Result<Option<(u64, &'b [u8])>> {
        while self.hole <= self.offset && self.offset < self.size {
            let extent = seek(self.file, SeekFrom::Data(self.offset))
                .and_then(|start| Ok((start, seek(self.file, SeekFrom::Hole(start))?)));
            (self.offset, self.hole) = match extent {
                Err(Errno::NXIO) => return Ok(None),
                other => other?,
            };
        }
        let start = self.offset;
        if start >= self.size {
            return Ok(None);
        }
        let limit = start - start % BLOCK_SIZE + CHUNK_SIZE as u64;
        self.offset = limit.min(self.hole).min(self.size);
        let chunk = &mut buffer[..(self.offset - start) as usize];
        match self.file.read_exact_at(chunk, start) {
            Err(err) if err.kind() == io::ErrorKind::UnexpectedEof => Ok(None),
            result => result.map(|()| Some((start, &*chunk))),
        }
    }
}
