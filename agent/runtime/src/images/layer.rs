//! Unpacks one image layer into a directory for overlayfs.
//!
//! The archive is untrusted: paths are resolved inside the directory, symlinks in the last
//! component are never followed, a `..` that leaves the directory is an error, and sizes and counts
//! are limited. Whiteouts (`.wh.NAME`, `.wh..wh..opq`) affect only lower layers, regardless of
//! their position in the archive. All functions block, and access only the given directory.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::{CString, OsStr};
use std::fs::File;
use std::io::{self, Read};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::FileExt;
use std::path::{Component, Path, PathBuf};

use nix::fcntl::{AtFlags, OFlag, openat, renameat};
use nix::sys::stat::{Mode, SFlag, UtimensatFlags, fstatat, mkdirat, mknodat, utimensat};
use nix::sys::time::TimeSpec;
use nix::unistd::{Gid, Uid, UnlinkatFlags, fchownat, linkat, symlinkat, unlinkat};
use sha2::{Digest, Sha256};
use swarm_proto::id::random_id;

use super::archive::{Archive, Entry, Kind, decompress};
use super::implicit::ImplicitEntries;
use crate::tree;
use crate::tree::{OPAQUE_XATTR, is_whiteout};

/// Maximum number of entries in one layer.
const MAX_ENTRIES: usize = 2_000_000;
/// Maximum size of an extended attribute in bytes, as in the kernel.
const MAX_XATTR: usize = 64 << 10;
/// Maximum bytes of paths held in memory while a layer is unpacked.
const MAX_PATHS: usize = 64 << 20;
const WHITEOUT: &[u8] = b".wh.";
const OPAQUE: &[u8] = b".wh..wh..opq";
/// Prefix of aufs metadata entries, which are ignored.
const AUFS_METADATA: &[u8] = b".wh..wh.";
const FILE_OVER_DIRECTORY: &str = "cannot overwrite directory with non-directory";

/// An error from unpacking a layer.
#[derive(Debug, thiserror::Error)]
pub(crate) enum LayerError {
    #[error("refused {path:?}: {why}")]
    Refused { path: PathBuf, why: String },
    #[error("the unpacked size exceeds the limit of {limit} bytes")]
    TooLarge { limit: u64 },
    #[error(
        "digest mismatch: the contents are {found}, but the image configuration expects {expected}"
    )]
    WrongContents { expected: String, found: String },
    #[error("cannot write {path:?}: {source}")]
    Write { path: PathBuf, source: io::Error },
    #[error("damaged archive, after {after:?}: {source}")]
    Damaged { after: PathBuf, source: io::Error },
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// Unpacks `archive` (plain, gzip or zstd tar) into the empty directory `target`. Fails unless the
/// digest of the uncompressed archive is `diff_id`. After a failure, the caller must remove the
/// partial contents of `target`.
pub(crate) fn unpack(
    archive: File,
    target: &Path,
    diff_id: &str,
    max_bytes: u64,
) -> Result<ImplicitEntries, LayerError> {
    let root: OwnedFd = File::open(target)
        .map_err(|source| LayerError::Write {
            path: target.into(),
            source,
        })?
        .into();
    let mut reader = HashingReader {
        inner: decompress(archive)?,
        hash: Sha256::new(),
        left: max_bytes,
        over: false,
    };
    let result = Unpacker::new(root.as_fd(), max_bytes).run(&mut reader);
    let too_large = LayerError::TooLarge { limit: max_bytes };
    if reader.over {
        return Err(too_large);
    }
    let (implicit, last) = result?;
    // The digest also covers any data after the end-of-archive marker.
    let drained = io::copy(&mut reader, &mut io::sink());
    if reader.over {
        return Err(too_large);
    }
    drained.map_err(|source| LayerError::Damaged {
        after: last,
        source,
    })?;
    let found = format!("sha256:{}", hex::encode(reader.hash.finalize()));
    if found != diff_id {
        return Err(LayerError::WrongContents {
            expected: diff_id.to_owned(),
            found,
        });
    }
    Ok(implicit)
}

/// Options for unpacking into a container or volume, where whiteouts have no special meaning.
#[derive(Clone, Debug, Default)]
pub(crate) struct LiveTreeOptions {
    /// The destination directory, relative to the root and free of symlinks.
    pub prefix: PathBuf,
    /// Whether to refuse replacing a directory with a non-directory, and vice versa.
    pub keep_kinds: bool,
    /// UID and GID for all entries; `None` uses those in the archive.
    pub owner: Option<(u32, u32)>,
    /// Whether a client uploaded the archive. If so, the `./` entry is skipped, as in Docker, so
    /// that `prefix` keeps its owner and mode. Because an upload may be truncated, an existing file
    /// is replaced only after the new file has arrived completely.
    pub upload: bool,
}

/// Unpacks an archive into a container or volume.
pub(crate) fn unpack_into(
    archive: impl Read,
    root: BorrowedFd<'_>,
    rules: LiveTreeOptions,
    max_bytes: u64,
) -> Result<(), LayerError> {
    let mut unpacker = Unpacker::new(root, max_bytes);
    unpacker.rules = Some(rules);
    let mut reader = decompress(archive)?;
    unpacker.run(&mut reader)?;
    // Drain the input: the sender may still be writing trailing padding.
    io::copy(&mut reader, &mut io::sink())?;
    Ok(())
}

/// A reader that hashes its input and enforces a size limit.
struct HashingReader<R> {
    inner: R,
    hash: Sha256,
    left: u64,
    over: bool,
}

impl<R: Read> Read for HashingReader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let n = self.inner.read(buffer)?;
        self.hash.update(&buffer[..n]);
        match self.left.checked_sub(n as u64) {
            Some(left) => self.left = left,
            None => {
                self.over = true;
                return Err(io::Error::other("too large"));
            }
        }
        Ok(n)
    }
}

/// The state of one unpack operation.
struct Unpacker<'a> {
    root: BorrowedFd<'a>,
    max_bytes: u64,
    /// Bytes of file contents that may still be written. Counted separately from the archive size,
    /// because sparse files are larger than their archived data.
    left: u64,
    /// Directory mtimes, applied last because creating files inside a directory changes its mtime.
    times: BTreeMap<PathBuf, TimeSpec>,
    /// Directories created as parents of other entries, without an entry of their own.
    implied: BTreeSet<PathBuf>,
    /// Hard links whose target comes later in the archive or is in another layer.
    links: Vec<(PathBuf, PathBuf)>,
    /// Bytes of memory still available for storing paths.
    paths: usize,
    /// `None` when unpacking an image layer.
    rules: Option<LiveTreeOptions>,
}

impl<'a> Unpacker<'a> {
    fn new(root: BorrowedFd<'a>, max_bytes: u64) -> Self {
        Self {
            root,
            max_bytes,
            left: max_bytes,
            times: BTreeMap::new(),
            implied: BTreeSet::new(),
            links: Vec::new(),
            paths: MAX_PATHS,
            rules: None,
        }
    }

    /// Unpacks all entries. Returns the entries that depend on lower layers, and the path of the
    /// last entry.
    fn run<R: Read>(mut self, reader: R) -> Result<(ImplicitEntries, PathBuf), LayerError> {
        let mut archive = Archive::new(reader);
        let mut last = PathBuf::new();
        for count in 0.. {
            let entry = archive.next_entry();
            let entry = entry.map_err(|source| LayerError::Damaged {
                after: last.clone(),
                source,
            })?;
            let Some(entry) = entry else { break };
            let path = self.place(&entry.path)?;
            if count >= MAX_ENTRIES {
                return Err(refused(&path, "too many files in one layer"));
            }
            self.entry(&mut archive, &path, entry)?;
            last = path;
        }
        let implicit = self.finish()?;
        Ok((implicit, last))
    }

    fn entry<R: Read>(
        &mut self,
        archive: &mut Archive<R>,
        path: &Path,
        entry: Entry,
    ) -> Result<(), LayerError> {
        let sys = |source: nix::Error| write_error(path, source.into());
        let owner = |id: u64| {
            u32::try_from(id).map_err(|_| refused(path, format!("owner ID {id} is out of range")))
        };
        let (uid, gid) = match self.rules.as_ref().and_then(|rules| rules.owner) {
            Some(owner) => owner,
            None => (owner(entry.uid)?, owner(entry.gid)?),
        };
        let is_layer = self.rules.is_none();
        let upload = self.rules.as_ref().filter(|rules| rules.upload);
        let is_upload = upload.is_some();
        if upload.is_some_and(|rules| rules.prefix.as_path() == path) {
            return match entry.kind {
                Kind::Directory => Ok(()),
                _ => Err(refused(path, FILE_OVER_DIRECTORY)),
            };
        }
        if path.as_os_str().is_empty() {
            if !matches!(entry.kind, Kind::Directory) {
                return Err(refused(path, "the root is not a directory"));
            }
            set_owner_and_mode(self.root, OsStr::new("."), uid, gid, Some(entry.mode))
                .map_err(sys)?;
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
        if is_layer && name.as_bytes() == OPAQUE {
            if above.as_os_str().is_empty() {
                // Overlayfs ignores the opaque marker on a layer's root, so ignore it too, as other
                // container engines do.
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

        if self.rules.as_ref().is_some_and(|rules| rules.keep_kinds)
            && let Ok(stat) = fstatat(parent, name, AtFlags::AT_SYMLINK_NOFOLLOW)
        {
            let words = match (&entry.kind, tree::kind(&stat) == libc::S_IFDIR) {
                (Kind::Directory, false) => Some("cannot overwrite non-directory with directory"),
                (Kind::Directory, true) | (_, false) => None,
                (_, true) => Some(FILE_OVER_DIRECTORY),
            };
            if let Some(words) = words {
                return Err(refused(path, words));
            }
        }
        let was_removed = match entry.kind {
            // Keep the existing file until the hard link's target exists.
            Kind::Link(_) => false,
            // Keep the existing file until the uploaded data has arrived.
            Kind::File { .. } if is_upload => false,
            // These invalid entries are rejected below, so keep the existing file.
            Kind::Unknown(_) => false,
            Kind::Symlink(ref target) if target.as_os_str().is_empty() => false,
            // A 0:0 character device is overlayfs' native whiteout.
            Kind::Device {
                block: false,
                major: 0,
                minor: 0,
            } if is_layer => return self.whiteout(parent, path),
            ref kind => {
                remove_existing(parent, name, matches!(kind, Kind::Directory)).map_err(sys)?
            }
        };
        let mode = Some(entry.mode);
        match entry.kind {
            Kind::Directory => {
                match mkdirat(parent, name, Mode::from_bits_truncate(0o700)) {
                    Ok(()) | Err(nix::Error::EEXIST) => {}
                    Err(err) => return Err(sys(err)),
                }
                set_owner_and_mode(parent, name, uid, gid, mode).map_err(sys)?;
                let flags = OFlag::O_DIRECTORY | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC;
                let dir = openat(parent, name, flags, Mode::empty()).map_err(sys)?;
                set_attributes(dir.as_fd(), &entry.attributes)
                    .and_then(|()| match was_removed && is_layer {
                        true => mark_opaque(dir.as_fd()),
                        false => Ok(()),
                    })
                    .map_err(|err| write_error(path, err))?;
                self.no_longer_implied(path)?;
                return self.set_time_later(path, entry.mtime);
            }
            Kind::File { size } => {
                let flags = OFlag::O_CREAT
                    | OFlag::O_EXCL
                    | OFlag::O_WRONLY
                    | OFlag::O_NOFOLLOW
                    | OFlag::O_CLOEXEC;
                let mut create = |name: &OsStr| -> Result<(), LayerError> {
                    let file = openat(parent, name, flags, Mode::from_bits_truncate(0o600));
                    let file = File::from(file.map_err(sys)?);
                    self.copy(archive, &file, path, size)?;
                    // Set the owner first: `chown` clears setuid bits and file capabilities.
                    set_owner_and_mode(parent, name, uid, gid, mode).map_err(sys)?;
                    set_attributes(file.as_fd(), &entry.attributes)
                        .map_err(|err| write_error(path, err))
                };
                match is_upload {
                    true => replace_file(parent, path, create)?,
                    false => create(name)?,
                }
            }
            Kind::Link(target) => {
                let target = self.place(&target)?;
                if target.as_os_str().is_empty() {
                    return Err(refused(path, "a hard link with an empty target"));
                }
                if !self.link(path, &target)? {
                    self.charge_path(path, path.as_os_str().len() + target.as_os_str().len())?;
                    self.links.push((path.to_owned(), target));
                    return Ok(());
                }
                // Hard links share one inode, so the metadata of the last entry wins.
                let meta = fstatat(parent, name, AtFlags::AT_SYMLINK_NOFOLLOW).map_err(sys)?;
                let plain = tree::kind(&meta) != libc::S_IFLNK;
                let changed = (meta.st_uid, meta.st_gid) != (uid, gid)
                    || (plain && meta.st_mode & 0o7777 != entry.mode);
                if changed {
                    set_owner_and_mode(parent, name, uid, gid, mode.filter(|_| plain))
                        .map_err(sys)?;
                }
                if tree::kind(&meta) == libc::S_IFREG && !entry.attributes.is_empty() {
                    let flags = OFlag::O_RDONLY | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC;
                    let file = openat(parent, name, flags, Mode::empty()).map_err(sys)?;
                    set_attributes(file.as_fd(), &entry.attributes)
                        .map_err(|err| write_error(path, err))?;
                }
            }
            Kind::Symlink(target) => {
                if target.as_os_str().is_empty() {
                    return Err(refused(path, "a symbolic link with an empty target"));
                }
                // Store the target unchanged, because it is only ever resolved inside the
                // container.
                symlinkat(&target, parent, name).map_err(sys)?;
                set_owner_and_mode(parent, name, uid, gid, None).map_err(sys)?;
            }
            Kind::Fifo => {
                mknodat(parent, name, SFlag::S_IFIFO, Mode::empty(), 0).map_err(sys)?;
                set_owner_and_mode(parent, name, uid, gid, mode).map_err(sys)?;
            }
            Kind::Device {
                block,
                major,
                minor,
            } => {
                let kind = match block {
                    true => SFlag::S_IFBLK,
                    false => SFlag::S_IFCHR,
                };
                let device = libc::makedev(major, minor);
                match mknodat(parent, name, kind, Mode::empty(), device) {
                    // Skip the device if `mknod` is not permitted; containers get their own /dev
                    // anyway.
                    Err(nix::Error::EPERM) => return Ok(()),
                    other => other.map_err(sys)?,
                }
                set_owner_and_mode(parent, name, uid, gid, mode).map_err(sys)?;
            }
            Kind::Unknown(kind) => {
                let kind = char::from(kind).escape_default();
                return Err(refused(path, format!("unknown tar entry type '{kind}'")));
            }
        }
        let time = &entry.mtime;
        utimensat(parent, name, time, time, UtimensatFlags::NoFollowSymlink).map_err(sys)
    }

    /// Maps a path in the archive to its destination, relative to the root.
    fn place(&self, path: &Path) -> Result<PathBuf, LayerError> {
        let path = relative(path)?;
        Ok(match &self.rules {
            Some(rules) => rules.prefix.join(path),
            None => path,
        })
    }

    /// Opens the parent directory of `path`, creating any missing directories.
    fn parent(&mut self, path: &Path) -> Result<OwnedFd, LayerError> {
        let (parent, _) = tree::split(path);
        match tree::open_dir(self.root, parent) {
            Err(nix::Error::ENOENT | nix::Error::ENOTDIR) => {}
            other => return other.map_err(|err| write_error(path, err.into())),
        }
        let mut made = Vec::new();
        let place = tree::resolve(self.root, parent, |_| false).and_then(|place| {
            self.recreate_removed_dir(&place)?;
            tree::make_dirs(self.root, &place, |dir| {
                made.push(dir.to_owned());
                Ok(())
            })?;
            Ok(place)
        });
        let place = place.map_err(|err| write_error(path, err))?;
        for dir in made {
            self.charge_path(&dir, dir.as_os_str().len())?;
            self.implied.insert(dir);
        }
        tree::open_dir(self.root, &place).map_err(|err| write_error(path, err.into()))
    }

    /// If this layer has a whiteout for `place` or one of its ancestors, replaces the whiteout with
    /// an opaque directory.
    fn recreate_removed_dir(&self, place: &Path) -> io::Result<()> {
        for dir in place.ancestors() {
            if tree::lstat(self.root, dir)?.is_some_and(|stat| is_whiteout(&stat)) {
                let (parent, name) = tree::split(dir);
                let parent = tree::open_dir(self.root, parent)?;
                unlinkat(&parent, name, UnlinkatFlags::NoRemoveDir)?;
                mkdirat(&parent, name, Mode::from_bits_truncate(0o755))?;
                return mark_opaque(tree::open_dir(self.root, dir)?.as_fd());
            }
        }
        Ok(())
    }

    /// Applies a whiteout: hides `path` in lower layers, but keeps this layer's own entry.
    fn whiteout(&mut self, parent: BorrowedFd<'_>, path: &Path) -> Result<(), LayerError> {
        let sys = |source: nix::Error| write_error(path, source.into());
        let name = tree::split(path).1;
        match fstatat(parent, name, AtFlags::AT_SYMLINK_NOFOLLOW) {
            Err(nix::Error::ENOENT) => {
                mknodat(parent, name, SFlag::S_IFCHR, Mode::empty(), 0).map_err(sys)
            }
            Ok(stat) if tree::kind(&stat) == libc::S_IFDIR => {
                let flags = OFlag::O_DIRECTORY | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC;
                let dir = openat(parent, name, flags, Mode::empty()).map_err(sys)?;
                mark_opaque(dir.as_fd()).map_err(|err| write_error(path, err))?;
                self.no_longer_implied(path)
            }
            // An existing non-directory in this layer already hides the path in lower layers.
            other => other.map(drop).map_err(sys),
        }
    }

    /// Records that the directory has an explicit owner and mode.
    fn no_longer_implied(&mut self, path: &Path) -> Result<(), LayerError> {
        if !self.implied.is_empty() {
            let place = tree::resolve(self.root, path, |_| false);
            self.implied
                .remove(&place.map_err(|err| write_error(path, err))?);
        }
        Ok(())
    }

    /// Creates a hard link from `path` to `target`. Returns `false` if `target` does not exist in
    /// this layer yet.
    fn link(&mut self, path: &Path, target: &Path) -> Result<bool, LayerError> {
        let sys = |source: nix::Error| write_error(path, source.into());
        match tree::lstat(self.root, target).map_err(|err| write_error(path, err))? {
            None => return Ok(false),
            Some(stat) if is_whiteout(&stat) => return Ok(false),
            Some(stat) if tree::kind(&stat) == libc::S_IFDIR => {
                return Err(refused(
                    path,
                    format!("a hard link to a directory, {target:?}"),
                ));
            }
            Some(_) => {}
        }
        let (from, from_name) = tree::split(target);
        let from = tree::open_dir(self.root, from).map_err(sys)?;
        let (parent, name) = (self.parent(path)?, tree::split(path).1);
        if same_file(from.as_fd(), from_name, parent.as_fd(), name) {
            return Ok(true);
        }
        remove_existing(parent.as_fd(), name, false).map_err(sys)?;
        linkat(&from, from_name, &parent, name, AtFlags::empty()).map_err(sys)?;
        Ok(true)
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
                let text = "a sparse file has data beyond its end";
                return Err(damaged(io::Error::other(text)));
            }
            to.write_all_at(&buffer[..piece.length], piece.offset)
                .map_err(|err| write_error(path, err))?;
        }
        match end == size {
            true => Ok(()),
            false => to.set_len(size).map_err(|err| write_error(path, err)),
        }
    }

    fn set_time_later(&mut self, path: &Path, mtime: TimeSpec) -> Result<(), LayerError> {
        self.charge_path(path, path.as_os_str().len())?;
        self.times.insert(path.to_owned(), mtime);
        Ok(())
    }

    /// Counts `bytes` against the memory limit for stored paths. Fails if the limit is exceeded.
    fn charge_path(&mut self, path: &Path, bytes: usize) -> Result<(), LayerError> {
        // Adds 64 bytes for the collection's per-entry overhead.
        let left = self.paths.checked_sub(bytes + 64);
        self.paths = left.ok_or_else(|| refused(path, "too many directories in one layer"))?;
        Ok(())
    }

    /// Creates deferred hard links, sets directory mtimes, and returns the entries that depend on
    /// lower layers.
    fn finish(mut self) -> Result<ImplicitEntries, LayerError> {
        let mut implicit = ImplicitEntries::default();
        let mut outside = Vec::new();
        for (path, target) in std::mem::take(&mut self.links) {
            if self.is_free(&path)? && !self.link(&path, &target)? {
                outside.push((path, target));
            }
        }
        for (path, target) in outside {
            if self.rules.is_some() {
                let target = target.display();
                return Err(refused(
                    &path,
                    format!("a hard link to {target}, which does not exist"),
                ));
            }
            let (parent, name) = (self.parent(&path)?, tree::split(&path).1);
            let sys = |source: nix::Error| write_error(&path, source.into());
            remove_existing(parent.as_fd(), name, false).map_err(sys)?;
            mknodat(&parent, name, SFlag::S_IFREG, Mode::empty(), 0).map_err(sys)?;
            let place = tree::resolve(self.root, &path, |_| false);
            implicit
                .links
                .insert(place.map_err(|err| write_error(&path, err))?, target);
        }
        for (path, mtime) in self.times.iter().rev() {
            let (parent, name) = tree::split(path);
            if let Ok(parent) = tree::open_dir(self.root, parent) {
                let _ = utimensat(&parent, name, mtime, mtime, UtimensatFlags::NoFollowSymlink);
            }
        }
        if self.rules.is_some() {
            return Ok(implicit);
        }
        for dir in std::mem::take(&mut self.implied) {
            let inherits = self.inherits(&dir);
            if inherits.map_err(|err| write_error(&dir, err))? {
                implicit.directories.insert(dir);
            }
        }
        Ok(implicit)
    }

    /// Returns whether a deferred hard link can still be created, that is, no later entry has taken
    /// its path.
    fn is_free(&self, path: &Path) -> Result<bool, LayerError> {
        let found = tree::lstat(self.root, path).map_err(|err| write_error(path, err))?;
        Ok(found.is_none_or(|stat| is_whiteout(&stat)))
    }

    /// Returns whether the directory still exists and no opaque directory hides its counterparts in
    /// lower layers.
    fn inherits(&self, dir: &Path) -> io::Result<bool> {
        use xattr::FileExt;
        let found = tree::lstat(self.root, dir)?;
        if found.is_none_or(|stat| tree::kind(&stat) != libc::S_IFDIR) {
            return Ok(false);
        }
        for above in dir.ancestors() {
            let above = File::from(tree::open_dir(self.root, above)?);
            if above.get_xattr(OPAQUE_XATTR)?.is_some() {
                return Ok(false);
            }
        }
        Ok(true)
    }
}

fn refused(path: &Path, why: impl Into<String>) -> LayerError {
    LayerError::Refused {
        path: path.into(),
        why: why.into(),
    }
}

fn write_error(path: &Path, source: io::Error) -> LayerError {
    LayerError::Write {
        path: path.into(),
        source,
    }
}

/// Normalises `path` to a relative path without `.` and `..`. Fails if it escapes the layer.
fn relative(path: &Path) -> Result<PathBuf, LayerError> {
    let mut result = PathBuf::new();
    for part in path.components() {
        match part {
            Component::Normal(part) => result.push(part),
            Component::RootDir | Component::CurDir => {}
            Component::ParentDir if result.pop() => {}
            Component::ParentDir | Component::Prefix(_) => {
                return Err(refused(
                    path,
                    "the path escapes the root directory through ..",
                ));
            }
        }
    }
    Ok(result)
}

/// Marks the directory as opaque, which hides its contents in lower layers.
fn mark_opaque(dir: BorrowedFd<'_>) -> io::Result<()> {
    xattr_set(dir, OPAQUE_XATTR.as_bytes(), b"y")
}

fn same_file(left: BorrowedFd<'_>, name: &OsStr, right: BorrowedFd<'_>, other: &OsStr) -> bool {
    let look = |dir: BorrowedFd<'_>, name: &OsStr| {
        let stat = fstatat(dir, name, AtFlags::AT_SYMLINK_NOFOLLOW).ok()?;
        Some((stat.st_dev, stat.st_ino))
    };
    look(left, name).is_some_and(|left| look(right, other) == Some(left))
}

/// Removes an existing entry so that a later entry can replace it. Keeps a directory if
/// `keep_directory` is set. Returns whether the removed entry was a whiteout.
fn remove_existing(
    parent: BorrowedFd<'_>,
    name: &OsStr,
    keep_directory: bool,
) -> nix::Result<bool> {
    let meta = match fstatat(parent, name, AtFlags::AT_SYMLINK_NOFOLLOW) {
        Ok(meta) => meta,
        Err(nix::Error::ENOENT) => return Ok(false),
        Err(err) => return Err(err),
    };
    if tree::kind(&meta) != libc::S_IFDIR {
        unlinkat(parent, name, UnlinkatFlags::NoRemoveDir)?;
        return Ok(is_whiteout(&meta));
    }
    if keep_directory {
        return Ok(false);
    }
    // Address the entry through `/proc/self/fd`, because the tree may belong to a container, whose
    // paths resolve differently on the host.
    let path = format!("/proc/self/fd/{}", parent.as_raw_fd());
    tree::remove(&Path::new(&path).join(name))
        .map_err(|err| nix::Error::from_raw(err.raw_os_error().unwrap_or(libc::EIO)))?;
    Ok(false)
}

/// Calls `create` with a temporary name in `parent`, then renames that file to `path`, which is in
/// `parent`. If `create` fails, removes the temporary file and leaves `path` unchanged.
fn replace_file(
    parent: BorrowedFd<'_>,
    path: &Path,
    create: impl FnOnce(&OsStr) -> Result<(), LayerError>,
) -> Result<(), LayerError> {
    let temporary = format!(".swarm-cp-{}", random_id());
    let (temporary, name) = (OsStr::new(&temporary), tree::split(path).1);
    let rename = || renameat(parent, temporary, parent, name);
    let replaced = create(temporary).and_then(|()| {
        let renamed = match rename() {
            Err(nix::Error::EISDIR) => remove_existing(parent, name, false).and_then(|_| rename()),
            other => other,
        };
        renamed.map_err(|err| write_error(path, err.into()))
    });
    if replaced.is_err() {
        // Ignore the error, because the temporary file may never have been created.
        let _ = unlinkat(parent, temporary, UnlinkatFlags::NoRemoveDir);
    }
    replaced
}

fn set_owner_and_mode(
    parent: BorrowedFd<'_>,
    name: &OsStr,
    uid: u32,
    gid: u32,
    mode: Option<u32>,
) -> nix::Result<()> {
    let (uid, gid) = (Uid::from_raw(uid), Gid::from_raw(gid));
    fchownat(
        parent,
        name,
        Some(uid),
        Some(gid),
        AtFlags::AT_SYMLINK_NOFOLLOW,
    )?;
    if let Some(mode) = mode {
        // Never follow a symlink, which a running container may have just put there.
        let flags = OFlag::O_PATH | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC;
        let file = openat(parent, name, flags, Mode::empty())?;
        let path = format!("/proc/self/fd/{}", file.as_raw_fd());
        let follow = nix::sys::stat::FchmodatFlags::FollowSymlink;
        let mode = Mode::from_bits_truncate(mode);
        nix::sys::stat::fchmodat(nix::fcntl::AT_FDCWD, path.as_str(), mode, follow)?;
    }
    Ok(())
}

/// Sets the extended attributes that are allowed in images. Skips `trusted.*`, with which an image
/// could forge overlayfs metadata.
fn set_attributes(file: BorrowedFd<'_>, attributes: &[(Vec<u8>, Vec<u8>)]) -> io::Result<()> {
    for (key, value) in attributes {
        let capability = key == b"security.capability";
        let other = key.starts_with(b"user.") || key.starts_with(b"system.posix_acl_");
        if !(capability || other) || value.len() > MAX_XATTR {
            continue;
        }
        match xattr_set(file, key, value) {
            // Containers still work on a file system without extended attributes.
            Err(err) if other && err.raw_os_error() == Some(libc::ENOTSUP) => {}
            result => result.map_err(|err| {
                let key = String::from_utf8_lossy(key);
                io::Error::new(err.kind(), format!("extended attribute {key}: {err}"))
            })?,
        }
    }
    Ok(())
}

fn xattr_set(file: BorrowedFd<'_>, key: &[u8], value: &[u8]) -> io::Result<()> {
    let key = CString::new(key)?;
    // SAFETY: the descriptor is open, the name is NUL-terminated, the value has the given length.
    let result = unsafe {
        libc::fsetxattr(
            file.as_raw_fd(),
            key.as_ptr(),
            value.as_ptr().cast(),
            value.len(),
            0,
        )
    };
    if result == 0 {
        Ok(())
    } else {
        Err(io::Error::last_os_error())
    }
}

#[cfg(test)]
mod tests;
