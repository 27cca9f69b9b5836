//! The on-disk layout of the Raft log: entries, vote and durability mark.
//!
//! Each append is stored in records of at most 6 KiB, keyed by the index of their first entry; a
//! larger entry spans several keys. Larger values would make sled's leaf pages exceed a quarter of
//! a segment, and such pages move to `blobs/`, which sled never syncs. All functions here block on
//! the disk, and only the log's single writer writes.
//!
//! sled silently drops a corrupt tail as if it were a torn write. To detect this, a small file next
//! to the database (the durability mark) records the end of the log at the last sync. Corruption
//! elsewhere can make sled return older versions of pages, which still decrypt. To detect that,
//! each record also stores the position and term of the preceding entry.

mod mark;
mod record;
mod recovery;

use std::io;
use std::ops::{Bound, RangeInclusive};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use openraft::entry::RaftEntry as _;
use swarm_disk::{Database, DatabaseError, File, Pairs, Tree};
use swarm_proto::bug_injection::Bug;
use swarm_seal::{OVERHEAD, Sealer};

pub(crate) use self::mark::Mark;
use self::mark::seal_mark;
pub(crate) use self::record::parse_entries;
use self::record::{LogPosition, LogRecord, RecordHeader, decode_entry, key, key_name, parse_key};
use crate::error::DiskError;
use crate::types::{Entry, LogId, Vote, decode, encode};

/// Maximum size of a sled value in bytes.
const RECORD_MAX: usize = 6 * 1024;
/// Maximum payload of a record in bytes, after the encryption overhead and the header.
const PAYLOAD_MAX: usize = RECORD_MAX - OVERHEAD - RecordHeader::BYTES;
/// Size in bytes of each entry's length prefix, in records that hold unsplit entries.
const LENGTH: usize = size_of::<u32>();
/// Size of the largest entry that fits into one record. A larger entry is split into pieces of this
/// size, which gives at least two pieces; a single piece would be misread as unsplit entries.
pub(crate) const PIECE_MAX: usize = PAYLOAD_MAX - LENGTH;
/// Size of sled's page cache in bytes. The log has its own cache of the newest entries.
const CACHE_BYTES: u64 = 256 << 10;

/// The log state recovered from disk.
#[derive(Debug, Default)]
pub(crate) struct Recovered {
    pub(crate) purged: Option<LogId>,
    pub(crate) last: Option<LogId>,
    pub(crate) vote: Option<Vote>,
    pub(crate) committed: Option<LogId>,
}

/// The open database of the Raft log.
pub(crate) struct LogDatabase {
    host: Arc<dyn swarm_disk::Disk>,
    log: Box<dyn Tree>,
    meta: Box<dyn Tree>,
    db: Arc<dyn Database>,
    mark: Box<dyn File>,
    mark_path: PathBuf,
    path: PathBuf,
    sealer: Sealer,
}

fn associated_data(tree: &str, key: &[u8]) -> Vec<u8> {
    [tree.as_bytes(), b"/", key].concat()
}

impl LogDatabase {
    /// Opens or creates the log in `dir` and checks every record in it.
    pub(crate) async fn open(
        host: Arc<dyn swarm_disk::Disk>,
        dir: &Path,
        sealer: Sealer,
    ) -> Result<(Self, Recovered), DiskError> {
        let log_dir = dir.join("log");
        host.create_dir(dir)
            .map_err(|e| DiskError::io("create", dir, e))?;
        let db_file = log_dir.join("db");
        let failed = |what| {
            let path = db_file.clone();
            move |error| database_failed(what, &path, error)
        };
        let db = host
            .database(&log_dir, CACHE_BYTES)
            .await
            .map_err(failed("open"))?;
        let tree = |name: &str| db.tree(Some(name)).map_err(failed("open a tree"));
        let (log, meta) = (tree("raft_log")?, tree("raft_meta")?);
        let mark_path = dir.join("log.mark");
        if !host.exists(&mark_path) {
            let used = |tree: &dyn Tree| tree.range(Bound::Unbounded, Bound::Unbounded).next();
            if used(&*log).is_some() || used(&*meta).is_some() {
                return Err(DiskError::damaged(
                    &mark_path,
                    "the durability mark",
                    "the file is missing, but the log is not empty",
                ));
            }
            // Create the durability mark file atomically, before the first log write. Later updates
            // overwrite it in place, which is safe because it fits into one disk sector.
            let first = seal_mark(&sealer, Mark::default());
            let temp_path = dir.join("log.mark.writing");
            swarm_disk::replace(&*host, &mark_path, &temp_path, &[&first])
                .await
                .map_err(|e| DiskError::io("write", &mark_path, e))?;
        }
        let mark = host
            .open(&mark_path)
            .map_err(|e| DiskError::io("open", &mark_path, e))?;
        let disk = Self {
            log,
            meta,
            path: db.path().to_owned(),
            db,
            mark,
            mark_path,
            sealer,
            host,
        };
        // Make the directory's entries durable.
        disk.host
            .sync_dir(dir)
            .await
            .map_err(|e| DiskError::io("fsync", dir, e))?;
        let recovered = disk.recover()?;
        let recovered = if Bug::CutToCommitted.enabled()
            && let Some(committed) = recovered.committed
            && recovered.purged < Some(committed)
            && recovered.last > Some(committed)
        {
            disk.truncate_after(Some(committed)).await?;
            Recovered {
                last: Some(committed),
                ..recovered
            }
        } else {
            recovered
        };
        Ok((disk, recovered))
    }

    /// Returns the path of the database file, for error messages.
    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// Appends entries; `after` is the preceding entry. Durable after [`LogDatabase::sync`].
    pub(crate) fn append(&self, after: Option<LogId>, entries: &[Entry]) -> Result<(), DiskError> {
        self.append_after(after.into(), entries)
    }

    fn append_after(&self, mut after: LogPosition, entries: &[Entry]) -> Result<(), DiskError> {
        let head = |after: LogPosition, entry: &Entry| RecordHeader {
            parts: 1,
            after,
            term: entry.log_id().leader_id.term,
        };
        // The record that is being filled: (first index, header, payload).
        let mut record: Option<(u64, RecordHeader, Vec<u8>)> = None;
        for entry in entries {
            let id = entry.log_id();
            let bytes =
                encode(entry).map_err(|e| DiskError::io("encode an entry", &self.path, e))?;
            let size = LENGTH + bytes.len();
            if let Some((first, head, payload)) =
                record.take_if(|(.., payload)| payload.len() + size > PAYLOAD_MAX)
            {
                self.put_record(first, head, &payload)?;
            }
            if bytes.len() > PIECE_MAX {
                self.put_parts(id.index, head(after, entry), &bytes)?;
            } else {
                let (.., payload) =
                    record.get_or_insert_with(|| (id.index, head(after, entry), Vec::new()));
                payload.extend_from_slice(
                    &u32::try_from(bytes.len()).unwrap_or(u32::MAX).to_le_bytes(),
                );
                payload.extend_from_slice(&bytes);
            }
            after = Some(id).into();
        }
        match record {
            None => Ok(()),
            Some((first, head, payload)) => self.put_record(first, head, &payload),
        }
    }

    fn put_record(&self, first: u64, head: RecordHeader, payload: &[u8]) -> Result<(), DiskError> {
        let key = key(first, 0);
        self.put(&*self.log, &key, self.seal_part(&key, head, payload))
    }

    fn put_parts(&self, index: u64, head: RecordHeader, bytes: &[u8]) -> Result<(), DiskError> {
        let pieces = bytes.chunks(PIECE_MAX);
        let parts = u16::try_from(pieces.len()).map_err(|_| {
            DiskError::io("split an entry", &self.path, io::ErrorKind::FileTooLarge)
        })?;
        let head = RecordHeader { parts, ..head };
        let changes = (0..parts).zip(pieces).map(|(part, piece)| {
            let key = key(index, part);
            (key.to_vec(), Some(self.seal_part(&key, head, piece)))
        });
        self.log
            .apply(changes.collect())
            .map_err(|e| self.failed("write", e))
    }

    fn seal_part(&self, key: &[u8], head: RecordHeader, payload: &[u8]) -> Vec<u8> {
        let plain = [&head.encode(), payload].concat();
        self.sealer.seal(&associated_data("raft_log", key), &plain)
    }

    fn put(&self, tree: &dyn Tree, key: &[u8], value: Vec<u8>) -> Result<(), DiskError> {
        tree.put(key, value).map_err(|e| self.failed("write", e))
    }

    fn removed(&self, tree: &dyn Tree, key: &[u8]) -> Result<(), DiskError> {
        tree.remove(key).map_err(|e| self.failed("delete", e))
    }

    fn records(&self, from: Bound<&[u8]>, to: Bound<&[u8]>) -> Pairs {
        self.log.range(from, to)
    }

    fn open_part(
        &self,
        index: u64,
        part: u16,
        value: &[u8],
    ) -> Result<(RecordHeader, Vec<u8>), DiskError> {
        let plain = self
            .sealer
            .open(&associated_data("raft_log", &key(index, part)), value)
            .map_err(|e| self.damaged(key_name(index, part), e))?;
        match plain.split_first_chunk::<{ RecordHeader::BYTES }>() {
            Some((head, payload)) => Ok((RecordHeader::decode(head), payload.to_vec())),
            None => Err(self.damaged(key_name(index, part), "too short")),
        }
    }

    fn open_record(&self, first: u64, part: u16, value: &[u8]) -> Result<LogRecord, DiskError> {
        let (head, payload) = self.open_part(first, part, value)?;
        if part != 0 {
            return Err(self.damaged(
                key_name(first, part),
                "the first part of the entry is missing",
            ));
        }
        if head.parts > 1 {
            return Ok(LogRecord::FirstPart(head, payload));
        }
        parse_entries(first, &payload)
            .map(|entries| LogRecord::Entries(head, entries))
            .map_err(|reason| self.damaged(key_name(first, 0), reason))
    }

    /// Reassembles an entry from its parts. Returns `None` if the log ends before the last part.
    fn join_parts(
        &self,
        index: u64,
        head: RecordHeader,
        begun: Vec<u8>,
        records: &mut Pairs,
    ) -> Result<Option<Entry>, DiskError> {
        let mut bytes = begun;
        for part in 1..head.parts {
            let Some(item) = records.next() else {
                return Ok(None);
            };
            let (raw_key, value) = item.map_err(|e| self.read_failed(e))?;
            if raw_key != key(index, part) {
                return Err(self.damaged(key_name(index, part), "missing"));
            }
            let (of, piece) = self.open_part(index, part, &value)?;
            if of != head {
                return Err(
                    self.damaged(key_name(index, part), "the part belongs to another entry")
                );
            }
            bytes.extend_from_slice(&piece);
        }
        decode_entry(index, &bytes)
            .map(Some)
            .map_err(|reason| self.damaged(key_name(index, 0), reason))
    }

    /// Reads the existing entries in `wanted`, in order. Stops once their total size reaches
    /// `max_bytes`.
    pub(crate) fn read(
        &self,
        wanted: RangeInclusive<u64>,
        max_bytes: usize,
    ) -> Result<Vec<Entry>, DiskError> {
        let (from, to) = (*wanted.start(), *wanted.end());
        // Records are keyed by their first entry, so search backwards for the one that has `from`.
        let start = match self
            .records(Bound::Unbounded, Bound::Included(&key(from, 0)))
            .next_back()
        {
            None => from,
            Some(item) => {
                let (raw_key, _) = item.map_err(|e| self.read_failed(e))?;
                match parse_key(&raw_key) {
                    // A non-zero part number belongs to a split entry before `from`: skip it.
                    Some((first, 0)) => first,
                    _ => from,
                }
            }
        };
        let mut records = self.records(
            Bound::Included(&key(start, 0)),
            Bound::Included(&key(to, u16::MAX)),
        );
        let mut entries = Vec::new();
        let mut bytes = 0;
        while let Some(item) = records.next() {
            let (raw_key, value) = item.map_err(|e| self.read_failed(e))?;
            let (first, part) = parse_key(&raw_key).ok_or_else(|| {
                self.damaged("raft_log/?".into(), "the key has an unexpected format")
            })?;
            let found = match self.open_record(first, part, &value)? {
                LogRecord::Entries(_, entries) => entries,
                LogRecord::FirstPart(head, begun) => self
                    .join_parts(first, head, begun, &mut records)?
                    .into_iter()
                    .collect(),
            };
            for entry in found {
                if wanted.contains(&entry.log_id().index) {
                    bytes += entry_size(&entry);
                    entries.push(entry);
                    if bytes >= max_bytes {
                        return Ok(entries);
                    }
                }
            }
        }
        Ok(entries)
    }

    /// Removes everything after `keep` (everything for `None`).
    pub(crate) async fn truncate_after(&self, keep: Option<LogId>) -> Result<(), DiskError> {
        let end = LogPosition::from(keep);
        // Move the durability mark back and sync it before deleting any entry.
        let mark = self.read_mark()?;
        if mark.end.next > end.next {
            self.write_mark(Mark { end, ..mark })?;
            self.mark
                .sync()
                .await
                .map_err(|e| DiskError::io("fdatasync", &self.mark_path, e))?;
        }
        self.remove_from(end.next)?;
        let Some(keep) = keep.map(|id| id.index) else {
            return Ok(());
        };
        let Some(item) = self
            .records(Bound::Unbounded, Bound::Included(&key(keep, 0)))
            .next_back()
        else {
            return Ok(());
        };
        let (raw_key, value) = item.map_err(|e| self.read_failed(e))?;
        let Some((first, 0)) = parse_key(&raw_key) else {
            return Ok(());
        };
        if let LogRecord::Entries(head, mut entries) = self.open_record(first, 0, &value)? {
            let before = entries.len();
            entries.retain(|entry| entry.log_id().index <= keep);
            if entries.len() < before {
                self.append_after(head.after, &entries)?;
            }
        }
        Ok(())
    }

    /// Removes all records from `index` on, last first. A crash can then leave an entry without its
    /// last parts, but never without its first part.
    fn remove_from(&self, index: u64) -> Result<(), DiskError> {
        self.remove(
            self.records(Bound::Included(&key(index, 0)), Bound::Unbounded)
                .rev(),
        )
    }

    fn remove(
        &self,
        records: impl Iterator<Item = Result<(Vec<u8>, Vec<u8>), DatabaseError>>,
    ) -> Result<(), DiskError> {
        for record in records {
            let (raw_key, _) = record.map_err(|e| self.read_failed(e))?;
            self.removed(&*self.log, &raw_key)?;
        }
        Ok(())
    }

    /// Deletes all entries up to `upto`. The purge marker is written first, so entries left behind
    /// by a crash count as purged.
    pub(crate) fn purge(&self, upto: &LogId, last: u64) -> Result<(), DiskError> {
        self.write_meta("purged", upto)?;
        if last <= upto.index {
            let end = key(upto.index, u16::MAX);
            return self.remove(self.records(Bound::Unbounded, Bound::Included(&end)));
        }
        // A record ends where the next begins. Keep the record that holds the entry after `upto`.
        let mut record: Vec<Vec<u8>> = Vec::new();
        let end = key(upto.index + 1, 0);
        for item in self.records(Bound::Unbounded, Bound::Included(&end)) {
            let (raw_key, _) = item.map_err(|e| self.read_failed(e))?;
            if matches!(parse_key(&raw_key), Some((_, 0))) {
                for done in record.drain(..) {
                    self.removed(&*self.log, &done)?;
                }
            }
            record.push(raw_key);
        }
        Ok(())
    }

    /// Saves the vote. Durable after the next [`LogDatabase::sync`].
    pub(crate) fn save_vote(&self, vote: &Vote) -> Result<(), DiskError> {
        self.write_meta("vote", vote)
    }

    /// Saves the last known committed entry. This is only a hint and need not be durable.
    pub(crate) fn save_committed(&self, committed: &Option<LogId>) -> Result<(), DiskError> {
        match committed {
            Some(committed) => self.write_meta("committed", committed),
            None => self.removed(&*self.meta, b"committed"),
        }
    }

    fn write_meta<T: serde::Serialize>(&self, name: &str, value: &T) -> Result<(), DiskError> {
        let bytes = encode(value).map_err(|e| DiskError::io("encode", &self.path, e))?;
        let sealed = self
            .sealer
            .seal(&associated_data("raft_meta", name.as_bytes()), &bytes);
        self.put(&*self.meta, name.as_bytes(), sealed)
    }

    fn read_meta<T: serde::de::DeserializeOwned>(
        &self,
        name: &str,
    ) -> Result<Option<T>, DiskError> {
        let key = || format!("raft_meta/{name}");
        let Some(value) = self
            .meta
            .get(name.as_bytes())
            .map_err(|e| self.read_failed(e))?
        else {
            return Ok(None);
        };
        let bytes = self
            .sealer
            .open(&associated_data("raft_meta", name.as_bytes()), &value)
            .map_err(|e| self.damaged(key(), e))?;
        decode(&bytes).map(Some).map_err(|e| self.damaged(key(), e))
    }

    /// Makes all earlier writes durable.
    pub(crate) async fn sync(&self) -> Result<(), DiskError> {
        self.db
            .sync()
            .await
            .map_err(|e| self.failed("fdatasync", e))
    }

    /// Returns the raw log tree, so that tests can restore old records.
    #[cfg(test)]
    pub(crate) fn raw(&self) -> &dyn Tree {
        &*self.log
    }

    /// Reopens the durability mark's file read-only, so that the next write to it fails.
    #[cfg(test)]
    pub(crate) fn failing(self) -> Self {
        let mark = std::fs::File::open(&self.mark_path).unwrap();
        let mark = Box::new(mark);
        Self { mark, ..self }
    }

    fn read_failed(&self, error: DatabaseError) -> DiskError {
        self.failed("read", error)
    }

    fn failed(&self, what: &'static str, error: DatabaseError) -> DiskError {
        database_failed(what, &self.path, error)
    }

    fn damaged(&self, key: String, reason: impl ToString) -> DiskError {
        DiskError::damaged(&self.path, key, reason)
    }
}

/// Returns the approximate size of an entry in bytes, for size limits.
pub(crate) fn entry_size(entry: &Entry) -> usize {
    const FIXED: usize = 64;
    match &entry.payload {
        openraft::EntryPayload::Normal(command) => FIXED + command.size(),
        _ => 4 * FIXED,
    }
}

fn database_failed(what: &'static str, path: &Path, error: DatabaseError) -> DiskError {
    match error {
        DatabaseError::Corrupt(reason) => DiskError::damaged(path, "a page", reason),
        DatabaseError::Io(error) => DiskError::io(what, path, error),
    }
}
