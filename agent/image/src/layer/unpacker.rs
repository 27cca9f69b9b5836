//! Unpacks a whole archive and tracks the state shared by its entries: directories without a tar
//! entry, whiteouts, deferred hard links, directory mtimes and size limits.

mod entry;

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, Read};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::{Component, Path, PathBuf};

use nix::fcntl::{AtFlags, OFlag, openat};
use nix::sys::stat::{Mode, SFlag, fstatat, mkdirat, mknodat};
use nix::sys::time::TimeSpec;
use nix::unistd::{UnlinkatFlags, linkat, unlinkat};
use swarm_space::Guard;
use swarm_sys::metadata::{Handle, Original, Writer};
use swarm_sys::tree::{self, OPAQUE_XATTR, is_whiteout};

use super::error::{LayerError, refused, write_error};
use super::inode::{mark_opaque, remove_existing, same_file};
use crate::archive::Archive;
use crate::implicit::ImplicitEntries;

/// Maximum number of entries in one layer.
const MAX_ENTRIES: usize = 2_000_000;
/// Maximum bytes of paths held in memory while a layer is unpacked.
const MAX_PATHS: usize = 64 << 20;

/// Options for unpacking into a container or volume, where whiteouts have no special meaning.
#[derive(Clone, Debug, Default)]
pub struct LiveTreeOptions {
    /// The destination directory, as a symlink-free path relative to the container's or volume's
    /// root.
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

/// The state of one unpack operation.
pub(super) struct Unpacker<'a> {
    root: BorrowedFd<'a>,
    max_bytes: u64,
    /// Bytes of file contents that may still be written. Counted separately from the archive size,
    /// because sparse files are larger than their archived data.
    left: u64,
    space: Guard,
    writer: Writer,
    /// Directory mtimes, applied last because creating files inside a directory changes its mtime.
    times: BTreeMap<PathBuf, TimeSpec>,
    /// Directories created as parents of other entries, without an entry of their own.
    implied: BTreeSet<PathBuf>,
    /// Hard links whose target comes later in the archive or is in another layer.
    links: Vec<(PathBuf, PathBuf)>,
    /// Bytes of memory still available for storing paths.
    paths: usize,
    /// Options for unpacking into a container or volume; `None` when unpacking an image layer.
    rules: Option<LiveTreeOptions>,
}

impl<'a> Unpacker<'a> {
    pub fn new(root: BorrowedFd<'a>, max_bytes: u64) -> Self {
        Self {
            root,
            max_bytes,
            left: max_bytes,
            space: Guard::default(),
            writer: Writer::new(Original::Kept),
            times: BTreeMap::new(),
            implied: BTreeSet::new(),
            links: Vec::new(),
            paths: MAX_PATHS,
            rules: None,
        }
    }

    /// Configures the unpacker to write into a container or volume instead of an image layer.
    pub fn with_rules(mut self, rules: LiveTreeOptions) -> Self {
        self.rules = Some(rules);
        self
    }

    /// Unpacks all entries. Returns the entries that depend on lower layers, and the path of the
    /// last entry.
    pub fn run<R: Read>(mut self, reader: R) -> Result<(ImplicitEntries, PathBuf), LayerError> {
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
            other => return other.map_err(|err| write_error(path, err)),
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
        tree::open_dir(self.root, &place).map_err(|err| write_error(path, err))
    }

    /// If this layer has a whiteout at the path `place` or at one of its ancestors, replaces the
    /// whiteout with an opaque directory, which keeps the lower layers' contents hidden.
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
        let sys = |source: nix::Error| write_error(path, source);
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

    /// Records that the directory now has its own tar entry, so it no longer inherits its owner and
    /// mode from lower layers.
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
        let sys = |source: nix::Error| write_error(path, source);
        match tree::lstat(self.root, target).map_err(|err| write_error(path, err))? {
            None => return Ok(false),
            Some(stat) if is_whiteout(&stat) => return Ok(false),
            Some(stat) if tree::kind(&stat) == libc::S_IFDIR => {
                return Err(refused(
                    path,
                    format!("cannot create a hard link to a directory ({target:?})"),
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
                    format!("cannot create a hard link to {target}, which does not exist"),
                ));
            }
            let (parent, name) = (self.parent(&path)?, tree::split(&path).1);
            let sys = |source: nix::Error| write_error(&path, source);
            remove_existing(parent.as_fd(), name, false).map_err(sys)?;
            mknodat(&parent, name, SFlag::S_IFREG, Mode::empty(), 0).map_err(sys)?;
            let place = tree::resolve(self.root, &path, |_| false);
            implicit
                .links
                .insert(place.map_err(|err| write_error(&path, err))?, target);
        }
        for (path, &mtime) in self.times.iter().rev() {
            let (parent, name) = tree::split(path);
            if let Ok(parent) = tree::open_dir(self.root, parent) {
                let _ = Handle::Named(parent.as_fd(), name).set_times(mtime.into(), mtime.into());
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

    /// Returns whether `dir` inherits its owner and mode from lower layers: it must still exist,
    /// and no opaque directory may hide the same path in those layers.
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
                    "the path escapes the root directory through a `..` component",
                ));
            }
        }
    }
    Ok(result)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn too_many_directories_do_not_exhaust_memory() {
        let dir = tempfile::tempdir().unwrap();
        let root = File::open(dir.path()).unwrap();
        let mut unpacker = Unpacker::new(root.as_fd(), 0);
        unpacker.paths = 1000;
        let mut insert = |n: u32| {
            let path = PathBuf::from(format!("{n:0>100}"));
            unpacker.set_time_later(&path, TimeSpec::new(0, 0))
        };
        for n in 0..6 {
            insert(n).unwrap();
        }
        let err = insert(6).unwrap_err();
        assert!(err.to_string().contains("too many directories"), "{err}");
    }
}
