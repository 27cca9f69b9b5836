//! A hash table in a file, for maps that may not fit in memory.
//!
//! The file is an array of slots with linear probing. It is read and written with system calls, so
//! its pages belong to the kernel's cache and not to the process. It is not crash-safe.

use std::fs::File;
use std::io;
use std::marker::PhantomData;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use serde::Serialize;
use serde::de::DeserializeOwned;
use twox_hash::XxHash3_128;

use crate::scratch;

/// The number of slots that are read at once.
const WINDOW: usize = 8;

/// Maximum distance of an entry from its first slot. The table grows when it would be exceeded,
/// which happens when it is about two thirds full.
const PROBES_MAX: usize = 128;

/// A map from numbers to `V`. A slot of `SLOT` bytes holds a serialised `Option<(u128, V)>`, so a
/// slot of zeros is empty.
pub struct Table<V, const SLOT: usize> {
    file: File,
    path: PathBuf,
    /// The number of slots at which a probe can start. [`PROBES_MAX`] more follow them.
    capacity: u64,
    /// Keeps the peer from choosing keys that collide.
    seed: u64,
    value: PhantomData<V>,
}

/// The result of a search for a key.
enum Probe<V> {
    Found(u64, V),
    Vacant(u64),
    Full,
}

impl<V: Serialize + DeserializeOwned, const SLOT: usize> Table<V, SLOT> {
    /// Opens the table at `path`, or creates it with room for `expected` entries.
    pub fn open(path: &Path, seed: u64, expected: u64) -> io::Result<Self> {
        let file = scratch::open(path)?;
        let slots = file.metadata()?.len() / SLOT as u64;
        let mut capacity = slots.saturating_sub(PROBES_MAX as u64);
        if capacity == 0 {
            capacity = expected.clamp(1, u32::MAX.into()) * 2;
            file.set_len((capacity + PROBES_MAX as u64) * SLOT as u64)?;
        }
        Ok(Self {
            file,
            path: path.to_owned(),
            capacity,
            seed,
            value: PhantomData,
        })
    }

    pub fn get(&self, key: impl Into<u128>) -> io::Result<Option<V>> {
        Ok(match self.probe(key.into())? {
            Probe::Found(_, value) => Some(value),
            Probe::Vacant(_) | Probe::Full => None,
        })
    }

    /// Sets the value of `key`, and returns whether the key is new.
    pub fn insert(&mut self, key: impl Into<u128>, value: &V) -> io::Result<bool> {
        let key = key.into();
        let (index, is_new) = loop {
            match self.probe(key)? {
                Probe::Found(index, _) => break (index, false),
                Probe::Vacant(index) => break (index, true),
                Probe::Full => self.grow()?,
            }
        };
        let mut slot = [0; SLOT];
        postcard::to_slice(&Some((key, value)), &mut slot).map_err(io::Error::other)?;
        self.file.write_all_at(&slot, index * SLOT as u64)?;
        Ok(is_new)
    }

    fn probe(&self, key: u128) -> io::Result<Probe<V>> {
        let hash = XxHash3_128::oneshot_with_seed(self.seed, &key.to_le_bytes());
        let first = hash as u64 % self.capacity;
        for start in (first..first + PROBES_MAX as u64).step_by(WINDOW) {
            for (index, slot) in (start..).zip(&self.read_window(start)?) {
                match Self::decode(slot)? {
                    None => return Ok(Probe::Vacant(index)),
                    Some((found, value)) if found == key => return Ok(Probe::Found(index, value)),
                    Some(_) => {}
                }
            }
        }
        Ok(Probe::Full)
    }

    /// Moves the entries to a table of twice the capacity.
    fn grow(&mut self) -> io::Result<()> {
        let mut path = self.path.clone().into_os_string();
        path.push(".new");
        File::create(&path)?;
        let mut larger = Self::open(path.as_ref(), self.seed, self.capacity)?;
        let mut slots = io::BufReader::new(File::open(&self.path)?);
        let mut slot = [0; SLOT];
        for _ in 0..self.capacity + PROBES_MAX as u64 {
            io::Read::read_exact(&mut slots, &mut slot)?;
            if let Some((key, value)) = Self::decode(&slot)? {
                larger.insert(key, &value)?;
            }
        }
        std::fs::rename(&path, &self.path)?;
        (self.file, self.capacity) = (larger.file, larger.capacity);
        Ok(())
    }

    fn read_window(&self, start: u64) -> io::Result<[[u8; SLOT]; WINDOW]> {
        let mut window = [[0; SLOT]; WINDOW];
        self.file
            .read_exact_at(window.as_flattened_mut(), start * SLOT as u64)?;
        Ok(window)
    }

    fn decode(slot: &[u8; SLOT]) -> io::Result<Option<(u128, V)>> {
        postcard::from_bytes(slot).map_err(io::Error::other)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_survive_growth_and_reopening() {
        let dir = tempfile::tempdir().unwrap();
        let open = || Table::<u64, 24>::open(&dir.path().join("table"), 7, 1).unwrap();
        let mut table = open();
        for key in 0..5_000_u64 {
            assert!(table.insert(key, &0).unwrap());
            assert!(!table.insert(key, &!key).unwrap());
        }
        let table = open();
        for key in 0..6_000_u64 {
            assert_eq!(table.get(key).unwrap(), (key < 5_000).then_some(!key));
        }
    }
}
