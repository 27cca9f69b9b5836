//! An in-memory disk model that determines which writes survive a power cut.
//!
//! Pure, except for [`Disk::load`] and [`store`]. Every file and directory has a visible and a
//! durable version. Data and size become durable only through fsync or fdatasync of the file, and
//! directory entries only through fsync of the directory. LazyFS and ALICE use the same model,
//! which is stricter than the usual behaviour of ext4 and xfs.
//!
//! After a cut, each block independently holds any version that it had since the last sync, so
//! writes can be lost, reordered or torn. A file has any size that it had in that time, whether or
//! not the data was written. Any subset of directory changes survives, but a rename is atomic.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::{OsStr, OsString};
use std::io;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use nix::errno::Errno;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};

/// Inode of the root directory.
pub const ROOT: u64 = 1;
/// File size limit in bytes, so that a runaway writer fails instead of exhausting memory.
const FILE_MAX: usize = 256 << 20;

type Result<T> = std::result::Result<T, Errno>;

/// A disk with its write cache, and the RNG that decides the outcome of a power cut.
#[derive(Debug)]
pub struct Disk {
    nodes: BTreeMap<u64, Node>,
    next: u64,
    /// Directory changes that are not durable yet, oldest first.
    changes: Vec<Change>,
    rng: StdRng,
    lying: bool,
}

#[derive(Clone, Debug)]
struct Node {
    mode: u32,
    kind: Kind,
}

#[derive(Clone, Debug)]
enum Kind {
    File(File),
    Dir(Dir),
}

#[derive(Clone, Debug, Default)]
struct File {
    now: Vec<u8>,
    durable: Vec<u8>,
    pending: Vec<Op>,
}

#[derive(Clone, Debug)]
enum Op {
    Write { at: usize, data: Vec<u8> },
    Resize(usize),
}

type Names = BTreeMap<OsString, u64>;

#[derive(Clone, Debug, Default)]
struct Dir {
    now: Names,
    durable: Names,
}

/// An atomic directory change: either all of its edits survive a cut, or none.
#[derive(Clone, Debug)]
struct Change(Vec<(u64, OsString, Option<u64>)>);

/// The attributes of a file or directory.
#[derive(Clone, Copy, Debug)]
pub struct Attributes {
    /// Inode.
    pub inode: u64,
    /// Length in bytes.
    pub size: u64,
    /// Permission bits.
    pub mode: u32,
    /// Whether it is a directory.
    pub directory: bool,
}

/// The contents of a disk: a file's bytes or a directory's entries, with the permission bits.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Tree {
    /// A file.
    File(u32, Vec<u8>),
    /// A directory.
    Dir(u32, BTreeMap<OsString, Tree>),
}

/// The effect of a cut on one file's unsynced writes, or on the unsynced directory changes.
#[derive(Clone, Copy, Debug)]
enum Fate {
    Lost,
    Kept,
    /// A prefix of the changes survives.
    Prefix,
    /// Each block or directory change survives independently.
    Scattered,
}

const FATES: [Fate; 5] = [
    Fate::Lost,
    Fate::Kept,
    Fate::Prefix,
    Fate::Scattered,
    Fate::Scattered,
];

impl Disk {
    /// Loads the contents of `dir` as durable. A `lying` disk acknowledges syncs but ignores them.
    ///
    /// # Errors
    /// Fails if the directory cannot be read.
    pub fn load(dir: &Path, seed: u64, lying: bool) -> io::Result<Self> {
        let mut disk = Self {
            nodes: BTreeMap::new(),
            next: ROOT,
            changes: Vec::new(),
            rng: StdRng::seed_from_u64(seed),
            lying,
        };
        disk.adopt(load(dir)?);
        Ok(disk)
    }

    fn adopt(&mut self, tree: Tree) -> u64 {
        let inode = self.next;
        self.next += 1;
        let node = match tree {
            Tree::File(mode, data) => Node {
                mode,
                kind: Kind::File(File {
                    now: data.clone(),
                    durable: data,
                    pending: Vec::new(),
                }),
            },
            Tree::Dir(mode, entries) => {
                let names: Names = entries
                    .into_iter()
                    .map(|(name, tree)| (name, self.adopt(tree)))
                    .collect();
                Node {
                    mode,
                    kind: Kind::Dir(Dir {
                        now: names.clone(),
                        durable: names,
                    }),
                }
            }
        };
        self.nodes.insert(inode, node);
        inode
    }

    /// Returns the number of unsynced writes and directory changes.
    #[must_use]
    pub fn unsynced(&self) -> usize {
        let files = self.nodes.values().map(|node| match &node.kind {
            Kind::File(file) => file.pending.len(),
            Kind::Dir(_) => 0,
        });
        files.sum::<usize>() + self.changes.len()
    }

    fn node(&self, inode: u64) -> Result<&Node> {
        self.nodes.get(&inode).ok_or(Errno::ENOENT)
    }

    fn file(&mut self, inode: u64) -> Result<&mut File> {
        match &mut self.nodes.get_mut(&inode).ok_or(Errno::ENOENT)?.kind {
            Kind::File(file) => Ok(file),
            Kind::Dir(_) => Err(Errno::EISDIR),
        }
    }

    fn dir(&self, inode: u64) -> Result<&Dir> {
        match &self.node(inode)?.kind {
            Kind::Dir(dir) => Ok(dir),
            Kind::File(_) => Err(Errno::ENOTDIR),
        }
    }

    fn dir_mut(&mut self, inode: u64) -> Result<&mut Dir> {
        match &mut self.nodes.get_mut(&inode).ok_or(Errno::ENOENT)?.kind {
            Kind::Dir(dir) => Ok(dir),
            Kind::File(_) => Err(Errno::ENOTDIR),
        }
    }

    /// Returns an inode's attributes.
    ///
    /// # Errors
    /// Fails if the inode does not exist.
    pub fn attributes(&self, inode: u64) -> Result<Attributes> {
        let node = self.node(inode)?;
        let (size, directory) = match &node.kind {
            Kind::File(file) => (file.now.len() as u64, false),
            Kind::Dir(_) => (0, true),
        };
        Ok(Attributes {
            inode,
            size,
            mode: node.mode,
            directory,
        })
    }

    /// Looks up a name in a directory.
    ///
    /// # Errors
    /// Fails if the name or the directory does not exist.
    pub fn lookup(&self, parent: u64, name: &OsStr) -> Result<u64> {
        let entry = self.dir(parent)?.now.get(name);
        entry.copied().ok_or(Errno::ENOENT)
    }

    /// Lists the entries of a directory.
    ///
    /// # Errors
    /// Fails if the inode is not a directory.
    pub fn list(&self, inode: u64) -> Result<Vec<(OsString, Attributes)>> {
        let names = self.dir(inode)?.now.iter();
        names
            .map(|(name, inode)| Ok((name.clone(), self.attributes(*inode)?)))
            .collect()
    }

    /// Creates a file or a directory.
    ///
    /// # Errors
    /// Fails if the name exists or the parent is not a directory.
    pub fn make(&mut self, parent: u64, name: &OsStr, mode: u32, directory: bool) -> Result<u64> {
        if self.dir(parent)?.now.contains_key(name) {
            return Err(Errno::EEXIST);
        }
        let inode = self.next;
        self.next += 1;
        let kind = if directory {
            Kind::Dir(Dir::default())
        } else {
            Kind::File(File::default())
        };
        let node = Node {
            mode: mode & 0o7777,
            kind,
        };
        self.nodes.insert(inode, node);
        self.change(vec![(parent, name.to_owned(), Some(inode))])?;
        Ok(inode)
    }

    /// Unlinks a name. The inode remains, for processes that have it open.
    ///
    /// # Errors
    /// Fails if the name does not exist, has the wrong file type, or is a non-empty directory.
    pub fn remove(&mut self, parent: u64, name: &OsStr, directory: bool) -> Result<()> {
        let inode = self.lookup(parent, name)?;
        match (&self.node(inode)?.kind, directory) {
            (Kind::Dir(dir), true) if !dir.now.is_empty() => return Err(Errno::ENOTEMPTY),
            (Kind::Dir(_), true) | (Kind::File(_), false) => {}
            (Kind::Dir(_), false) => return Err(Errno::EISDIR),
            (Kind::File(_), true) => return Err(Errno::ENOTDIR),
        }
        self.change(vec![(parent, name.to_owned(), None)])
    }

    /// Renames an entry, replacing any existing target.
    ///
    /// # Errors
    /// Fails if the source does not exist or the target is a non-empty directory.
    pub fn rename(&mut self, from: (u64, &OsStr), to: (u64, &OsStr)) -> Result<()> {
        let inode = self.lookup(from.0, from.1)?;
        if from == to {
            return Ok(());
        }
        if let Ok(target) = self.lookup(to.0, to.1)
            && let Kind::Dir(dir) = &self.node(target)?.kind
            && !dir.now.is_empty()
        {
            return Err(Errno::ENOTEMPTY);
        }
        self.change(vec![
            (from.0, from.1.to_owned(), None),
            (to.0, to.1.to_owned(), Some(inode)),
        ])
    }

    fn change(&mut self, edits: Vec<(u64, OsString, Option<u64>)>) -> Result<()> {
        for (dir, name, inode) in &edits {
            edit(&mut self.dir_mut(*dir)?.now, name, *inode);
        }
        self.changes.push(Change(edits));
        Ok(())
    }

    /// Sets permission bits. They are durable immediately, because no test depends on them.
    ///
    /// # Errors
    /// Fails if the inode does not exist.
    pub fn set_mode(&mut self, inode: u64, mode: u32) -> Result<()> {
        let node = self.nodes.get_mut(&inode).ok_or(Errno::ENOENT)?;
        node.mode = mode & 0o7777;
        Ok(())
    }

    /// Reads up to `size` bytes from a file.
    ///
    /// # Errors
    /// Fails if the inode is not a file.
    pub fn read(&mut self, inode: u64, at: u64, size: usize) -> Result<&[u8]> {
        let data = &self.file(inode)?.now;
        let from = usize::try_from(at).unwrap_or(usize::MAX).min(data.len());
        Ok(&data[from..data.len().min(from + size)])
    }

    /// Writes to a file, extending it if necessary.
    ///
    /// # Errors
    /// Fails if the inode is not a file, or the file would exceed the size limit.
    pub fn write(&mut self, inode: u64, at: u64, data: &[u8]) -> Result<()> {
        let at = length(at + data.len() as u64)? - data.len();
        self.pending(
            inode,
            Op::Write {
                at,
                data: data.to_vec(),
            },
        )
    }

    /// Truncates a file, or extends it with zeros.
    ///
    /// # Errors
    /// Fails if the inode is not a file, or the file would exceed the size limit.
    pub fn resize(&mut self, inode: u64, size: u64) -> Result<()> {
        self.pending(inode, Op::Resize(length(size)?))
    }

    fn pending(&mut self, inode: u64, op: Op) -> Result<()> {
        let file = self.file(inode)?;
        op.apply(&mut file.now);
        file.pending.push(op);
        Ok(())
    }

    /// Makes a file's data and size durable, or a directory's entries.
    ///
    /// # Errors
    /// Fails if the inode does not exist.
    pub fn sync(&mut self, inode: u64) -> Result<()> {
        let lying = self.lying;
        if let Kind::File(_) = self.node(inode)?.kind {
            let file = self.file(inode)?;
            if !lying {
                for op in std::mem::take(&mut file.pending) {
                    op.apply(&mut file.durable);
                }
            }
        } else if !lying {
            self.sync_names(inode);
        }
        Ok(())
    }

    /// Makes a directory's changes durable. A change that spans several directories is atomic, so
    /// the pending changes of those directories become durable too.
    fn sync_names(&mut self, inode: u64) {
        let mut touched = BTreeSet::from([inode]);
        loop {
            let before = touched.len();
            for Change(edits) in &self.changes {
                if edits.iter().any(|(dir, ..)| touched.contains(dir)) {
                    touched.extend(edits.iter().map(|(dir, ..)| *dir));
                }
            }
            if touched.len() == before {
                break;
            }
        }
        let (durable, rest): (Vec<Change>, Vec<Change>) = std::mem::take(&mut self.changes)
            .into_iter()
            .partition(|Change(edits)| edits.iter().any(|(dir, ..)| touched.contains(dir)));
        self.changes = rest;
        durable.into_iter().for_each(|change| self.keep(change));
    }

    fn keep(&mut self, Change(edits): Change) {
        for (dir, name, inode) in edits {
            if let Ok(dir) = self.dir_mut(dir) {
                edit(&mut dir.durable, &name, inode);
            }
        }
    }

    /// Cuts the power and returns the surviving contents.
    #[must_use]
    pub fn cut(mut self) -> Tree {
        let fate = *FATES.choose(&mut self.rng).expect("the list is not empty");
        let changes = std::mem::take(&mut self.changes);
        let first = self.rng.random_range(0..=changes.len());
        let keep = self.rng.random_range(0.1..0.9);
        for (number, change) in changes.into_iter().enumerate() {
            let kept = match fate {
                Fate::Lost => false,
                Fate::Kept => true,
                Fate::Prefix => number < first,
                Fate::Scattered => self.rng.random_bool(keep),
            };
            if kept {
                self.keep(change);
            }
        }
        // Usually all files share one fate. Otherwise each draws its own, so related files diverge.
        let fate = *FATES.choose(&mut self.rng).expect("the list is not empty");
        let mixed = self.rng.random_bool(0.3);
        let rng = &mut self.rng;
        for node in self.nodes.values_mut() {
            if let Kind::File(file) = &mut node.kind {
                let own = *FATES.choose(rng).expect("the list is not empty");
                file.durable = file.settle(if mixed { own } else { fate }, rng);
            }
        }
        self.tree(ROOT)
    }

    fn tree(&self, inode: u64) -> Tree {
        let node = &self.nodes[&inode];
        match &node.kind {
            Kind::File(file) => Tree::File(node.mode, file.durable.clone()),
            Kind::Dir(dir) => {
                let entries = dir.durable.iter();
                let entries = entries.map(|(name, inode)| (name.clone(), self.tree(*inode)));
                Tree::Dir(node.mode, entries.collect())
            }
        }
    }
}

fn length(bytes: u64) -> Result<usize> {
    let length = usize::try_from(bytes).map_err(|_| Errno::EFBIG)?;
    if length > FILE_MAX {
        return Err(Errno::ENOSPC);
    }
    Ok(length)
}

fn edit(names: &mut Names, name: &OsStr, inode: Option<u64>) {
    match inode {
        Some(inode) => names.insert(name.to_owned(), inode),
        None => names.remove(name),
    };
}

impl Op {
    fn apply(&self, content: &mut Vec<u8>) {
        match self {
            Op::Write { at, data } => {
                if content.len() < at + data.len() {
                    content.resize(at + data.len(), 0);
                }
                content[*at..at + data.len()].copy_from_slice(data);
            }
            Op::Resize(size) => content.resize(*size, 0),
        }
    }
}

impl File {
    /// Returns the file's contents after a cut.
    fn settle(&self, fate: Fate, rng: &mut StdRng) -> Vec<u8> {
        let take = match fate {
            Fate::Lost => 0,
            Fate::Kept => self.pending.len(),
            Fate::Prefix => rng.random_range(0..=self.pending.len()),
            Fate::Scattered => return self.scatter(rng),
        };
        let mut content = self.durable.clone();
        for op in &self.pending[..take] {
            op.apply(&mut content);
        }
        content
    }

    /// Picks a version for each block independently. Truncation is journaled, so later writes
    /// survive only if the truncation does.
    fn scatter(&self, rng: &mut StdRng) -> Vec<u8> {
        let block = *[512, 4096].choose(rng).expect("the list is not empty");
        let newest = rng.random_range(0.0..1.0);
        let mut sizes = vec![self.durable.len()];
        let mut cuts = vec![0];
        for (number, op) in self.pending.iter().enumerate() {
            let size = sizes[number];
            sizes.push(match op {
                Op::Write { at, data } => size.max(at + data.len()),
                Op::Resize(to) => {
                    if *to < size {
                        cuts.push(number + 1);
                    }
                    *to
                }
            });
        }
        let epoch = rng.random_range(0..cuts.len());
        let floor = cuts[epoch];
        let end = cuts
            .get(epoch + 1)
            .map_or(self.pending.len(), |cut| cut - 1);
        let mut content = self.durable.clone();
        for op in &self.pending[..floor] {
            op.apply(&mut content);
        }
        let versions = &self.pending[floor..end];
        let mut touching: BTreeMap<usize, Vec<usize>> = BTreeMap::new();
        for (number, op) in versions.iter().enumerate() {
            if let Op::Write { at, data } = op
                && !data.is_empty()
            {
                for touched in at / block..=(at + data.len() - 1) / block {
                    touching.entry(touched).or_default().push(number);
                }
            }
        }
        for (touched, writes) in touching {
            let kept = if rng.random_bool(newest) {
                writes.len()
            } else {
                rng.random_range(0..=writes.len())
            };
            let (from, to) = (touched * block, (touched + 1) * block);
            for number in &writes[..kept] {
                let Op::Write { at, data } = &versions[*number] else {
                    continue;
                };
                let (start, stop) = (from.max(*at), to.min(at + data.len()));
                if content.len() < stop {
                    content.resize(stop, 0);
                }
                content[start..stop].copy_from_slice(&data[start - at..stop - at]);
            }
        }
        let size = *sizes[floor..=end]
            .choose(rng)
            .expect("the range is not empty");
        content.resize(size, 0);
        content
    }
}

fn load(path: &Path) -> io::Result<Tree> {
    let metadata = std::fs::symlink_metadata(path)?;
    let mode = metadata.permissions().mode() & 0o7777;
    if metadata.is_file() {
        return Ok(Tree::File(mode, std::fs::read(path)?));
    }
    let mut entries = BTreeMap::new();
    for entry in std::fs::read_dir(path)? {
        let entry = entry?;
        entries.insert(entry.file_name(), load(&entry.path())?);
    }
    Ok(Tree::Dir(mode, entries))
}

/// Replaces the contents of `path` with `tree`.
///
/// # Errors
/// Fails if `path` cannot be written.
pub fn store(tree: &Tree, path: &Path) -> io::Result<()> {
    match tree {
        Tree::File(mode, data) => {
            std::fs::write(path, data)?;
            std::fs::set_permissions(path, std::fs::Permissions::from_mode(*mode))
        }
        Tree::Dir(mode, entries) => {
            if path.exists() {
                std::fs::remove_dir_all(path)?;
            }
            std::fs::create_dir(path)?;
            for (name, tree) in entries {
                store(tree, &path.join(name))?;
            }
            std::fs::set_permissions(path, std::fs::Permissions::from_mode(*mode))
        }
    }
}

#[cfg(test)]
mod tests;
