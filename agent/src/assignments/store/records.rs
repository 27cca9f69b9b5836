//! The record format: values split into parts, and a checksum over all records. Pure.

use std::collections::BTreeMap;
use std::path::Path;

use sha2::{Digest as _, Sha256};
use swarm_disk::{Changes, DatabaseError};

use super::contents::{LocalState, build_state};
use super::error::{LocalError, failed};

/// Format version, the first byte of every value. A higher version comes from a newer swarmd.
pub(super) const FORMAT: u8 = 1;

/// Maximum bytes of a value stored under one key.
pub(super) const PART: usize = 6 << 10;

/// Key of the record that holds the checksum of all other records.
pub(super) const SUM: &str = "m/sum";

pub(super) fn part_key(key: &str, part: u16) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(key.len() + 3);
    bytes.extend_from_slice(key.as_bytes());
    bytes.push(0);
    bytes.extend_from_slice(&part.to_be_bytes());
    bytes
}

pub(super) fn split_key(key: &[u8]) -> Option<(String, u16)> {
    let (name, part) = key.split_at_checked(key.len().checked_sub(3)?)?;
    let [0, high, low] = part else { return None };
    let name = std::str::from_utf8(name).ok()?.to_owned();
    Some((name, u16::from_be_bytes([*high, *low])))
}

/// Splits a value into parts, adds them to `batch` and returns how many there are. The first part
/// starts with the format byte and the part count.
pub(super) fn put_parts(batch: &mut Changes, key: &str, value: &[u8]) -> u16 {
    let parts = value.len().div_ceil(PART).max(1);
    let parts = u16::try_from(parts).expect("messages are bounded far below 65,535 parts");
    let mut chunks = value.chunks(PART);
    let mut first = vec![FORMAT];
    first.extend_from_slice(&parts.to_be_bytes());
    first.extend_from_slice(chunks.next().unwrap_or_default());
    batch.push((part_key(key, 0), Some(first)));
    for (number, chunk) in (1u16..).zip(chunks) {
        batch.push((part_key(key, number), Some(chunk.to_vec())));
    }
    parts
}

/// The commit count and a checksum of all records, excluding the record that holds this struct.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Checksum {
    pub commits: u64,
    pub total: u128,
}

impl Checksum {
    pub fn add(&mut self, key: &[u8], value: &[u8]) {
        self.total = self.total.wrapping_add(digest(key, value));
    }

    pub fn subtract(&mut self, key: &[u8], value: &[u8]) {
        self.total = self.total.wrapping_sub(digest(key, value));
    }

    pub fn encode(self) -> Vec<u8> {
        let (commits, total) = (self.commits.to_be_bytes(), self.total.to_be_bytes());
        [&commits[..], &total].concat()
    }

    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let (commits, total) = bytes.split_first_chunk()?;
        Some(Self {
            commits: u64::from_be_bytes(*commits),
            total: u128::from_be_bytes(total.try_into().ok()?),
        })
    }
}

pub(super) fn digest(key: &[u8], value: &[u8]) -> u128 {
    let mut hash = Sha256::new();
    hash.update((key.len() as u64).to_be_bytes());
    hash.update(key);
    hash.update(value);
    let hash = hash.finalize();
    u128::from_be_bytes(*hash.first_chunk().expect("the hash has 32 bytes"))
}

pub(super) fn read_all(
    records: impl Iterator<Item = Result<(Vec<u8>, Vec<u8>), DatabaseError>>,
    path: &Path,
) -> Result<(LocalState, Checksum), LocalError> {
    let corrupt = |key: &str, reason: &str| LocalError::Corrupt {
        path: path.to_owned(),
        reason: format!("record {key}: {reason}"),
    };
    let mut found = Checksum::default();
    let mut values: BTreeMap<String, Vec<u8>> = BTreeMap::new();
    let mut missing: Option<(String, u16, u16)> = None;
    for item in records {
        let (key, data) = item.map_err(|error| failed("read", path, error))?;
        let (name, part) = split_key(&key)
            .ok_or_else(|| corrupt("?", "the database key has an unknown format"))?;
        if name != SUM {
            found.add(&key, &data);
        }
        if let Some((open, next, parts)) = missing.take() {
            if open != name || part != next {
                return Err(corrupt(&open, "a part of the stored value is missing"));
            }
            values
                .entry(open.clone())
                .or_default()
                .extend_from_slice(&data);
            if next + 1 < parts {
                missing = Some((open, next + 1, parts));
            }
            continue;
        }
        if part != 0 || data.len() < 3 {
            return Err(corrupt(
                &name,
                "the first part of the stored value is missing",
            ));
        }
        if data[0] > FORMAT {
            return Err(LocalError::Newer {
                path: path.to_owned(),
                format: data[0],
            });
        }
        let parts = u16::from_be_bytes([data[1], data[2]]);
        values.insert(name.clone(), data[3..].to_vec());
        if parts > 1 {
            missing = Some((name, 1, parts));
        }
    }
    if let Some((open, ..)) = missing {
        return Err(corrupt(&open, "a part of the stored value is missing"));
    }
    let written = match values.remove(SUM) {
        None => Checksum::default(),
        Some(sum) => Checksum::decode(&sum)
            .ok_or_else(|| corrupt(SUM, "the stored checksum has the wrong length"))?,
    };
    let state = build_state(&values).map_err(|(key, reason)| corrupt(&key, &reason))?;
    if found.total != written.total {
        return Err(corrupt(
            SUM,
            "checksum mismatch: some records are missing or stale",
        ));
    }
    Ok((state, written))
}
