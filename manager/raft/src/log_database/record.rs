//! The format of the log's keys and records. Does no I/O.

use openraft::entry::RaftEntry as _;

use super::LENGTH;
use crate::types::{Entry, LogId, decode};

/// A position in the log: the index after an entry, and that entry's term. Zeros for an empty log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct LogPosition {
    pub(super) next: u64,
    pub(super) term: u64,
}

impl From<Option<LogId>> for LogPosition {
    fn from(last: Option<LogId>) -> Self {
        last.map_or(Self::default(), |id| Self {
            next: id.index + 1,
            term: id.leader_id.term,
        })
    }
}

/// The header before a record's payload. After losing pages, sled can return outdated records that
/// still decrypt; the header reveals that such a record does not match the preceding one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct RecordHeader {
    /// Number of keys that the entry spans.
    pub(super) parts: u16,
    /// The position of the preceding entry, which is where the log ended before this record.
    pub(super) after: LogPosition,
    /// Term of the record's first entry.
    pub(super) term: u64,
}

impl RecordHeader {
    pub(super) const BYTES: usize = 2 + 3 * 8;

    pub(super) fn encode(self) -> Vec<u8> {
        let mut bytes = self.parts.to_le_bytes().to_vec();
        for number in [self.after.next, self.after.term, self.term] {
            bytes.extend_from_slice(&number.to_le_bytes());
        }
        bytes
    }

    pub(super) fn decode(bytes: &[u8; Self::BYTES]) -> Self {
        let number = |at: usize| {
            let bytes = bytes[at..at + 8].try_into();
            u64::from_le_bytes(bytes.expect("the slice has 8 bytes"))
        };
        Self {
            parts: u16::from_le_bytes([bytes[0], bytes[1]]),
            after: LogPosition {
                next: number(2),
                term: number(10),
            },
            term: number(18),
        }
    }
}

/// One record of the log tree.
pub(super) enum LogRecord {
    /// One or more whole entries.
    Entries(RecordHeader, Vec<Entry>),
    /// The first piece of an entry that spans several keys.
    FirstPart(RecordHeader, Vec<u8>),
}

/// Builds a record's key: first index and part number, big-endian so that keys sort in log order.
pub(super) fn key(index: u64, part: u16) -> [u8; 10] {
    let mut key = [0; 10];
    key[..8].copy_from_slice(&index.to_be_bytes());
    key[8..].copy_from_slice(&part.to_be_bytes());
    key
}

pub(super) fn parse_key(key: &[u8]) -> Option<(u64, u16)> {
    let (index, part) = key.split_at_checked(8)?;
    Some((
        u64::from_be_bytes(index.try_into().ok()?),
        u16::from_be_bytes(part.try_into().ok()?),
    ))
}

pub(super) fn key_name(index: u64, part: u16) -> String {
    format!("raft_log/{index}.{part}")
}

/// Parses the length-prefixed entries of a record that starts at index `first`.
pub(crate) fn parse_entries(first: u64, payload: &[u8]) -> Result<Vec<Entry>, String> {
    let mut rest = payload;
    let mut entries = Vec::new();
    let mut next = first;
    while !rest.is_empty() {
        let (length, tail) = rest.split_first_chunk::<LENGTH>().ok_or("cut short")?;
        let (bytes, tail) = tail
            .split_at_checked(u32::from_le_bytes(*length) as usize)
            .ok_or("cut short")?;
        entries.push(decode_entry(next, bytes)?);
        next = next.checked_add(1).ok_or("entry index overflow")?;
        rest = tail;
    }
    Ok(entries)
}

pub(super) fn decode_entry(expected: u64, bytes: &[u8]) -> Result<Entry, String> {
    let entry: Entry = decode(bytes).map_err(|e| e.to_string())?;
    match entry.log_id().index {
        index if index == expected => Ok(entry),
        index => Err(format!("expected entry {expected}, found entry {index}")),
    }
}
