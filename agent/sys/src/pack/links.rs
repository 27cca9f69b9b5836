//! Remembers the path under which each hard-linked file was first archived.
//!
//! This is a hash table with chaining. Only its buckets, whose number is fixed, must be in memory.

use std::hash::{BuildHasher as _, RandomState};
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::num::NonZeroU64;

/// Number of buckets. They take 4 MiB, and a lookup among a million files reads two records.
const BUCKETS: usize = 1 << 19;

/// Storage for the records: a buffer, or a file for trees whose paths may not fit in memory.
pub(super) trait Storage: Read + Write + Seek + Send {}
impl<T: Read + Write + Seek + Send> Storage for T {}

/// A file's device and inode number.
pub(super) type Inode = (u64, u64);

/// One more than the offset of a record.
type Position = Option<NonZeroU64>;

pub(super) struct Links {
    /// The newest record of each bucket. Empty until the first insertion.
    buckets: Vec<Position>,
    hasher: RandomState,
    /// A record has four numbers: the position of the previous record of its bucket, the device,
    /// the inode number and the length of the path. The path follows.
    records: Box<dyn Storage>,
}

impl Links {
    pub fn new(records: impl Storage + 'static) -> Self {
        Self {
            buckets: Vec::new(),
            hasher: RandomState::new(),
            records: Box::new(records),
        }
    }

    /// Returns the path under which this file has been archived, if it has been.
    pub fn get(&mut self, file: Inode) -> io::Result<Option<Vec<u8>>> {
        let mut next = self.buckets.get(self.bucket(file)).copied().flatten();
        while let Some(position) = next {
            self.records.seek(SeekFrom::Start(position.get() - 1))?;
            let mut header = [[0; 8]; 4];
            self.records.read_exact(header.as_flattened_mut())?;
            let [previous, device, inode, length] = header.map(u64::from_ne_bytes);
            if (device, inode) == file {
                let mut path = vec![0; length as usize];
                self.records.read_exact(&mut path)?;
                return Ok(Some(path));
            }
            next = NonZeroU64::new(previous);
        }
        Ok(None)
    }

    pub fn insert(&mut self, file: Inode, path: &[u8]) -> io::Result<()> {
        self.buckets.resize(BUCKETS, None);
        let (bucket, offset) = (self.bucket(file), self.records.seek(SeekFrom::End(0))?);
        let previous = self.buckets[bucket].map_or(0, NonZeroU64::get);
        let header = [previous, file.0, file.1, path.len() as u64].map(u64::to_ne_bytes);
        self.records
            .write_all(&[header.as_flattened(), path].concat())?;
        self.buckets[bucket] = NonZeroU64::new(offset + 1);
        Ok(())
    }

    fn bucket(&self, file: Inode) -> usize {
        self.hasher.hash_one(file) as usize % BUCKETS
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_that_share_a_bucket_keep_their_own_paths() {
        let mut links = Links::new(io::Cursor::new(Vec::new()));
        let path = |inode: u64| inode.to_string().into_bytes();
        // Several hundred of these collide.
        for inode in 0..20_000 {
            assert_eq!(links.get((1, inode)).unwrap(), None);
            links.insert((1, inode), &path(inode)).unwrap();
        }
        for inode in 0..20_000 {
            assert_eq!(links.get((1, inode)).unwrap(), Some(path(inode)));
            assert_eq!(links.get((2, inode)).unwrap(), None);
        }
    }
}
