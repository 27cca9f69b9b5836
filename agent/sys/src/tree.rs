//! Safe operations on an untrusted directory tree, such as a layer or a container's root.
//!
//! Symlinks resolve as if the tree were the root directory, so none can escape it. Errors include
//! the path inside the tree. All functions block, and access only the tree.

use std::collections::{HashSet, VecDeque};
use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Component, Path, PathBuf};
use std::rc::Rc;

use nix::dir::{Dir, OwningIter, Type};
use nix::errno::Errno;
use nix::fcntl::{AtFlags, OFlag, OpenHow, ResolveFlag, openat2, readlinkat, renameat};
use nix::sys::stat::{FchmodatFlags, FileStat, Mode, fchmodat, fstatat, mkdirat};
use nix::unistd::{UnlinkatFlags, unlinkat};

/// The overlayfs attribute that marks an opaque directory, which hides its contents in lower
/// layers.
pub const OPAQUE_XATTR: &str = "trusted.overlay.opaque";

/// Returns whether this is an overlayfs whiteout, which hides a path in lower layers.
pub fn is_whiteout(stat: &FileStat) -> bool {
    kind(stat) == libc::S_IFCHR && stat.st_rdev == 0
}

/// Maximum number of symlinks followed for one path, as in the kernel.
const MAX_LINKS: usize = 40;

/// Maximum directory depth for measuring, archiving or comparing a tree. Removal has no limit.
pub const DEPTH_MAX: usize = 1000;

/// Maximum number of directory levels that [`remove`] keeps open.
const OPEN_LEVELS: usize = 32;

/// Maximum number of subdirectory names that [`remove`] holds for one directory. It reads the
/// directory again for the rest.
const REMOVAL_BATCH: usize = 1024;

/// The cap on the reported size of a tree (1 PiB), so that sums of sizes cannot overflow.
const SIZE_MAX: u64 = 1 << 50;

/// Number of subdirectories that [`size`] collects from a directory before it descends into them.
const SUBDIRECTORY_BATCH: usize = 32;

/// Maximum number of hard-linked files that [`size`] remembers.
const LINKED_MAX: usize = 100_000;

/// Opens `path`, following symlinks within the root.
pub fn open(root: impl AsFd, path: &Path, flags: OFlag) -> nix::Result<OwnedFd> {
    // `O_NOCTTY` keeps a terminal from becoming the controlling terminal. Omit the flag with
    // `O_PATH`, because `openat2` rejects the combination.
    let terminal = if flags.contains(OFlag::O_PATH) {
        OFlag::empty()
    } else {
        OFlag::O_NOCTTY
    };
    let how = OpenHow::new()
        .flags(flags | terminal | OFlag::O_CLOEXEC)
        .resolve(ResolveFlag::RESOLVE_IN_ROOT | ResolveFlag::RESOLVE_NO_MAGICLINKS);
    openat2(root, relative(path), how)
}

/// Opens the directory at `path`, following symlinks within the root.
pub fn open_dir(root: impl AsFd, path: &Path) -> nix::Result<OwnedFd> {
    open(root, path, OFlag::O_DIRECTORY | OFlag::O_RDONLY)
}

/// Returns the metadata of `path` without following a final symlink, or `None` if it does not
/// exist.
pub fn lstat(root: impl AsFd, path: &Path) -> io::Result<Option<FileStat>> {
    let (parent, name) = split(path);
    let found = open_dir(root, parent)
        .and_then(|parent| fstatat(&parent, name, AtFlags::AT_SYMLINK_NOFOLLOW));
    match found {
        Ok(stat) => Ok(Some(stat)),
        Err(nix::Error::ENOENT | nix::Error::ENOTDIR) => Ok(None),
        Err(err) => Err(with_path(path, err.into())),
    }
}

/// Resolves all symlinks in `path` and returns it relative to the root. Missing components are
/// treated as directories. If the predicate `covered` accepts a resolved prefix, such as a mount
/// point, the remaining components are appended unresolved.
pub fn resolve(
    root: impl AsFd,
    path: &Path,
    covered: impl Fn(&Path) -> bool,
) -> io::Result<PathBuf> {
    let mut todo = VecDeque::new();
    let mut at = PathBuf::new();
    prepend(&mut todo, &mut at, path);
    let mut links = 0;
    while let Some(part) = todo.pop_front() {
        if part == ".." {
            at.pop();
            continue;
        }
        at.push(part);
        if covered(&at) {
            at.extend(todo);
            break;
        }
        if lstat(&root, &at)?.is_none_or(|stat| kind(&stat) != libc::S_IFLNK) {
            continue;
        }
        links += 1;
        if links > MAX_LINKS {
            return Err(with_path(path, nix::Error::ELOOP.into()));
        }
        let (parent, name) = split(&at);
        let link = open_dir(&root, parent).and_then(|parent| readlinkat(&parent, name));
        let link = link.map_err(|err| with_path(&at, err.into()))?;
        at.pop();
        prepend(&mut todo, &mut at, Path::new(&link));
    }
    Ok(at)
}

/// Pushes the components of `path` to the front of `todo`, the queue of components to resolve. If
/// `path` is absolute, also resets `at`, the path resolved so far, to the root.
fn prepend(todo: &mut VecDeque<OsString>, at: &mut PathBuf, path: &Path) {
    for part in path.components().rev() {
        match part {
            Component::Normal(part) => todo.push_front(part.to_owned()),
            Component::ParentDir => todo.push_front("..".into()),
            Component::RootDir => *at = PathBuf::new(),
            Component::CurDir | Component::Prefix(_) => {}
        }
    }
}

/// Creates the directory `path` and its parents. The path must be free of symlinks (see
/// [`resolve`]). The callback `made` is called for each new directory, parents first.
pub fn make_dirs(
    root: impl AsFd,
    path: &Path,
    mut made: impl FnMut(&Path) -> io::Result<()>,
) -> io::Result<()> {
    let mut at = PathBuf::new();
    for part in path.components() {
        let above = open_dir(&root, &at).map_err(|err| with_path(&at, err.into()))?;
        at.push(part);
        let mode = Mode::from_bits_truncate(0o755);
        match mkdirat(&above, part.as_os_str(), mode) {
            Ok(()) => {
                // Set the mode explicitly, to override the umask.
                let follow = FchmodatFlags::FollowSymlink;
                fchmodat(&above, part.as_os_str(), mode, follow)?;
                made(&at)?;
            }
            Err(nix::Error::EEXIST) => {}
            Err(err) => return Err(with_path(&at, err.into())),
        }
    }
    match lstat(&root, path)? {
        Some(stat) if kind(&stat) != libc::S_IFDIR => {
            Err(with_path(path, nix::Error::ENOTDIR.into()))
        }
        _ => Ok(()),
    }
}

/// Opens a subdirectory without following a symbolic link or entering another mount.
pub(crate) fn open_child(dir: impl AsFd, name: &Path) -> nix::Result<OwnedFd> {
    let how = OpenHow::new()
        .flags(OFlag::O_RDONLY | OFlag::O_DIRECTORY | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC)
        .resolve(ResolveFlag::RESOLVE_NO_XDEV);
    openat2(dir, name, how)
}

/// Removes a file or a directory tree. Succeeds if `path` does not exist.
pub fn remove_tree(path: &Path) -> io::Result<()> {
    let result = match std::fs::symlink_metadata(path) {
        Ok(meta) if meta.is_dir() => remove(path),
        Ok(_) => std::fs::remove_file(path),
        Err(err) => Err(err),
    };
    match result {
        Err(err) if err.kind() == io::ErrorKind::NotFound => Ok(()),
        other => other.map_err(|err| with_path(path, err)),
    }
}

/// Removes a directory tree of any depth, with bounded memory and descriptors.
///
/// A subtree deeper than [`OPEN_LEVELS`] is moved to the top directory before it is removed. The
/// walk never opens `..`, for two reasons: a running container can change where it leads, and
/// inside a bind mount the lookup takes time proportional to the depth.
///
/// # Errors
/// Fails with `EXDEV` at a mount point: the files of another mount are never removed.
pub fn remove(path: &Path) -> io::Result<()> {
    let flags = OFlag::O_RDONLY | OFlag::O_DIRECTORY | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC;
    let top = nix::fcntl::open(path, flags, Mode::empty())?;
    let mut levels = vec![Level::new(top, PathBuf::new())];
    while let Some(level) = levels.last_mut() {
        let Some(name) = level.subdirectories.pop() else {
            if level.has_more {
                level.read()?;
                continue;
            }
            if let (Some(done), Some(parent)) = (levels.pop(), levels.last()) {
                unlinkat(&parent.dir, &done.name, UnlinkatFlags::RemoveDir)?;
            }
            continue;
        };
        let parent = &levels[levels.len() - 1].dir;
        if levels.len() >= OPEN_LEVELS {
            let moved = PathBuf::from(swarm_proto::id::random_id());
            // Move a deep subtree to the top directory, to limit open descriptors. If the rename
            // fails, as it does across quota projects or subvolumes, remove the subtree in place.
            if renameat(parent, &name, &levels[0].dir, &moved).is_ok() {
                levels[0].add(moved);
                continue;
            }
        }
        let level = Level::new(open_child(parent, &name)?, name);
        levels.push(level);
    }
    std::fs::remove_dir(path)
}

/// An open directory that [`remove`] is working in.
struct Level {
    dir: OwnedFd,
    /// The directory's name in its parent directory.
    name: PathBuf,
    /// At most [`REMOVAL_BATCH`].
    subdirectories: Vec<PathBuf>,
    /// Whether the directory has entries beyond `subdirectories`.
    has_more: bool,
}

impl Level {
    fn new(dir: OwnedFd, name: PathBuf) -> Self {
        Self {
            dir,
            name,
            subdirectories: Vec::new(),
            has_more: true,
        }
    }

    /// Unlinks files and collects subdirectories, until the directory ends or the batch is full.
    fn read(&mut self) -> io::Result<()> {
        self.has_more = false;
        // Dropping the iterator rewinds the directory for the next call.
        for entry in Dir::from_fd(self.dir.try_clone()?)?.iter() {
            let (entry, dir) = (entry?, &self.dir);
            let name = Path::new(OsStr::from_bytes(entry.file_name().to_bytes()));
            if matches!(name.as_os_str().as_bytes(), b"." | b"..") {
                continue;
            }
            let is_dir = match entry.file_type() {
                Some(kind) => kind == Type::Directory,
                None => kind(&fstatat(dir, name, AtFlags::AT_SYMLINK_NOFOLLOW)?) == libc::S_IFDIR,
            };
            if is_dir {
                self.add(name.to_owned())
            } else {
                unlinkat(dir, name, UnlinkatFlags::NoRemoveDir)?
            }
            if self.has_more {
                break;
            }
        }
        Ok(())
    }

    fn add(&mut self, subdirectory: PathBuf) {
        if self.subdirectories.len() < REMOVAL_BATCH {
            self.subdirectories.push(subdirectory)
        } else {
            self.has_more = true;
        }
    }
}

/// Returns the sorted names in a directory.
pub fn list(dir: impl AsFd) -> io::Result<Vec<PathBuf>> {
    let flags = OFlag::O_RDONLY | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC;
    let mut entries = Dir::openat(dir, ".", flags, Mode::empty())?;
    let mut names = Vec::new();
    for entry in entries.iter() {
        let entry = entry?;
        let name = entry.file_name().to_bytes();
        if !matches!(name, b"." | b"..") {
            names.push(PathBuf::from(OsStr::from_bytes(name)));
        }
    }
    names.sort_unstable();
    Ok(names)
}

/// Returns the total file size of a directory tree in bytes, counting hard links once. Skips other
/// mounts and anything deeper than [`DEPTH_MAX`]. Memory use does not grow with the number of files.
pub fn size(dir: &Path) -> io::Result<u64> {
    Ok(usage(dir)?.bytes.min(SIZE_MAX))
}

/// What the contents of a directory tree use.
#[derive(Clone, Copy, Debug, Default)]
pub struct Usage {
    /// The lengths of the files, in bytes.
    pub bytes: u64,
    /// The disk space of the files, in bytes. Holes take none.
    pub allocated: u64,
    /// The number of directory entries.
    pub entries: u64,
}

/// Measures a directory tree by the rules of [`size`].
pub fn usage(dir: &Path) -> io::Result<Usage> {
    let mut total = Total::default();
    let root = Rc::new(OwnedFd::from(File::open(dir)?));
    let mut todo = vec![(root, Unread::Child(PathBuf::from(".")), 0)];
    while let Some((dir, unread, depth)) = todo.pop() {
        let (dir, mut entries) = match unread {
            Unread::Rest(entries) => (dir, entries),
            Unread::Child(name) => match open_child(&*dir, &name) {
                // Skip the directory if it is a mount point, or if a running container has removed
                // or replaced it.
                Err(Errno::EXDEV | Errno::ENOENT | Errno::ENOTDIR | Errno::ELOOP) => continue,
                other => {
                    let child = other?;
                    let entries = Dir::from_fd(child.try_clone()?)?.into_iter();
                    (Rc::new(child), entries)
                }
            },
        };
        let children = total.add_files(&dir, &mut entries)?;
        if children.len() == SUBDIRECTORY_BATCH {
            todo.push((dir.clone(), Unread::Rest(entries), depth));
        }
        let children = children.into_iter().filter(|_| depth < DEPTH_MAX);
        todo.extend(children.map(|name| (dir.clone(), Unread::Child(name), depth + 1)));
    }
    Ok(total.usage)
}

/// What [`size`] has yet to read in an open directory.
enum Unread {
    /// The subdirectory of this name.
    Child(PathBuf),
    /// The directory's remaining entries.
    Rest(OwningIter),
}

/// The sum of file sizes.
#[derive(Default)]
struct Total {
    usage: Usage,
    /// The inodes with several links that have been counted; at most [`LINKED_MAX`].
    linked: HashSet<u64>,
}

impl Total {
    /// Adds the files among `entries` until it has found [`SUBDIRECTORY_BATCH`] subdirectories, and
    /// returns those.
    fn add_files(&mut self, dir: &OwnedFd, entries: &mut OwningIter) -> io::Result<Vec<PathBuf>> {
        let mut children = Vec::new();
        while children.len() < SUBDIRECTORY_BATCH {
            let entry = match entries.next() {
                None | Some(Err(Errno::ENOENT)) => break,
                Some(entry) => entry?,
            };
            let name = Path::new(OsStr::from_bytes(entry.file_name().to_bytes()));
            if matches!(name.as_os_str().as_bytes(), b"." | b"..") {
                continue;
            }
            self.usage.entries += 1;
            // A directory may be the mount point of an unresponsive file system, so avoid stat(2).
            if entry.file_type() == Some(Type::Directory) {
                children.push(name.to_owned());
                continue;
            }
            let stat = match fstatat(dir, name, AtFlags::AT_SYMLINK_NOFOLLOW) {
                Err(Errno::ENOENT) => continue,
                other => other?,
            };
            match kind(&stat) {
                libc::S_IFDIR => children.push(name.to_owned()),
                libc::S_IFREG | libc::S_IFLNK => self.add(&stat),
                _ => {}
            }
        }
        Ok(children)
    }

    fn add(&mut self, stat: &FileStat) {
        let mut shares = 1;
        if stat.st_nlink > 1 {
            if self.linked.contains(&stat.st_ino) {
                return;
            }
            if self.linked.len() < LINKED_MAX {
                self.linked.insert(stat.st_ino);
            } else {
                // Each link counts for its share, which adds up if all links are in the tree.
                shares = u64::from(u32::try_from(stat.st_nlink).unwrap_or(u32::MAX));
            }
        }
        // Saturate, because a few huge sparse files can overflow a `u64`.
        let Usage {
            bytes, allocated, ..
        } = &mut self.usage;
        *bytes = bytes.saturating_add(stat.st_size.unsigned_abs() / shares);
        *allocated =
            allocated.saturating_add(stat.st_blocks.unsigned_abs().saturating_mul(512) / shares);
    }
}

/// Returns the error for a walk that exceeds [`DEPTH_MAX`].
pub fn too_deep() -> io::Error {
    io::Error::other(format!(
        "too many levels of directories: at most {DEPTH_MAX} are supported; flatten or remove the deeper ones"
    ))
}

/// Returns the file type bits of the mode, such as `S_IFDIR`.
pub fn kind(stat: &FileStat) -> u32 {
    stat.st_mode & libc::S_IFMT
}

/// Splits `path` into parent and file name. For the root, returns an empty parent and ".".
pub fn split(path: &Path) -> (&Path, &OsStr) {
    let parent = path.parent().unwrap_or(Path::new(""));
    (parent, path.file_name().unwrap_or(OsStr::new(".")))
}

/// Prefixes an error with the path inside the tree.
pub fn with_path(path: &Path, err: io::Error) -> io::Error {
    let path = Path::new("/").join(path);
    io::Error::new(err.kind(), format!("{}: {err}", path.display()))
}

fn relative(path: &Path) -> &Path {
    let path = path.strip_prefix("/").unwrap_or(path);
    if path.as_os_str().is_empty() {
        Path::new(".")
    } else {
        path
    }
}

/// Creates `levels` nested directories in `top`, each with a file of one byte.
#[cfg(test)]
pub(crate) fn nest(top: &Path, levels: usize) {
    use std::io::Write as _;
    let mut at = OwnedFd::from(File::open(top).unwrap());
    for _ in 0..levels {
        mkdirat(&at, "a", Mode::S_IRWXU).unwrap();
        at = open_child(&at, Path::new("a")).unwrap();
        let file = nix::fcntl::openat(&at, "f", OFlag::O_CREAT | OFlag::O_WRONLY, Mode::S_IRWXU);
        File::from(file.unwrap()).write_all(b"x").unwrap();
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn a_deep_tree_is_measured_to_the_limit_and_removed_whole() {
        let dir = tempfile::tempdir().unwrap();
        let (top, outside) = (dir.path().join("top"), dir.path().join("outside"));
        for dir in [&top, &outside, &top.join("b")] {
            fs::create_dir(dir).unwrap();
        }
        fs::write(outside.join("kept"), "").unwrap();
        nest(&top, 5_000);
        assert_eq!(size(&top).unwrap(), DEPTH_MAX as u64);
        nest(&top.join("b"), 100);
        symlink(&outside, top.join("a/a/link")).unwrap();
        remove(&top).unwrap();
        assert!(!top.exists() && outside.join("kept").exists());
    }

    #[test]
    fn links_are_followed_inside_only() {
        let dir = tempfile::tempdir().unwrap();
        let root = File::open(dir.path()).unwrap();
        let at = |path: &str| dir.path().join(path);
        fs::create_dir_all(at("usr/lib")).unwrap();
        symlink("usr/lib", at("lib")).unwrap();
        symlink("/run/../run/resolv", at("absolute")).unwrap();
        symlink("../../../../tmp/x", at("usr/up")).unwrap();
        symlink("loop", at("loop")).unwrap();
        symlink("/proc/net/pnp", at("kernel")).unwrap();
        fs::write(at("file"), "").unwrap();
        for (path, expected) in [
            ("/", ""),
            ("/lib/a/b", "usr/lib/a/b"),
            ("lib/../x", "usr/x"),
            ("/absolute", "run/resolv"),
            ("usr/up/y", "tmp/x/y"),
            ("kernel/a", "proc/net/pnp/a"),
            ("missing/../file", "file"),
        ] {
            let found = resolve(&root, Path::new(path), |at| at == Path::new("proc")).unwrap();
            assert_eq!(found, Path::new(expected), "{path}");
        }
        let err = resolve(&root, Path::new("loop/x"), |_| false).unwrap_err();
        assert!(err.to_string().contains("/loop/x: "), "{err}");
        make_dirs(&root, Path::new("run/a"), |_| Ok(())).unwrap();
        assert!(at("run/a").is_dir());
        for path in ["file", "file/a"] {
            let err = make_dirs(&root, Path::new(path), |_| Ok(())).unwrap_err();
            assert!(
                err.to_string().starts_with("/file: Not a directory"),
                "{err}"
            );
        }
    }

    #[test]
    fn more_subdirectories_than_a_batch_are_removed_at_any_depth() {
        let dir = tempfile::tempdir().unwrap();
        let top = dir.path().join("top");
        for wide in [top.clone(), top.join("a/".repeat(OPEN_LEVELS - 1))] {
            for number in 0..=2 * REMOVAL_BATCH {
                fs::create_dir_all(wide.join(number.to_string())).unwrap();
                fs::write(wide.join(format!("file{number}")), "").unwrap();
            }
        }
        remove(&top).unwrap();
        assert!(!top.exists());
    }
}
