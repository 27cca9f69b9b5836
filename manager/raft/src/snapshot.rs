//! Reads and writes snapshot files. A write syncs a temporary file, renames it, and then syncs the
//! directory.
//!
//! A file holds a magic number, a random ID, and length-prefixed pieces that are encrypted
//! separately: the snapshot's metadata, the encoded state in pieces of whole records, and an empty
//! final piece. Each piece's AEAD associated data holds the file ID and the piece's position, which
//! detects a piece that is missing, duplicated or copied from another file. A state of a million
//! tasks has hundreds of megabytes, but only one piece is in memory during a write.
//!
//! A file that cannot be decrypted is an error and is never skipped, because the log before it has
//! been purged. All functions here block on the disk.

use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use swarm_disk::{Blocking, Disk, Replacement};
use swarm_store::{PIECE_MAX, State};
use tokio::sync::Semaphore;

use swarm_proto::bug_injection::Bug;
use swarm_proto::errors::chain;

use crate::error::{DiskError, FatalReporter};
use crate::types::{
    CodecError, LogId, Records, Snapshot, SnapshotMeta, SnapshotSource, decode, encode,
};
use swarm_seal::{OVERHEAD, Sealer};

/// The magic number of a snapshot file, including the format version.
const MAGIC: &[u8; 8] = b"SWSNAP\0\x02";
/// The magic number of format version 1, which is still readable and has one encrypted record.
const MAGIC_ONE: &[u8; 8] = b"SWSNAP\0\x01";
const SUFFIX: &str = ".snapshot";

/// Size of a file's random ID in bytes.
const ID: usize = 16;
/// Size of each piece's length prefix in bytes.
const LENGTH: usize = 4;
/// Number of the first piece, which holds the metadata.
const META: u64 = 0;

/// The snapshot directory of a member: the current snapshot, and possibly one being written.
#[derive(Clone)]
pub(crate) struct Snapshots {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    sealer: Sealer,
    current: Arc<Mutex<Option<Current>>>,
    /// Held while a snapshot is written. Closed when the member has stopped.
    writing: Arc<Semaphore>,
}

#[derive(Clone)]
struct Current {
    meta: SnapshotMeta,
    path: PathBuf,
}

impl Snapshots {
    /// Opens the directory and returns it with the latest snapshot, if any.
    pub(crate) fn open(
        disk: Arc<dyn Disk>,
        dir: &Path,
        sealer: Sealer,
    ) -> Result<(Self, Option<Restored>), DiskError> {
        disk.create_dir(dir)
            .map_err(|e| DiskError::io("create", dir, e))?;
        let mut files: Vec<PathBuf> = Vec::new();
        let listing = disk.list(dir).map_err(|e| DiskError::io("list", dir, e))?;
        for path in listing {
            let name = path.file_name().and_then(|name| name.to_str());
            if name.is_some_and(|name| name.ends_with(SUFFIX)) {
                files.push(path);
            } else {
                // A temporary file that a crash left behind.
                remove(&*disk, &path)?;
            }
        }
        // Names are zero-padded, so they sort in log order.
        files.sort();
        let snapshots = Self {
            disk,
            dir: dir.to_owned(),
            sealer,
            current: Arc::default(),
            writing: Arc::new(Semaphore::new(1)),
        };
        let Some(newest) = files.pop() else {
            return Ok((snapshots, None));
        };
        let found = snapshots.load(&newest, |file| file.restore())?;
        *snapshots.current.lock() = Some(Current {
            meta: found.meta.clone(),
            path: newest,
        });
        files
            .iter()
            .try_for_each(|path| remove(&*snapshots.disk, path))?;
        Ok((snapshots, Some(found)))
    }

    /// Returns the snapshot directory.
    pub(crate) fn dir(&self) -> &Path {
        &self.dir
    }

    /// Returns the metadata of the latest snapshot.
    pub(crate) fn newest(&self) -> Option<SnapshotMeta> {
        let current = self.current.lock();
        current.as_ref().map(|current| current.meta.clone())
    }

    /// Reads the latest snapshot from its file.
    fn newest_records(&self) -> Result<Option<(SnapshotMeta, Bytes)>, DiskError> {
        loop {
            let Some(current) = self.current.lock().clone() else {
                return Ok(None);
            };
            match self.load(&current.path, |file| file.records()) {
                Ok(records) => return Ok(Some(records)),
                // A newer snapshot has replaced the file in the meantime.
                Err(_) if !self.is_current(&current.path) => {}
                Err(error) => return Err(error),
            }
        }
    }

    fn is_current(&self, path: &Path) -> bool {
        let current = self.current.lock();
        current.as_ref().is_some_and(|current| current.path == path)
    }

    /// Writes a snapshot from the pieces of a state and deletes the previous snapshot. Does nothing
    /// if the snapshot is not newer than the current one, or after [`Snapshots::close`].
    pub(crate) async fn save<P: AsRef<[u8]>>(
        &self,
        meta: &SnapshotMeta,
        state: impl Iterator<Item = P> + Send,
    ) -> Result<(), DiskError> {
        let Ok(_writing) = self.writing.acquire().await else {
            return Ok(());
        };
        if self.is_behind(meta) {
            return Ok(());
        }
        let (term, index) = meta
            .last_log_id
            .map_or((0, 0), |id| (id.leader_id.term, id.index));
        let path = self.dir.join(format!("{index:020}-{term:020}{SUFFIX}"));
        let temp_path = path.with_extension("writing");
        let file = sealed(&self.sealer, meta, state);
        let file = file.map_err(|e| DiskError::io("encode", &path, e))?;
        if Bug::SnapshotNotSynced.enabled() {
            let whole = file.collect::<Vec<_>>().concat();
            let write = || {
                self.disk.open(&temp_path)?.write_at(&whole, 0)?;
                self.disk.rename(&temp_path, &path)
            };
            write().map_err(|e| DiskError::io("write", &path, e))?;
            *self.current.lock() = Some(Current {
                meta: meta.clone(),
                path,
            });
            return Ok(());
        }
        self.put(&path, &temp_path, file)
            .await
            .map_err(|e| DiskError::io("write", &path, e))?;
        let superseded = {
            let mut current = self.current.lock();
            let newer = current
                .as_ref()
                .is_none_or(|current| current.meta.last_log_id <= meta.last_log_id);
            let written = Current {
                meta: meta.clone(),
                path: path.clone(),
            };
            if newer {
                current.replace(written)
            } else {
                Some(written)
            }
        };
        match superseded {
            Some(old) if old.path != path || !self.is_current(&path) => {
                remove(&*self.disk, &old.path)
            }
            _ => Ok(()),
        }
    }

    async fn put(
        &self,
        path: &Path,
        temp_path: &Path,
        content: impl Iterator<Item = Vec<u8>> + Send,
    ) -> io::Result<()> {
        let mut file = Replacement::begin(&*self.disk, path, temp_path)?;
        for part in content {
            file.append(&part).await?;
        }
        file.finish().await
    }

    /// Waits for a write in progress and prevents further writes. Otherwise a late write could
    /// delete the snapshot that a restarted member has found in the same directory.
    pub(crate) async fn close(&self) {
        let last = self.writing.acquire().await;
        self.writing.close();
        drop(last);
    }

    fn is_behind(&self, meta: &SnapshotMeta) -> bool {
        let current = self.current.lock();
        current
            .as_ref()
            .is_some_and(|current| current.meta.last_log_id >= meta.last_log_id)
    }

    /// Returns the last log entry covered by the latest snapshot.
    pub(crate) fn last(&self) -> Option<LogId> {
        let current = self.current.lock();
        current
            .as_ref()
            .and_then(|current| current.meta.last_log_id)
    }

    fn load<T>(
        &self,
        path: &Path,
        read: impl FnOnce(SnapshotFile<'_>) -> Result<T, String>,
    ) -> Result<T, DiskError> {
        let bytes = self
            .disk
            .read(path)
            .map_err(|e| DiskError::io("read", path, e))?;
        SnapshotFile::open(&self.sealer, &bytes)
            .and_then(read)
            .map_err(|reason| DiskError::damaged(path, "the snapshot", reason))
    }
}

/// A decoded snapshot from which a member starts.
#[derive(Debug)]
pub(crate) struct Restored {
    pub(crate) meta: SnapshotMeta,
    pub(crate) state: State,
    /// Size of the encoded state in bytes.
    pub(crate) bytes: u64,
}

/// A lazy reader of a member's latest snapshot, used when the snapshot is sent.
#[derive(Clone)]
pub(crate) struct SnapshotReader {
    pub(crate) snapshots: Snapshots,
    pub(crate) blocking: Blocking,
    pub(crate) fatal: FatalReporter,
}

#[async_trait::async_trait]
impl SnapshotSource for SnapshotReader {
    async fn read(&self) -> io::Result<(SnapshotMeta, Bytes)> {
        let snapshots = self.snapshots.clone();
        let reading = self.blocking.run(async move { snapshots.newest_records() });
        match reading.await.map_err(io::Error::other)? {
            Ok(newest) => newest.ok_or_else(|| io::ErrorKind::NotFound.into()),
            Err(error) => {
                self.fatal
                    .report("reading a snapshot", self.snapshots.dir(), chain(&error));
                Err(error.into())
            }
        }
    }
}

/// Returns a snapshot's encoded state, reading it from disk if necessary. A read from disk returns
/// the latest snapshot, which may be newer than `snapshot`.
pub(crate) async fn read(snapshot: Snapshot) -> io::Result<(SnapshotMeta, Bytes)> {
    match snapshot.snapshot {
        Records::InMemory(bytes) => Ok((snapshot.meta, bytes)),
        Records::OnDisk(reader) => reader.read().await,
    }
}

/// Builds a piece's associated data: the file's ID, the piece's number and whether it is the last.
fn associated_data(id: [u8; ID], number: u64, last: bool) -> [u8; MAGIC.len() + ID + 9] {
    let mut associated_data = [0; MAGIC.len() + ID + 9];
    let (magic, rest) = associated_data.split_at_mut(MAGIC.len());
    let (file, rest) = rest.split_at_mut(ID);
    magic.copy_from_slice(MAGIC);
    file.copy_from_slice(&id);
    rest[..8].copy_from_slice(&number.to_le_bytes());
    rest[8] = last.into();
    associated_data
}

/// Returns the content of a snapshot file as a sequence of chunks.
pub(crate) fn sealed<P: AsRef<[u8]>>(
    sealer: &Sealer,
    meta: &SnapshotMeta,
    mut state: impl Iterator<Item = P> + Send,
) -> Result<impl Iterator<Item = Vec<u8>> + Send, CodecError> {
    let id: [u8; ID] = rand::random();
    let sealer = sealer.clone();
    let seal = move |number: u64, plain: &[u8], last: bool| {
        let length =
            u32::try_from(plain.len() + OVERHEAD).expect("a piece is far smaller than 4 GiB");
        let mut piece = Vec::with_capacity(LENGTH + plain.len() + OVERHEAD);
        piece.extend_from_slice(&length.to_le_bytes());
        sealer.seal_to(&associated_data(id, number, last), plain, &mut piece);
        piece
    };
    let begin = [&MAGIC[..], &id, &seal(META, &encode(meta)?, false)].concat();
    let mut number = META;
    let mut ended = false;
    let pieces = std::iter::from_fn(move || {
        if ended {
            return None;
        }
        let piece = state.next();
        ended = piece.is_none();
        number += 1;
        let plain = piece.as_ref().map_or(&[][..], AsRef::as_ref);
        Some(seal(number, plain, ended))
    });
    Ok(std::iter::once(begin).chain(pieces))
}

/// A parsed snapshot file. Only the metadata and the end marker have been decrypted so far.
pub(crate) struct SnapshotFile<'a> {
    meta: SnapshotMeta,
    state: EncodedState<'a>,
}

enum EncodedState<'a> {
    /// The current file format.
    Pieces(Pieces<'a>),
    /// File format version 1.
    One(Bytes),
}

/// The encrypted chunks of a snapshot file that hold the encoded state.
struct Pieces<'a> {
    sealer: &'a Sealer,
    id: [u8; ID],
    file: &'a [u8],
    /// Each piece's number and byte range in the file.
    ranges: Vec<(u64, Range<usize>)>,
}

impl Pieces<'_> {
    fn open(&self, (number, sealed): &(u64, Range<usize>)) -> Result<Vec<u8>, String> {
        let associated_data = associated_data(self.id, *number, false);
        open_piece(self.sealer, &associated_data, &self.file[sealed.clone()])
    }
}

impl<'a> SnapshotFile<'a> {
    pub(crate) fn open(sealer: &'a Sealer, file: &'a [u8]) -> Result<Self, String> {
        if let Some(sealed) = file.strip_prefix(MAGIC_ONE) {
            return Self::open_one(sealer, sealed);
        }
        let (id, _) = file
            .strip_prefix(MAGIC)
            .ok_or("the file is not a snapshot, or was written by a newer version of swarmd")?
            .split_first_chunk::<ID>()
            .ok_or("cut short")?;
        let mut pieces = Vec::new();
        let mut at = MAGIC.len() + ID;
        while at < file.len() {
            let length = file[at..].first_chunk::<LENGTH>().ok_or("cut short")?;
            let length = u32::from_le_bytes(*length) as usize;
            let piece = at + LENGTH..at + LENGTH + length;
            let possible = OVERHEAD..=PIECE_MAX + OVERHEAD;
            if !possible.contains(&length) || piece.end > file.len() {
                return Err("the snapshot is cut short, or a length field is damaged".to_owned());
            }
            at = piece.end;
            pieces.push((pieces.len() as u64, piece));
        }
        let (end, meta) = (pieces.pop(), pieces.first().cloned());
        let (Some((end, sealed_end)), Some((_, sealed_meta))) = (end, meta) else {
            return Err("cut short".to_owned());
        };
        open_piece(sealer, &associated_data(*id, end, true), &file[sealed_end])?;
        let meta = open_piece(
            sealer,
            &associated_data(*id, META, false),
            &file[sealed_meta],
        )?;
        pieces.remove(0);
        Ok(Self {
            meta: decode(&meta).map_err(|error| error.to_string())?,
            state: EncodedState::Pieces(Pieces {
                sealer,
                id: *id,
                file,
                ranges: pieces,
            }),
        })
    }

    /// Opens a version 1 file: a single record with the length-prefixed metadata, then the state.
    fn open_one(sealer: &Sealer, sealed: &[u8]) -> Result<Self, String> {
        let plain = open_piece(sealer, MAGIC_ONE, sealed)?;
        let (length, _) = plain.split_first_chunk::<LENGTH>().ok_or("cut short")?;
        let meta_end = LENGTH + u32::from_le_bytes(*length) as usize;
        let meta = plain.get(LENGTH..meta_end).ok_or("cut short")?;
        Ok(Self {
            meta: decode(meta).map_err(|error| error.to_string())?,
            state: EncodedState::One(Bytes::from(plain).slice(meta_end..)),
        })
    }

    /// Decodes the state.
    pub(crate) fn restore(self) -> Result<Restored, String> {
        let (bytes, state) = match self.state {
            EncodedState::Pieces(pieces) => {
                let lengths = pieces
                    .ranges
                    .iter()
                    .map(|(_, piece)| piece.len() - OVERHEAD);
                let state = State::decode_pieces(&pieces.ranges, |piece| pieces.open(piece));
                (lengths.sum(), state)
            }
            EncodedState::One(state) => (state.len(), State::decode(&state)),
        };
        Ok(Restored {
            meta: self.meta,
            state: state.map_err(|error| error.to_string())?,
            bytes: bytes as u64,
        })
    }

    /// Returns the encoded state, for sending to another member.
    pub(crate) fn records(self) -> Result<(SnapshotMeta, Bytes), String> {
        let state = match self.state {
            EncodedState::Pieces(pieces) => {
                let mut state = Vec::with_capacity(pieces.file.len());
                for piece in &pieces.ranges {
                    state.extend_from_slice(&pieces.open(piece)?);
                }
                state.into()
            }
            EncodedState::One(state) => state,
        };
        Ok((self.meta, state))
    }
}

fn open_piece(sealer: &Sealer, associated_data: &[u8], sealed: &[u8]) -> Result<Vec<u8>, String> {
    sealer
        .open(associated_data, sealed)
        .map_err(|error| error.to_string())
}

fn remove(disk: &dyn Disk, path: &Path) -> Result<(), DiskError> {
    match disk.remove(path) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
            Err(DiskError::io("delete", path, error))
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests;
