//! Creates the file, directory, link or device that one archive entry describes.

use std::ffi::{CString, OsStr};
use std::fs::File;
use std::io::{self, Read};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::FileExt;
use std::path::Path;

use nix::fcntl::{AtFlags, OFlag, openat};
use nix::sys::stat::{Mode, fstatat, mkdirat};
use nix::unistd::symlinkat;
use swarm_sys::metadata::{Handle, Metadata, Xattrs, is_essential};
use swarm_sys::{inode, tree};

use super::Unpacker;
use crate::archive::{Archive, Entry, Kind};
use crate::layer::error::{LayerError, refused, write_error};
use crate::layer::inode::{mark_opaque, remove_existing, replace_file};

const WHITEOUT: &[u8] = b".wh.";
const OPAQUE: &[u8] = b".wh..wh..opq";
/// Prefix of aufs metadata entries, which are ignored.
const AUFS_METADATA: &[u8] = b".wh..wh.";
const FILE_OVER_DIRECTORY: &str = "cannot overwrite directory with non-directory";
const DIRECTORY_OVER_FILE: &str = "cannot overwrite non-directory with directory";

/// An archive entry with its destination.
#[derive(Clone, Copy)]
struct Node<'a> {
    entry: &'a Entry,
    /// The destination, relative to the root. Used in errors.
    path: &'a Path,
    parent: BorrowedFd<'a>,
    name: &'a OsStr,
    /// The owner, mode and times to set.
    metadata: &'a Metadata,
}

impl Unpacker<'_> {
    /// Unpacks `entry` to `path`, reading its data from `archive`.
    pub(super) fn entry<R: Read>(
        &mut self,
        archive: &mut Archive<R>,
        path: &Path,
        entry: Entry,
    ) -> Result<(), LayerError> {
        let owner = |id: u64| {
            u32::try_from(id).map_err(|_| refused(path, format!("owner ID {id} is out of range")))
        };
        let (uid, gid) = match self.rules.as_ref().and_then(|rules| rules.owner) {
            Some(owner) => owner,
            None => (owner(entry.uid)?, owner(entry.gid)?),
        };
        let metadata = Metadata {
            uid,
            gid,
            mode: entry.mode as u16,
            atime: entry.mtime.into(),
            mtime: entry.mtime.into(),
            xattrs: Xattrs::new(),
        };
        let is_layer = self.rules.is_none();
        let upload = self.rules.as_ref().filter(|rules| rules.upload);
        if upload.is_some_and(|rules| rules.prefix.as_path() == path) {
            return match entry.kind {
                Kind::Directory => Ok(()),
                _ => Err(LayerError::Overwrite(path.into(), FILE_OVER_DIRECTORY)),
            };
        }
        if path.as_os_str().is_empty() {
            if !matches!(entry.kind, Kind::Directory) {
                return Err(refused(path, "the archive's root entry is not a directory"));
            }
            let root = Handle::Named(self.root, OsStr::new("."));
            match self.writer.write(root, &metadata) {
                // A file server may not let root change the top directory of a volume.
                Err(err) if err.raw_os_error() == Some(libc::EPERM) && !is_layer => {}
                set => _ = set.map_err(|err| write_error(path, err))?,
            }
            return self.set_time_later(path, entry.mtime);
        }
        let (above, name) = tree::split(path);
        if is_layer
            && above
                .iter()
                .any(|part| part.as_bytes().starts_with(AUFS_METADATA))
        {
            return Ok(());
        }
        let parent = self.parent(path)?;
        let parent = parent.as_fd();
        self.space
            .take_entry(parent)
            .map_err(|err| write_error(path, err))?;
        if is_layer && name.as_bytes() == OPAQUE {
            if above.as_os_str().is_empty() {
                // Skip an opaque marker in the layer's root directory, because overlayfs would
                // ignore it. Other container engines do the same.
                return Ok(());
            }
            return mark_opaque(parent).map_err(|err| write_error(path, err));
        }
        if is_layer && let Some(hidden) = name.as_bytes().strip_prefix(WHITEOUT) {
            if matches!(hidden, b"" | b"." | b"..") || hidden.starts_with(WHITEOUT) {
                return Ok(());
            }
            return self.whiteout(parent, &path.with_file_name(OsStr::from_bytes(hidden)));
        }

        let node = Node {
            entry: &entry,
            path,
            parent,
            name,
            metadata: &metadata,
        };
        if self.rules.as_ref().is_some_and(|rules| rules.keep_kinds) {
            node.check_same_kind()?;
        }
        self.create(archive, node)
    }

    fn create<R: Read>(
        &mut self,
        archive: &mut Archive<R>,
        node: Node<'_>,
    ) -> Result<(), LayerError> {
        match node.entry.kind {
            Kind::Directory => self.directory(node),
            Kind::File { size } => self.file(archive, node, size),
            Kind::Link(ref target) => self.hard_link(node, target),
            Kind::Symlink(ref target) => self.symlink(node, target),
            Kind::Fifo => self.special(node, &inode::Kind::Fifo),
            // A 0:0 character device is overlayfs' native whiteout.
            Kind::Device {
                block: false,
                major: 0,
                minor: 0,
            } if self.rules.is_none() => self.whiteout(node.parent, node.path),
            Kind::Device {
                block,
                major,
                minor,
            } => self.special(node, &inode::Kind::device(block, major, minor)),
            Kind::Unknown(kind) => {
                let kind = char::from(kind).escape_default();
                Err(refused(
                    node.path,
                    format!("unknown tar entry type '{kind}'"),
                ))
            }
        }
    }

    fn directory(&mut self, node: Node<'_>) -> Result<(), LayerError> {
        let was_whiteout = node.remove_existing()?;
        match mkdirat(node.parent, node.name, Mode::from_bits_truncate(0o700)) {
            Ok(()) | Err(nix::Error::EEXIST) => {}
            Err(err) => return Err(node.failed(err)),
        }
        let dir = node.open(OFlag::O_DIRECTORY)?;
        self.set_metadata(node, Some(dir.as_fd()))?;
        if was_whiteout && self.rules.is_none() {
            mark_opaque(dir.as_fd()).map_err(|err| node.failed(err))?;
        }
        self.no_longer_implied(node.path)?;
        self.set_time_later(node.path, node.entry.mtime)
    }

    fn file<R: Read>(
        &mut self,
        archive: &mut Archive<R>,
        node: Node<'_>,
        size: u64,
    ) -> Result<(), LayerError> {
        let is_upload = self.rules.as_ref().is_some_and(|rules| rules.upload);
        let mut create = |name: &OsStr| {
            let node = Node { name, ..node };
            let file = File::from(node.open(OFlag::O_CREAT | OFlag::O_EXCL | OFlag::O_WRONLY)?);
            self.copy(archive, &file, node.path, size)?;
            self.set_metadata(node, Some(file.as_fd()))
        };
        if is_upload {
            // Keep the existing file until the uploaded data has arrived.
            return replace_file(node.parent, node.path, create);
        }
        node.remove_existing()?;
        create(node.name)
    }

    /// Creates a hard link. If the target does not exist yet, defers the link until the end of the
    /// archive and leaves any existing file at the link's path in place.
    fn hard_link(&mut self, node: Node<'_>, target: &Path) -> Result<(), LayerError> {
        let (path, target) = (node.path, self.place(target)?);
        if target.as_os_str().is_empty() {
            return Err(refused(path, "the hard link has an empty target"));
        }
        if !self.link(path, &target)? {
            self.charge_path(path, path.as_os_str().len() + target.as_os_str().len())?;
            self.links.push((path.to_owned(), target));
            return Ok(());
        }
        // Apply this entry's metadata too: hard links share one inode, so the last entry wins.
        let meta = fstatat(node.parent, node.name, AtFlags::AT_SYMLINK_NOFOLLOW);
        let meta = meta.map_err(|err| node.failed(err))?;
        let is_file = tree::kind(&meta) == libc::S_IFREG;
        if is_file && !node.entry.attributes.is_empty() {
            return self.set_metadata(node, Some(node.open(OFlag::O_RDONLY)?.as_fd()));
        }
        self.set_metadata(node, None)
    }

    fn symlink(&mut self, node: Node<'_>, target: &Path) -> Result<(), LayerError> {
        if target.as_os_str().is_empty() {
            return Err(refused(node.path, "the symbolic link has an empty target"));
        }
        node.remove_existing()?;
        // Store the symlink's target unchecked, because it is only ever resolved inside the
        // container.
        symlinkat(target, node.parent, node.name).map_err(|err| node.failed(err))?;
        self.set_metadata(node, None)
    }

    /// Creates a FIFO or a device node.
    fn special(&mut self, node: Node<'_>, kind: &inode::Kind) -> Result<(), LayerError> {
        node.remove_existing()?;
        match kind.create(node.parent, node.name) {
            Ok(()) => self.set_metadata(node, None),
            // Skip a device if `mknod` is not permitted; containers get their own /dev anyway.
            Err(err) if err.raw_os_error() == libc::EPERM && *kind != inode::Kind::Fifo => Ok(()),
            Err(err) => Err(node.failed(err)),
        }
    }

    /// Sets the entry's metadata. Only an `open` file or directory gets extended attributes, and
    /// only essential ones: with `trusted.*`, an image could forge overlayfs metadata.
    fn set_metadata(
        &mut self,
        node: Node<'_>,
        open: Option<BorrowedFd<'_>>,
    ) -> Result<(), LayerError> {
        let mut metadata = node.metadata.clone();
        for (key, value) in &node.entry.attributes {
            if open.is_some() && is_essential(key) {
                let key = CString::new(&**key).map_err(|err| node.failed(err))?;
                metadata.xattrs.insert(key, value.clone());
            }
        }
        let inode = open.map_or(Handle::Named(node.parent, node.name), Handle::Open);
        let written = self.writer.write(inode, &metadata);
        written.map(drop).map_err(|err| node.failed(err))
    }

    /// Writes a file's data. Distinguishes a corrupt archive from a write error such as a full
    /// disk.
    fn copy<R: Read>(
        &mut self,
        archive: &mut Archive<R>,
        to: &File,
        path: &Path,
        size: u64,
    ) -> Result<(), LayerError> {
        let too_large = LayerError::TooLarge {
            limit: self.max_bytes,
        };
        self.left = self.left.checked_sub(size).ok_or(too_large)?;
        let damaged = |source| LayerError::Damaged {
            after: path.into(),
            source,
        };
        let mut buffer = vec![0; size.clamp(1, 128 << 10) as usize];
        let mut end = 0;
        while let Some(piece) = archive.read_piece(&mut buffer).map_err(damaged)? {
            end = piece.offset.saturating_add(piece.length as u64);
            if end > size {
                let text = "a sparse file has data beyond its declared size";
                return Err(damaged(io::Error::other(text)));
            }
            self.space
                .take(to, piece.length as u64)
                .and_then(|()| to.write_all_at(&buffer[..piece.length], piece.offset))
                .map_err(|err| write_error(path, err))?;
        }
        if end == size {
            Ok(())
        } else {
            to.set_len(size).map_err(|err| write_error(path, err))
        }
    }
}

impl Node<'_> {
    /// Fails if the entry would replace a directory with a non-directory, or vice versa.
    fn check_same_kind(&self) -> Result<(), LayerError> {
        let Ok(stat) = fstatat(self.parent, self.name, AtFlags::AT_SYMLINK_NOFOLLOW) else {
            return Ok(());
        };
        match (&self.entry.kind, tree::kind(&stat) == libc::S_IFDIR) {
            (Kind::Directory, false) => {
                Err(LayerError::Overwrite(self.path.into(), DIRECTORY_OVER_FILE))
            }
            (Kind::Directory, true) | (_, false) => Ok(()),
            (_, true) => Err(LayerError::Overwrite(self.path.into(), FILE_OVER_DIRECTORY)),
        }
    }

    /// Removes the existing file at the destination, unless both that file and this entry are
    /// directories. Returns whether the removed file was a whiteout.
    fn remove_existing(&self) -> Result<bool, LayerError> {
        let is_directory = matches!(self.entry.kind, Kind::Directory);
        remove_existing(self.parent, self.name, is_directory).map_err(|err| self.failed(err))
    }

    /// Opens the destination without following a symlink. Only its owner can access a new file.
    fn open(&self, flags: OFlag) -> Result<OwnedFd, LayerError> {
        let flags = flags | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC;
        openat(
            self.parent,
            self.name,
            flags,
            Mode::from_bits_truncate(0o600),
        )
        .map_err(|err| self.failed(err))
    }

    fn failed(&self, source: impl Into<io::Error>) -> LayerError {
        write_error(self.path, source)
    }
}
