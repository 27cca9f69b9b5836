//! Clones a tree with reflinks: the copy shares its data with the original until either is written.

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::Path;

use rustix::fs::{AtFlags, IFlags, Mode, OFlags};
use rustix::fs::{ioctl_ficlone, ioctl_getflags, ioctl_setflags, linkat, openat};
use rustix::io::Errno;
use swarm_space::Guard;
use swarm_sys::inode::{Kind, Stat};
use swarm_sys::metadata::{Handle, Metadata, Original, Writer};

use crate::control::Control;
use crate::error::{Context, Error};
use crate::file_system::FileSystem;
use crate::origins::Origins;
use crate::stamp::Stamps;
use crate::tree::{self, Entry, LIST, Step};

/// Whether files in the directory `from` can be cloned into the directory `to` without delay, also
/// right after they were written.
#[must_use]
pub fn can_clone(from: &Path, to: &Path) -> bool {
    let flags = OFlags::TMPFILE | OFlags::RDWR | OFlags::CLOEXEC;
    let unnamed = |dir| rustix::fs::open(dir, flags, Mode::RUSR);
    let (Ok(original), Ok(copy)) = (unnamed(from), unnamed(to)) else {
        return false;
    };
    // The probe finds a file system that was made without reflinks, and two different ones.
    FileSystem::of(&original).is_ok_and(FileSystem::clones_changed_files)
        && clone_data(original.as_fd(), copy.as_fd()).is_ok()
}

/// Creates the directory `to` as a clone of the tree at `from`, to which nothing may write meanwhile.
/// It has what a pass would copy, and is not synced. `scratch` is created for the function's own
/// use, on the same file system, and is needed for as long as the result.
///
/// # Errors
/// Fails if a file cannot be cloned, the disk is full, or `control` has stopped the copy.
pub fn clone_tree(
    from: &Path,
    to: &Path,
    scratch: &Path,
    control: &Control,
) -> Result<Origins, Error> {
    // Not `tree::open_root`: before Linux 5.18, both files must be in the same mount.
    let open = |path| rustix::fs::open(path, LIST | OFlags::CLOEXEC, Mode::empty());
    let create = |path| std::fs::create_dir(path).and_then(|()| Ok(open(path)?));
    let source = open(from).on("open", b"")?;
    let stamps = Stamps::begin(source.as_fd(), false)?;
    let mut cloner = Cloner {
        root: create(to).on("create", b"")?,
        links: create(scratch).in_scratch()?,
        origins: Origins::of_clone(&scratch.join("origins"), &stamps).in_scratch()?,
        levels: Vec::new(),
        writer: Writer::new(Original::Replaced),
        space: Guard::default(),
    };
    tree::walk(source.as_fd(), |step| {
        let (entry, done) = match &step {
            Step::Enter(entry, dir) => (entry, cloner.enter(entry, *dir)),
            Step::Leaf(entry) => (entry, cloner.leaf(entry)),
            Step::Leave(entry) => (entry, cloner.leave()),
        };
        let counted = done.and_then(|()| control.advance(entry.stat.disk_bytes.max(1)));
        counted.on("clone", entry.path)
    })?;
    Ok(cloner.origins)
}

struct Cloner {
    root: OwnedFd,
    /// Has a name for each copy with hard links: the number of the original's inode.
    links: OwnedFd,
    origins: Origins,
    /// The copy's open directories. Each gets its metadata last, so that no ACL is inherited.
    levels: Vec<(OwnedFd, Metadata)>,
    writer: Writer,
    space: Guard,
}

impl Cloner {
    fn enter(&mut self, entry: &Entry<'_>, original: BorrowedFd<'_>) -> io::Result<()> {
        let dir = match self.levels.last() {
            None => self.root.try_clone()?,
            Some((parent, _)) => {
                self.space.take_entry(parent)?;
                Kind::Directory.create(parent, entry.name)?;
                tree::open(parent, entry.name.to_bytes(), LIST)?
            }
        };
        let metadata = Metadata::read(Handle::Open(original), entry.stat)?;
        self.levels.push((dir, metadata));
        Ok(())
    }

    fn leave(&mut self) -> io::Result<()> {
        if let Some((dir, metadata)) = self.levels.pop() {
            self.writer.write(Handle::Open(dir.as_fd()), &metadata)?;
        }
        Ok(())
    }

    fn leaf(&mut self, entry: &Entry<'_>) -> io::Result<()> {
        let Entry {
            parent, name, stat, ..
        } = *entry;
        let dir = self.levels.last().map_or(&self.root, |(dir, _)| dir);
        self.space.take_entry(dir)?;
        let link = (stat.links > 1).then(|| stat.inode.to_string());
        if let Some(link) = &link {
            match linkat(&self.links, link, dir, name, AtFlags::empty()) {
                Err(Errno::NOENT) => {}
                linked => return Ok(linked?),
            }
        }
        match Kind::at(parent, name, stat)? {
            Kind::File => {
                let opened = tree::open_file(parent, name.to_bytes(), |it| Ok(it == stat.inode))?;
                let gone = || io::Error::other("it was replaced, or a process has a lease on it");
                let (original, stat) = opened.ok_or_else(gone)?;
                let flags = OFlags::CREATE | OFlags::EXCL | OFlags::WRONLY | OFlags::CLOEXEC;
                let copy = File::from(openat(dir, name, flags, Mode::RUSR | Mode::WUSR)?);
                clone_data(original.as_fd(), copy.as_fd())?;
                let metadata = Metadata::read(Handle::Open(original.as_fd()), &stat)?;
                self.writer.write(Handle::Open(copy.as_fd()), &metadata)?;
            }
            kind => {
                kind.create(dir, name)?;
                let metadata = Metadata::read(Handle::at(parent, name), stat)?;
                self.writer
                    .write(Handle::at(dir.as_fd(), name), &metadata)?;
            }
        }
        self.origins.add(Stat::at(dir, name)?.inode, stat)?;
        if let Some(link) = &link {
            linkat(dir, name, &self.links, link, AtFlags::empty())?;
        }
        Ok(())
    }
}

/// Gives the empty file `copy` the data of `original`. The kernel first writes back the original's
/// dirty pages, including those of shared mappings.
fn clone_data(original: BorrowedFd<'_>, copy: BorrowedFd<'_>) -> Result<(), Errno> {
    match ioctl_ficlone(copy, original) {
        // Btrfs requires that both files or neither have `chattr +C`, which is common for databases.
        Err(Errno::INVAL) => {
            ioctl_setflags(copy, ioctl_getflags(original)? & IFlags::NOCOW)?;
            ioctl_ficlone(copy, original)
        }
        other => other,
    }
}
