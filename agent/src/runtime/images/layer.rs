//! Unpacks one layer of an image into a directory for overlayfs.
//!
//! Everything in an archive is hostile: paths are resolved inside the directory, final components are never
//! followed, `..` that leads out ends the unpacking with an error, sizes and counts are bounded.
//! What the layer removes (`.wh.NAME`, `.wh..wh..opq`) is removed from the layers below it only, wherever in the
//! archive it stands. Blocking; touches only the given directory.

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
use super::borrowed::Borrowed;
use crate::runtime::tree::{self, OPAQUE_MARK, is_removed};

/// Files and directories in one layer.
const MAX_ENTRIES: usize = 2_000_000;
/// One extended attribute; the kernel's own limit.
const MAX_XATTR: usize = 64 << 10;
/// Bytes of the paths that are kept in memory until the end of a layer.
const MAX_PATHS: usize = 64 << 20;
const WHITEOUT: &[u8] = b".wh.";
const OPAQUE: &[u8] = b".wh..wh..opq";
/// aufs kept notes of its own under such names; they mean nothing here.
const NOTES: &[u8] = b".wh..wh.";
const FILE_OVER_DIRECTORY: &str = "cannot overwrite directory with non-directory";

/// Why a layer was not unpacked.
#[derive(Debug, thiserror::Error)]
pub(crate) enum LayerError {
    #[error("refused {path:?}: {why}")]
    Refused { path: PathBuf, why: String },
    #[error("more than {limit} bytes unpacked")]
    TooLarge { limit: u64 },
    #[error("contents are {found}, the image says {expected}")]
    WrongContents { expected: String, found: String },
    #[error("cannot write {path:?}: {source}")]
    Write { path: PathBuf, source: io::Error },
    #[error("damaged archive, after {after:?}: {source}")]
    Damaged { after: PathBuf, source: io::Error },
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// Unpacks `archive` (tar, plain or compressed by gzip or zstd) into the empty directory
/// `target`. Fails unless the uncompressed archive's digest is `diff_id`; the directory
/// then holds remains that the caller removes.
pub(crate) fn unpack(
    archive: File,
    target: &Path,
    diff_id: &str,
    max_bytes: u64,
) -> Result<Borrowed, LayerError> {
    let root: OwnedFd = File::open(target)
        .map_err(|source| LayerError::Write {
            path: target.into(),
            source,
        })?
        .into();
    let mut reader = Measured {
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
    let (borrowed, last) = result?;
    // The archive may go on after its end mark; its digest covers that too.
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
    Ok(borrowed)
}

/// How to unpack into a tree that is in use, where nothing stands for what is removed.
#[derive(Clone, Debug, Default)]
pub(crate) struct Rules {
    /// The directory that the archive belongs into, from the root, without links on its way.
    pub prefix: PathBuf,
    /// A directory replaces nothing else, and nothing else a directory.
    pub keep_kinds: bool,
    /// Whose everything is; if not, whose the archive says.
    pub owner: Option<(u32, u32)>,
    /// The archive comes from a client. Its `./` entry is skipped, as in Docker, so `prefix` keeps its owner and mode.
    /// It may end early, so a file replaces an existing one only when it is complete.
    pub upload: bool,
}

/// Unpacks an archive into a tree that is in use.
pub(crate) fn unpack_into(
    archive: impl Read,
    root: BorrowedFd<'_>,
    rules: Rules,
    max_bytes: u64,
) -> Result<(), LayerError> {
    let mut unpacker = Unpacker::new(root, max_bytes);
    unpacker.rules = Some(rules);
    let mut reader = decompress(archive)?;
    unpacker.run(&mut reader)?;
    // Whoever writes it may still be at its end.
    io::copy(&mut reader, &mut io::sink())?;
    Ok(())
}

/// Hashes what is read and stops at a limit.
struct Measured<R> {
    inner: R,
    hash: Sha256,
    left: u64,
    over: bool,
}

impl<R: Read> Read for Measured<R> {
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

/// One layer on its way to the disk.
struct Unpacker<'a> {
    root: BorrowedFd<'a>,
    max_bytes: u64,
    /// Bytes that files may still take. Sparse files are larger than what is read for them.
    left: u64,
    /// Directories get their times last: making files inside would change them again.
    times: BTreeMap<PathBuf, TimeSpec>,
    /// Directories made because something is in them.
    implied: BTreeSet<PathBuf>,
    /// Hard links whose target has not come yet, or is in another layer.
    links: Vec<(PathBuf, PathBuf)>,
    /// Bytes of paths that may still be kept.
    paths: usize,
    /// None for a layer.
    rules: Option<Rules>,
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

    /// Also returns the path of the last entry.
    fn run<R: Read>(mut self, reader: R) -> Result<(Borrowed, PathBuf), LayerError> {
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
        let borrowed = self.finish()?;
        Ok((borrowed, last))
    }

    fn entry<R: Read>(
        &mut self,
        archive: &mut Archive<R>,
        path: &Path,
        entry: Entry,
    ) -> Result<(), LayerError> {
        let sys = |source: nix::Error| write_error(path, source.into());
        let owner = |id: u64| {
            u32::try_from(id).map_err(|_| refused(path, format!("its owner {id} is out of range")))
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
        if is_layer && above.iter().any(|part| part.as_bytes().starts_with(NOTES)) {
            return Ok(());
        }
        let parent = self.parent(path)?;
        let parent = parent.as_fd();
        if is_layer && name.as_bytes() == OPAQUE {
            if above.as_os_str().is_empty() {
                // Overlayfs does not know it there, so no engine hides anything.
                return Ok(());
            }
            return hide_below(parent).map_err(|err| write_error(path, err));
        }
        if is_layer && let Some(hidden) = name.as_bytes().strip_prefix(WHITEOUT) {
            if matches!(hidden, b"" | b"." | b"..") || hidden.starts_with(WHITEOUT) {
                return Ok(());
            }
            return self.remove_below(parent, &path.with_file_name(OsStr::from_bytes(hidden)));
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
            // Waits until its target is there.
            Kind::Link(_) => false,
            // Replaced when the data has arrived.
            Kind::File { .. } if is_upload => false,
            // Refused below, so the existing file stays.
            Kind::Unknown(_) => false,
            Kind::Symlink(ref target) if target.as_os_str().is_empty() => false,
            // That is how overlayfs itself marks what is removed.
            Kind::Device {
                block: false,
                major: 0,
                minor: 0,
            } if is_layer => return self.remove_below(parent, path),
            ref kind => make_way(parent, name, matches!(kind, Kind::Directory)).map_err(sys)?,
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
                        true => hide_below(dir.as_fd()),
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
                    // Owner first: changing it clears set-user-ID and capabilities.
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
                    return Err(refused(path, "a hard link to nothing"));
                }
                if !self.link(path, &target)? {
                    self.keep(path, path.as_os_str().len() + target.as_os_str().len())?;
                    self.links.push((path.to_owned(), target));
                    return Ok(());
                }
                // All names are of one file, and its last entry counts.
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
                    return Err(refused(path, "a symbolic link to nothing"));
                }
                // Stored as it is: it means something only inside the container's root.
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
                    // Not allowed to make any; containers get their own /dev in any case.
                    Err(nix::Error::EPERM) => return Ok(()),
                    other => other.map_err(sys)?,
                }
                set_owner_and_mode(parent, name, uid, gid, mode).map_err(sys)?;
            }
            Kind::Unknown(kind) => {
                let kind = char::from(kind).escape_default();
                return Err(refused(
                    path,
                    format!("an entry of the unknown kind '{kind}'"),
                ));
            }
        }
        let time = &entry.mtime;
        utimensat(parent, name, time, time, UtimensatFlags::NoFollowSymlink).map_err(sys)
    }

    /// Where something of the archive belongs.
    fn place(&self, path: &Path) -> Result<PathBuf, LayerError> {
        let path = relative(path)?;
        Ok(match &self.rules {
            Some(rules) => rules.prefix.join(path),
            None => path,
        })
    }

    /// The directory that `path` is in. Makes those that are missing.
    fn parent(&mut self, path: &Path) -> Result<OwnedFd, LayerError> {
        let (parent, _) = tree::split(path);
        match tree::open_dir(self.root, parent) {
            Err(nix::Error::ENOENT | nix::Error::ENOTDIR) => {}
            other => return other.map_err(|err| write_error(path, err.into())),
        }
        let mut made = Vec::new();
        let place = tree::resolve(self.root, parent, |_| false).and_then(|place| {
            self.make_again(&place)?;
            tree::make_dirs(self.root, &place, |dir| {
                made.push(dir.to_owned());
                Ok(())
            })?;
            Ok(place)
        });
        let place = place.map_err(|err| write_error(path, err))?;
        for dir in made {
            self.keep(&dir, dir.as_os_str().len())?;
            self.implied.insert(dir);
        }
        tree::open_dir(self.root, &place).map_err(|err| write_error(path, err.into()))
    }

    /// Makes the directory on the way to `place` that this layer has removed, if there is one.
    fn make_again(&self, place: &Path) -> io::Result<()> {
        for dir in place.ancestors() {
            if tree::look(self.root, dir)?.is_some_and(|stat| is_removed(&stat)) {
                let (parent, name) = tree::split(dir);
                let parent = tree::open_dir(self.root, parent)?;
                unlinkat(&parent, name, UnlinkatFlags::NoRemoveDir)?;
                mkdirat(&parent, name, Mode::from_bits_truncate(0o755))?;
                return hide_below(tree::open_dir(self.root, dir)?.as_fd());
            }
        }
        Ok(())
    }

    /// Removes what layers below have at `path`. What this layer has there stays.
    fn remove_below(&mut self, parent: BorrowedFd<'_>, path: &Path) -> Result<(), LayerError> {
        let sys = |source: nix::Error| write_error(path, source.into());
        let name = tree::split(path).1;
        match fstatat(parent, name, AtFlags::AT_SYMLINK_NOFOLLOW) {
            Err(nix::Error::ENOENT) => {
                mknodat(parent, name, SFlag::S_IFCHR, Mode::empty(), 0).map_err(sys)
            }
            Ok(stat) if tree::kind(&stat) == libc::S_IFDIR => {
                let flags = OFlag::O_DIRECTORY | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC;
                let dir = openat(parent, name, flags, Mode::empty()).map_err(sys)?;
                hide_below(dir.as_fd()).map_err(|err| write_error(path, err))?;
                self.no_longer_implied(path)
            }
            // Everything else hides what is below by being there.
            other => other.map(drop).map_err(sys),
        }
    }

    /// A directory whose owner and mode are known.
    fn no_longer_implied(&mut self, path: &Path) -> Result<(), LayerError> {
        if !self.implied.is_empty() {
            let place = tree::resolve(self.root, path, |_| false);
            self.implied
                .remove(&place.map_err(|err| write_error(path, err))?);
        }
        Ok(())
    }

    /// Gives the file at `target` the further name `path`. `false` if this layer has no such file yet.
    fn link(&mut self, path: &Path, target: &Path) -> Result<bool, LayerError> {
        let sys = |source: nix::Error| write_error(path, source.into());
        match tree::look(self.root, target).map_err(|err| write_error(path, err))? {
            None => return Ok(false),
            Some(stat) if is_removed(&stat) => return Ok(false),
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
        make_way(parent.as_fd(), name, false).map_err(sys)?;
        linkat(&from, from_name, &parent, name, AtFlags::empty()).map_err(sys)?;
        Ok(true)
    }

    /// Writes a file's data. Tells a damaged archive from a full disk.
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
        self.keep(path, path.as_os_str().len())?;
        self.times.insert(path.to_owned(), mtime);
        Ok(())
    }

    /// Counts bytes that stay in memory until the end.
    fn keep(&mut self, path: &Path, bytes: usize) -> Result<(), LayerError> {
        // What a collection itself takes for an entry counts too.
        let left = self.paths.checked_sub(bytes + 64);
        self.paths = left.ok_or_else(|| refused(path, "too many directories in one layer"))?;
        Ok(())
    }

    /// Links, directories' times, and what this layer takes from others.
    fn finish(mut self) -> Result<Borrowed, LayerError> {
        let mut borrowed = Borrowed::default();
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
                    format!("a hard link to {target}, which is not there"),
                ));
            }
            let (parent, name) = (self.parent(&path)?, tree::split(&path).1);
            let sys = |source: nix::Error| write_error(&path, source.into());
            make_way(parent.as_fd(), name, false).map_err(sys)?;
            mknodat(&parent, name, SFlag::S_IFREG, Mode::empty(), 0).map_err(sys)?;
            let place = tree::resolve(self.root, &path, |_| false);
            borrowed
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
            return Ok(borrowed);
        }
        for dir in std::mem::take(&mut self.implied) {
            let inherits = self.inherits(&dir);
            if inherits.map_err(|err| write_error(&dir, err))? {
                borrowed.directories.insert(dir);
            }
        }
        Ok(borrowed)
    }

    /// Whether a hard link that waited may still have its place: no later entry has taken it.
    fn is_free(&self, path: &Path) -> Result<bool, LayerError> {
        let found = tree::look(self.root, path).map_err(|err| write_error(path, err))?;
        Ok(found.is_none_or(|stat| is_removed(&stat)))
    }

    /// Whether the directory is still there, and layers below may have it too.
    fn inherits(&self, dir: &Path) -> io::Result<bool> {
        use xattr::FileExt;
        let found = tree::look(self.root, dir)?;
        if found.is_none_or(|stat| tree::kind(&stat) != libc::S_IFDIR) {
            return Ok(false);
        }
        for above in dir.ancestors() {
            let above = File::from(tree::open_dir(self.root, above)?);
            if above.get_xattr(OPAQUE_MARK)?.is_some() {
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

/// Without leading `/`, `.` and `..` parts. Refused if it leads out of the layer.
fn relative(path: &Path) -> Result<PathBuf, LayerError> {
    let mut result = PathBuf::new();
    for part in path.components() {
        match part {
            Component::Normal(part) => result.push(part),
            Component::RootDir | Component::CurDir => {}
            Component::ParentDir if result.pop() => {}
            Component::ParentDir | Component::Prefix(_) => {
                return Err(refused(path, "it leads out of the image by .."));
            }
        }
    }
    Ok(result)
}

/// Hides what layers below have in this directory.
fn hide_below(dir: BorrowedFd<'_>) -> io::Result<()> {
    xattr_set(dir, OPAQUE_MARK.as_bytes(), b"y")
}

fn same_file(left: BorrowedFd<'_>, name: &OsStr, right: BorrowedFd<'_>, other: &OsStr) -> bool {
    let look = |dir: BorrowedFd<'_>, name: &OsStr| {
        let stat = fstatat(dir, name, AtFlags::AT_SYMLINK_NOFOLLOW).ok()?;
        Some((stat.st_dev, stat.st_ino))
    };
    look(left, name).is_some_and(|left| look(right, other) == Some(left))
}

/// A later entry replaces an earlier one of the same name, except a directory by a directory.
/// Returns whether the name was removed from the layers below.
fn make_way(parent: BorrowedFd<'_>, name: &OsStr, keep_directory: bool) -> nix::Result<bool> {
    let meta = match fstatat(parent, name, AtFlags::AT_SYMLINK_NOFOLLOW) {
        Ok(meta) => meta,
        Err(nix::Error::ENOENT) => return Ok(false),
        Err(err) => return Err(err),
    };
    if tree::kind(&meta) != libc::S_IFDIR {
        unlinkat(parent, name, UnlinkatFlags::NoRemoveDir)?;
        return Ok(is_removed(&meta));
    }
    if keep_directory {
        return Ok(false);
    }
    // By no other path: the tree may be a container's, whose paths mean something else here.
    let path = format!("/proc/self/fd/{}", parent.as_raw_fd());
    tree::remove(&Path::new(&path).join(name))
        .map_err(|err| nix::Error::from_raw(err.raw_os_error().unwrap_or(libc::EIO)))?;
    Ok(false)
}

/// Calls `create` with a temporary name in `parent`, then renames that file to `path`, which is in `parent`.
/// If `create` fails, removes the temporary file and leaves `path` unchanged.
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
            Err(nix::Error::EISDIR) => make_way(parent, name, false).and_then(|_| rename()),
            other => other,
        };
        renamed.map_err(|err| write_error(path, err.into()))
    });
    if replaced.is_err() {
        // Fails if the file was never created.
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
        // Never through a link, which a running container may have put there meanwhile.
        let flags = OFlag::O_PATH | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC;
        let file = openat(parent, name, flags, Mode::empty())?;
        let path = format!("/proc/self/fd/{}", file.as_raw_fd());
        let follow = nix::sys::stat::FchmodatFlags::FollowSymlink;
        let mode = Mode::from_bits_truncate(mode);
        nix::sys::stat::fchmodat(nix::fcntl::AT_FDCWD, path.as_str(), mode, follow)?;
    }
    Ok(())
}

/// Sets those that an image may carry. `trusted.*` would forge overlayfs' own marks.
fn set_attributes(file: BorrowedFd<'_>, attributes: &[(Vec<u8>, Vec<u8>)]) -> io::Result<()> {
    for (key, value) in attributes {
        let capability = key == b"security.capability";
        let other = key.starts_with(b"user.") || key.starts_with(b"system.posix_acl_");
        if !(capability || other) || value.len() > MAX_XATTR {
            continue;
        }
        match xattr_set(file, key, value) {
            // A file system without them runs containers all the same.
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
