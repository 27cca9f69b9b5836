//! Remembers the path under which each hard-linked file was first archived.

use std::collections::BTreeMap;
use std::io::{self, Read, Seek, SeekFrom, Write};

use nix::sys::stat::FileStat;

/// Storage for the paths: a buffer, or a file for trees whose paths may not fit in memory.
pub(super) trait Storage: Read + Write + Seek + Send {}
impl<T: Read + Write + Seek + Send> Storage for T {}

pub(super) struct Links {
    /// The position of each path in `paths`, by device and inode number.
    positions: BTreeMap<(u64, u64), u64>,
    /// The paths, each preceded by its length.
    paths: Box<dyn Storage>,
}

impl Links {
    pub fn new(paths: impl Storage + 'static) -> Self {
        Self {
            positions: BTreeMap::new(),
            paths: Box::new(paths),
        }
    }

    /// Returns the path under which this file has been archived, if it has been.
    pub fn get(&mut self, file: &FileStat) -> io::Result<Option<Vec<u8>>> {
        let Some(position) = self.positions.get(&(file.st_dev, file.st_ino)) else {
            return Ok(None);
        };
        self.paths.seek(SeekFrom::Start(*position))?;
        let mut length = [0; size_of::<usize>()];
        self.paths.read_exact(&mut length)?;
        let mut path = vec![0; usize::from_ne_bytes(length)];
        self.paths.read_exact(&mut path)?;
        Ok(Some(path))
    }

    pub fn insert(&mut self, file: &FileStat, path: &[u8]) -> io::Result<()> {
        let position = self.paths.seek(SeekFrom::End(0))?;
        let record = [&path.len().to_ne_bytes(), path].concat();
        self.paths.write_all(&record)?;
        self.positions.insert((file.st_dev, file.st_ino), position);
        Ok(())
    }
}
