//! What the receiver remembers between passes: which inode is a copy of which, and its blocks.
//!
//! The index is a cache. It is valid only while its header file exists, which is removed before a
//! pass writes anything and written again after the copy and the index are on disk. After a crash
//! the next pass starts with an empty index, matches files by name and rereads them.

use std::ffi::CString;
use std::fs::{self, File};
use std::io;
use std::os::fd::{AsFd as _, BorrowedFd};
use std::path::{Path, PathBuf};

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use swarm_sys::inode::Stat;
use swarm_sys::metadata::Xattrs;

use super::log::{Log, Snapshot, Span};
use super::space;
use crate::blocks::Block;
use crate::error::{Context, Error, Result};
use crate::hash::Key;
use crate::stamp::Stamp;
use crate::table::Table;
use crate::tree::{self, Step};
use crate::usage::Usage;
use crate::wire::Lifetime;

/// The version of the scratch files. An index of another version is discarded.
const FORMAT: u32 = 1;

const HEADER: &str = "header";
const SOURCES: &str = "sources";
const REPLICAS: &str = "replicas";
const SKIPPED: &str = "skipped";
const HEAP: &str = "heap";
/// The directory in which a compact index is built.
const COMPACT: &str = "compact";

/// The size in bytes up to which a heap is not worth compacting.
const SMALL_HEAP: u64 = 256 << 10;

/// The record of a non-directory inode of the copy.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub struct Replica {
    /// The number of the sender's inode.
    pub source: u64,
    /// One of the inode's paths, in the heap. It may be outdated.
    pub path: Span,
    /// A hash of that path.
    pub path_hash: u64,
    pub verified: Option<Verified>,
}

/// The content that a regular file had when it was last verified.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub struct Verified {
    /// The file's blocks, in the heap.
    pub blocks: Span,
    /// The stamp of the sender's file.
    pub stamp: Option<Stamp>,
    /// The result of [`Index::fingerprint`]. The other fields hold only while it stays the same.
    pub fingerprint: u64,
}

#[derive(Serialize, Deserialize)]
struct Header {
    format: u32,
    key: Key,
    seed: u64,
}

pub struct Index {
    /// The key for all hashes. The sender gets it too.
    pub key: Key,
    /// Paths, lists of blocks and skipped attributes.
    pub heap: Log,
    /// Whether the copy and the index are synced.
    pub lifetime: Lifetime,
    /// Maps the sender's inode numbers to those of the copy.
    sources: Table<u64, 24>,
    /// Maps the copy's inode numbers to their records.
    replicas: Table<Replica, 96>,
    /// Maps the copy's inode numbers to the extended attributes that they lack, in the heap.
    skipped: Table<Span, 32>,
    seed: u64,
    dir: PathBuf,
}

impl Index {
    /// Opens the index in `dir` for a tree of about `inodes` inodes, and marks it as invalid until
    /// [`Self::commit`].
    pub fn open(dir: &Path, inodes: u64, lifetime: Lifetime) -> io::Result<Self> {
        fs::create_dir_all(dir)?;
        let header = fs::read(dir.join(HEADER)).ok();
        let header = header.and_then(|bytes| postcard::from_bytes::<Header>(&bytes).ok());
        let header = header.filter(|header| header.format == FORMAT);
        remove(&dir.join(HEADER))?;
        if lifetime == Lifetime::Durable {
            File::open(dir)?.sync_all()?;
        }
        let (key, seed) = match header {
            Some(header) => (header.key, header.seed),
            None => {
                for name in [SOURCES, REPLICAS, SKIPPED, HEAP] {
                    remove(&dir.join(name))?;
                }
                (Key::random(), rand::random())
            }
        };
        Ok(Self {
            key,
            heap: Log::open(&dir.join(HEAP))?,
            lifetime,
            sources: Table::open(&dir.join(SOURCES), seed, inodes)?,
            replicas: Table::open(&dir.join(REPLICAS), seed, inodes)?,
            skipped: Table::open(&dir.join(SKIPPED), seed, 0)?,
            seed,
            dir: dir.to_owned(),
        })
    }

    /// Writes the copy at `root` and the index to disk, unless they are temporary.
    pub fn sync(&mut self, root: BorrowedFd<'_>) -> Result<()> {
        self.heap.flush().in_scratch()?;
        if self.lifetime == Lifetime::Temporary {
            return Ok(());
        }
        rustix::fs::syncfs(root).on("sync", b"")?;
        let dir = File::open(&self.dir).in_scratch()?;
        if Stat::of(&dir).in_scratch()?.device != Stat::of(root).in_scratch()?.device {
            rustix::fs::syncfs(dir).in_scratch()?;
        }
        Ok(())
    }

    /// Marks the index as valid. It must follow [`Self::sync`].
    pub fn commit(self) -> Result<()> {
        let header = Header {
            format: FORMAT,
            key: self.key,
            seed: self.seed,
        };
        let bytes = postcard::to_vec(&header).expect("plain data can be serialised");
        // No sync is needed: a header that is lost, empty or zeroed only discards the index.
        fs::write(self.dir.join(HEADER), bytes).in_scratch()
    }

    /// Returns the path for a file that lives only during one pass, removing any earlier one.
    pub fn temporary(&self, name: &str) -> io::Result<PathBuf> {
        let path = self.dir.join(name);
        remove(&path)?;
        Ok(path)
    }

    /// Returns the inode that was last made a copy of the sender's inode `source`, and its record.
    pub fn replica_of(&self, source: u64) -> io::Result<Option<(u64, Replica)>> {
        let Some(inode) = self.sources.get(source)? else {
            return Ok(None);
        };
        let replica = self
            .replica(inode)?
            .filter(|replica| replica.source == source);
        Ok(replica.map(|replica| (inode, replica)))
    }

    /// Returns the sender's inode of which `inode` is the current copy.
    pub fn source_of(&self, inode: u64) -> io::Result<Option<u64>> {
        let Some(Replica { source, .. }) = self.replica(inode)? else {
            return Ok(None);
        };
        Ok((self.sources.get(source)? == Some(inode)).then_some(source))
    }

    pub fn replica(&self, inode: u64) -> io::Result<Option<Replica>> {
        self.replicas.get(inode)
    }

    /// Makes `inode` the copy of the sender's inode `source`. [`Self::update`] must follow.
    pub fn assign(&mut self, source: u64, inode: u64) -> io::Result<()> {
        self.sources.insert(source, &inode).map(drop)
    }

    pub fn update(&mut self, inode: u64, replica: &Replica) -> io::Result<()> {
        self.replicas.insert(inode, replica).map(drop)
    }

    /// Returns the extended attributes that the file system could not store for `inode`.
    pub fn skipped(&self, inode: u64, heap: &Snapshot) -> io::Result<Xattrs> {
        let span = self.skipped.get(inode)?;
        let stored = span.and_then(|span| heap.read(span).next());
        Ok(stored.transpose()?.unwrap_or_default())
    }

    pub fn set_skipped(&mut self, inode: u64, xattrs: &Xattrs) -> io::Result<()> {
        if !xattrs.is_empty() || self.skipped.get(inode)?.is_some() {
            self.skipped.insert(inode, &self.heap.push(xattrs)?)?;
        }
        Ok(())
    }

    /// Returns a number that changes whenever a file of the copy does.
    pub fn fingerprint(&self, stat: &Stat) -> u64 {
        self.key.hash(&(stat.size, stat.mtime, stat.ctime)) as u64
    }

    /// Takes over what `old`, whose heap is `heap`, knows about an inode.
    fn take_over(&mut self, old: &Self, heap: &Snapshot, inode: u64) -> io::Result<()> {
        self.set_skipped(inode, &old.skipped(inode, heap)?)?;
        let (Some(mut replica), None) = (old.replica(inode)?, self.replica(inode)?) else {
            return Ok(());
        };
        replica.path = self.copy_records::<(Vec<u8>, CString)>(heap, replica.path)?;
        if let Some(verified) = &mut replica.verified {
            verified.blocks = self.copy_records::<Block>(heap, verified.blocks)?;
        }
        if old.source_of(inode)?.is_some() {
            self.assign(replica.source, inode)?;
        }
        self.update(inode, &replica)
    }

    fn copy_records<T>(&mut self, from: &Snapshot, span: Span) -> io::Result<Span>
    where
        T: Serialize + DeserializeOwned,
    {
        let start = self.heap.end();
        for record in from.read::<T>(span) {
            self.heap.push(&record?)?;
        }
        Ok(self.heap.since(start))
    }
}

/// Rewrites the index in `scratch` of the copy at `root`, if most of it is outdated. Each pass appends
/// the hashes of all files that it compares, so a copy that receives passes for ever needs this.
///
/// # Errors
/// Fails if the copy cannot be read or the index written. The next pass then rereads the copy.
pub fn compact(root: &Path, scratch: &Path, lifetime: Lifetime) -> Result<(), Error> {
    let size = fs::metadata(scratch.join(HEAP)).map_or(0, |heap| heap.len());
    if size <= SMALL_HEAP {
        return Ok(());
    }
    let root = tree::open_root(root)?;
    let usage = Usage::of(root.as_fd())?;
    if size <= space::index_bytes(usage).saturating_mul(2) {
        return Ok(());
    }
    let dir = scratch.join(COMPACT);
    let mut old = Index::open(scratch, usage.inodes, lifetime).in_scratch()?;
    let mut new = Index::open(&dir, usage.inodes, Lifetime::Temporary).in_scratch()?;
    let heap = old.heap.snapshot().in_scratch()?;
    tree::walk(root.as_fd(), |step| match step {
        Step::Enter(entry, _) | Step::Leaf(entry) => {
            new.take_over(&old, &heap, entry.stat.inode).in_scratch()
        }
        Step::Leave(_) => Ok(()),
    })?;
    for name in [SOURCES, REPLICAS, SKIPPED, HEAP] {
        fs::rename(dir.join(name), scratch.join(name)).in_scratch()?;
    }
    (new.key, new.dir, new.lifetime) = (old.key, old.dir, lifetime);
    new.sync(root.as_fd())?;
    new.commit()
}

fn remove(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(err) if err.kind() == io::ErrorKind::NotFound => Ok(()),
        other => other,
    }
}
