//! Makes the copy's names, hard links and special files match the sender's offers, and lists the
//! regular files whose content may differ.
//!
//! A name is placed once in a pass, and then keeps its inode. Names that were not offered are
//! removed last, so that a renamed file can be linked from its old name.

use std::ffi::{CStr, CString};
use std::fs::File;
use std::io::Read;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use rustix::fs::{AtFlags, Dir, FileType, OFlags};
use serde::{Deserialize, Serialize};
use swarm_space::Guard;
use swarm_sys::inode::{Kind, Stat, Time};
use swarm_sys::metadata::{Handle, Metadata, Original, Writer};

use super::contents::Job;
use super::index::{Index, Replica, Verified};
use super::log::{Log, Snapshot, Span};
use super::metadata::apply;
use super::place::Place;
use crate::blocks::{self, CHUNK_SIZE, Chunks};
use crate::error::{Context, Error, Result};
use crate::stamp::Stamp;
use crate::table::Table;
use crate::tree::{self, DEPTH_MAX, if_present};
use crate::wire::{Offer, Reader};

/// Maximum length of a name, as in Linux.
const NAME_MAX: usize = 255;

/// The work that remains after the names are in place.
pub struct Plan {
    /// A [`Job`] for each file to request.
    pub jobs: Snapshot,
    /// The disk usage of those files on the sender.
    pub stale_bytes: u64,
    pub changed_entries: u64,
}

/// Reads all offers of a pass, for a tree of about `inodes` inodes, and applies them.
pub fn receive(
    root: BorrowedFd<'_>,
    index: &mut Index,
    inodes: u64,
    reader: &mut Reader<impl Read>,
) -> Result<Plan> {
    let [marks, directories, jobs] = ["marks", "directories", "jobs"];
    let temporary = |name| index.temporary(name).in_scratch();
    let mut names = Names {
        root,
        marks: Table::open(&temporary(marks)?, rand::random(), inodes.saturating_mul(2))
            .in_scratch()?,
        directories: Log::open(&temporary(directories)?).in_scratch()?,
        jobs: Log::open(&temporary(jobs)?).in_scratch()?,
        index,
        writer: Writer::new(Original::Replaced),
        buffer: vec![0; CHUNK_SIZE],
        stale_bytes: 0,
        changed_entries: 0,
    };
    let result = names
        .apply_offers(reader)
        .and_then(|()| names.finish_directories());
    // Unlink the files before the pass syncs, so that they are never written to disk.
    for name in [marks, directories, jobs] {
        names.index.temporary(name).in_scratch()?;
    }
    result?;
    Ok(Plan {
        jobs: names.jobs.snapshot().in_scratch()?,
        stale_bytes: names.stale_bytes,
        changed_entries: names.changed_entries,
    })
}

/// A fact about the current pass.
#[derive(Serialize)]
enum Mark<'a> {
    /// The path was offered.
    Offered(&'a [u8]),
    /// The copy's inode stands for one of the sender's inodes, and cannot be used for another.
    Claimed(u64),
}

/// A directory that is finished after all offers.
#[derive(Serialize, Deserialize)]
struct Directory {
    path: Vec<u8>,
    metadata: Metadata,
    is_new: bool,
}

/// An inode that has got its first name in this pass.
struct Placed {
    /// Its status before the name was linked.
    stat: Stat,
    replica: Replica,
    /// Whether the name was created, and so has been counted as a change.
    is_new_name: bool,
}

struct Names<'a> {
    root: BorrowedFd<'a>,
    index: &'a mut Index,
    writer: Writer,
    /// The hashes of all [`Mark`]s.
    marks: Table<(), 20>,
    directories: Log,
    jobs: Log,
    buffer: Vec<u8>,
    stale_bytes: u64,
    changed_entries: u64,
}

impl Names<'_> {
    fn apply_offers(&mut self, reader: &mut Reader<impl Read>) -> Result<()> {
        let Offer::Enter { metadata, .. } = reader.read()? else {
            return Err(Error::protocol("expected the root directory"));
        };
        let root = Directory {
            path: Vec::new(),
            metadata,
            is_new: false,
        };
        self.directories.push(&root).in_scratch()?;
        let root = self.root.try_clone_to_owned().on("open", b"")?;
        // The open directories, each with the length of its path. `path` starts with all of them.
        let (mut levels, mut path) = (vec![(root, 0)], Vec::new());
        let mut space = Guard::default();
        while let Some((dir, path_len)) = levels.last() {
            let offer = reader.read()?;
            let (Offer::Enter { name, .. }
            | Offer::File { name, .. }
            | Offer::Special { name, .. }) = &offer
            else {
                levels.pop();
                continue;
            };
            check_name(name)?;
            path = tree::join(&path[..*path_len], name);
            space.take_entry(dir).on("create", &path)?;
            // A directory that changes while it is listed can return a name twice.
            if !self.mark(&Mark::Offered(&path))? {
                skip(&offer, reader)?;
                continue;
            }
            let place = Place {
                dir: dir.as_fd(),
                name,
                path: &path,
            };
            match offer {
                Offer::Enter { .. } if levels.len() > DEPTH_MAX => {
                    return Err(Error::protocol("too many levels of directories"));
                }
                Offer::Enter { ref metadata, .. } => {
                    let dir = self.directory(place, metadata)?;
                    levels.push((dir, path.len()));
                }
                Offer::File {
                    inode,
                    stamp,
                    atime,
                    disk_bytes,
                    ..
                } => {
                    self.file(place, inode, stamp, atime, disk_bytes)?;
                }
                Offer::Special {
                    inode,
                    ref kind,
                    ref metadata,
                    ..
                } => {
                    self.special(place, inode, kind, metadata)?;
                }
                Offer::Leave => {}
            }
        }
        Ok(())
    }

    fn directory(&mut self, place: Place<'_>, metadata: &Metadata) -> Result<OwnedFd> {
        let existing = place.stat()?;
        let is_new = existing.is_none_or(|stat| stat.file_type != FileType::Directory);
        if is_new {
            place.create(&Kind::Directory, existing)?;
        }
        let directory = Directory {
            path: place.path.to_vec(),
            metadata: metadata.clone(),
            is_new,
        };
        self.directories.push(&directory).in_scratch()?;
        tree::open(place.dir, place.name.to_bytes(), tree::LIST).on("open", place.path)
    }

    fn special(
        &mut self,
        place: Place<'_>,
        source: u64,
        kind: &Kind,
        metadata: &Metadata,
    ) -> Result<()> {
        if matches!(kind, Kind::Directory | Kind::File) {
            return Err(Error::protocol("expected a special file"));
        }
        if let Some(placed) = self.place(place, source, kind)? {
            let inode = place.handle();
            let (_, changed) = apply(&mut self.writer, self.index, inode, place.path, metadata)?;
            self.changed_entries += u64::from(changed && !placed.is_new_name);
        }
        Ok(())
    }

    fn file(
        &mut self,
        place: Place<'_>,
        source: u64,
        stamp: Option<Stamp>,
        atime: Time,
        disk_bytes: u64,
    ) -> Result<()> {
        let Some(Placed {
            stat,
            mut replica,
            is_new_name,
        }) = self.place(place, source, &Kind::File)?
        else {
            return Ok(());
        };
        let fingerprint = self.index.fingerprint(&stat);
        let verified = replica
            .verified
            .filter(|verified| verified.fingerprint == fingerprint);
        let blocks = match verified {
            Some(verified) if stamp.is_some() && verified.stamp == stamp => {
                if stat.atime != atime {
                    let handle = place.handle();
                    let stat = handle
                        .set_times(atime, stat.mtime)
                        .and_then(|()| handle.stat());
                    let stat = stat.on("set the times of", place.path)?;
                    let fingerprint = self.index.fingerprint(&stat);
                    replica.verified = Some(Verified {
                        fingerprint,
                        ..verified
                    });
                    self.index.update(stat.inode, &replica).in_scratch()?;
                }
                return Ok(());
            }
            Some(verified) => verified.blocks,
            None if stat.size == 0 => Span::default(),
            None => self.hash_file(place, stat.size)?,
        };
        self.stale_bytes = self.stale_bytes.saturating_add(disk_bytes);
        let job = Job {
            path: place.path.to_vec(),
            inode: stat.inode,
            size: stat.size,
            replica,
            blocks,
            is_counted: is_new_name,
        };
        self.jobs.push(&job).map(drop).in_scratch()
    }

    /// Reads a file of the copy, and stores its blocks in the heap.
    fn hash_file(&mut self, place: Place<'_>, size: u64) -> Result<Span> {
        let file = tree::open(place.dir, place.name.to_bytes(), OFlags::NOATIME);
        let file = File::from(file.on("open", place.path)?);
        let (start, mut chunks) = (self.index.heap.end(), Chunks::new(&file, size));
        while let Some((offset, data)) = chunks.next(&mut self.buffer).on("read", place.path)? {
            for block in blocks::split(offset, data, &self.index.key) {
                self.index.heap.push(&block).in_scratch()?;
            }
        }
        Ok(self.index.heap.since(start))
    }

    /// Makes `place` a name of the copy of the sender's inode `source`. Returns `None` if that copy
    /// already got another name in this pass.
    fn place(&mut self, place: Place<'_>, source: u64, kind: &Kind) -> Result<Option<Placed>> {
        let existing = place.stat()?;
        let usable = match existing {
            Some(stat) if place.is(kind, &stat)? => Some(stat),
            _ => None,
        };
        if let Some((inode, replica)) = self.index.replica_of(source).in_scratch()? {
            let in_place = usable.filter(|stat| stat.inode == inode);
            let stat = match in_place {
                Some(stat) => Some(stat),
                None => self.link(inode, &replica, kind, place, existing)?,
            };
            if let Some(stat) = stat {
                if !self.mark(&Mark::Claimed(inode))? {
                    return Ok(None);
                }
                let replica = if replica.path_hash == self.path_hash(place) {
                    replica
                } else {
                    self.record(place, inode, source, replica.verified)?
                };
                return Ok(Some(Placed {
                    stat,
                    replica,
                    is_new_name: in_place.is_none(),
                }));
            }
        }
        // The source has no copy. Take over what has its name, which probably has similar content.
        let (stat, verified, is_new_name) = match usable {
            Some(stat) if self.mark(&Mark::Claimed(stat.inode))? => {
                let previous = self.index.replica(stat.inode).in_scratch()?;
                (stat, previous.and_then(|replica| replica.verified), false)
            }
            _ => {
                place.create(kind, existing)?;
                self.changed_entries += 1;
                let stat = place.handle().stat().on("inspect", place.path)?;
                self.mark(&Mark::Claimed(stat.inode))?;
                (stat, None, true)
            }
        };
        self.index.assign(source, stat.inode).in_scratch()?;
        let replica = self.record(place, stat.inode, source, verified)?;
        Ok(Some(Placed {
            stat,
            replica,
            is_new_name,
        }))
    }

    /// Replaces `existing` at `place` with a hard link to `inode`, and returns that inode's earlier
    /// status. Returns `None` if the inode is not at its recorded path or is of another kind.
    fn link(
        &mut self,
        inode: u64,
        replica: &Replica,
        kind: &Kind,
        place: Place<'_>,
        existing: Option<Stat>,
    ) -> Result<Option<Stat>> {
        let heap = self.index.heap.snapshot().in_scratch()?;
        let path = heap.read::<(Vec<u8>, CString)>(replica.path).next();
        let Some((parent, name)) = path.transpose().in_scratch()? else {
            return Ok(None);
        };
        let path = tree::join(&parent, &name);
        // The link would have to replace a directory that contains the inode.
        if path
            .strip_prefix(place.path)
            .is_some_and(|rest| rest.starts_with(b"/"))
        {
            return Ok(None);
        }
        let dir = tree::open(self.root, &parent, OFlags::PATH | OFlags::DIRECTORY);
        let Some(dir) = if_present(dir).on("open", &parent)? else {
            return Ok(None);
        };
        let from = Place {
            dir: dir.as_fd(),
            name: &name,
            path: &path,
        };
        let stat = match from.stat()? {
            Some(stat) if stat.inode == inode && from.is(kind, &stat)? => stat,
            _ => return Ok(None),
        };
        if existing.is_some() {
            place.remove()?;
        }
        let linked =
            rustix::fs::linkat(from.dir, from.name, place.dir, place.name, AtFlags::empty());
        linked.on("create the hard link", place.path)?;
        self.changed_entries += 1;
        Ok(Some(stat))
    }

    /// Records that `inode` is at `place`, as the copy of `source`.
    fn record(
        &mut self,
        place: Place<'_>,
        inode: u64,
        source: u64,
        verified: Option<Verified>,
    ) -> Result<Replica> {
        let slash = place.path.iter().rposition(|&byte| byte == b'/');
        let parent = &place.path[..slash.unwrap_or(0)];
        let replica = Replica {
            source,
            path: self.index.heap.push(&(parent, place.name)).in_scratch()?,
            path_hash: self.path_hash(place),
            verified,
        };
        self.index.update(inode, &replica).in_scratch()?;
        Ok(replica)
    }

    /// Removes the names that were not offered, and then sets the metadata of each directory.
    fn finish_directories(&mut self) -> Result<()> {
        let directories = self.directories.snapshot().in_scratch()?;
        for directory in directories.read_all() {
            let Directory {
                path,
                metadata,
                is_new,
            } = directory.in_scratch()?;
            let dir = tree::open(self.root, &path, tree::LIST).on("open", &path)?;
            if !is_new {
                self.remove_unoffered(dir.as_fd(), &path)?;
            }
            let inode = Handle::Open(dir.as_fd());
            let (_, changed) = apply(&mut self.writer, self.index, inode, &path, &metadata)?;
            self.changed_entries += u64::from(changed || is_new);
        }
        Ok(())
    }

    fn remove_unoffered(&mut self, dir: BorrowedFd<'_>, dir_path: &[u8]) -> Result<()> {
        let mut entries = Dir::read_from(dir).on("list", dir_path)?;
        while let Some(name) = tree::next_name(&mut entries).on("list", dir_path)? {
            let path = tree::join(dir_path, &name);
            let mark = self.index.key.hash(&Mark::Offered(&path));
            if self.marks.get(mark).in_scratch()?.is_none() {
                tree::remove(dir, &name, &path)?;
                self.changed_entries += 1;
            }
        }
        Ok(())
    }

    /// Sets a mark, and returns whether it is new.
    fn mark(&mut self, mark: &Mark<'_>) -> Result<bool> {
        self.marks
            .insert(self.index.key.hash(mark), &())
            .in_scratch()
    }

    fn path_hash(&self, place: Place<'_>) -> u64 {
        self.index.key.hash_bytes(place.path) as u64
    }
}

/// Refuses a name that is not a single component of a path.
fn check_name(name: &CStr) -> Result<()> {
    let name = name.to_bytes();
    if matches!(name, b"" | b"." | b"..") || name.contains(&b'/') || name.len() > NAME_MAX {
        return Err(Error::protocol("a file name is invalid"));
    }
    Ok(())
}

/// Discards the offers for everything below `offer`.
fn skip(offer: &Offer, reader: &mut Reader<impl Read>) -> Result<()> {
    let mut depth = u64::from(matches!(offer, Offer::Enter { .. }));
    while depth > 0 {
        match reader.read()? {
            Offer::Enter { .. } => depth += 1,
            Offer::Leave => depth -= 1,
            Offer::File { .. } | Offer::Special { .. } => {}
        }
    }
    Ok(())
}
