//! Extracts an archive from a container into a local directory, using blocking I/O.
//!
//! The archive is untrusted, and so are files that earlier copies left in the directory. Each path
//! is therefore opened one component at a time without following symbolic links, and no function
//! is recursive.

use std::ffi::{OsStr, OsString};
use std::fs::{File, Permissions};
use std::io::{self, ErrorKind, Read};
use std::os::fd::OwnedFd;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Component, Path, PathBuf};
use std::time::{Duration, SystemTime};

use nix::errno::Errno;
use nix::fcntl::{AtFlags, OFlag, open, openat, renameat};
use nix::sys::stat::{Mode, mkdirat};
use nix::unistd::{UnlinkatFlags, linkat, symlinkat, unlinkat};
use swarm_space::{Guard, Guarded};
use tar::{Entry, EntryType, Header};

use super::at;

/// Maximum number of components in a path. The daemon archives no more than 1,000 levels.
const DEPTH_MAX: usize = 2048;
/// Opens a directory for path lookups only, which needs no read permission.
#[cfg(target_os = "linux")]
const SEARCH: OFlag = OFlag::O_PATH;
#[cfg(not(target_os = "linux"))]
const SEARCH: OFlag = OFlag::O_RDONLY;
/// Flags that open a directory on the way to an entry.
const LOOKUP: OFlag = SEARCH.union(OFlag::O_DIRECTORY).union(OFlag::O_CLOEXEC);

/// Extracts an archive of one file or directory to `directory/name`. If `name` is `None`, the
/// archived directory's contents go directly into `directory`.
///
/// As with `docker cp`, a file replaces a file or a link, directories are merged, and a directory
/// neither replaces nor is replaced by anything else. Each file is replaced atomically. Owners are
/// not restored.
pub fn extract(archive: impl Read, directory: &Path, name: Option<&OsStr>) -> io::Result<()> {
    let root = open(directory, LOOKUP, Mode::empty());
    let mut extractor = Extractor {
        root: root.map_err(|errno| at(directory, errno.into()))?,
        directory,
        name: name.map(PathBuf::from).unwrap_or_default(),
        top: None,
        last_parent: None,
        created: Vec::new(),
        space: Guard::default(),
    };
    let extracted = extractor.entries(archive);
    let finished = extractor.finish();
    extracted.and(finished)
}

struct Extractor<'a> {
    root: OwnedFd,
    /// The path of `root`, for messages.
    directory: &'a Path,
    /// The local name given to the archive's top-level entry.
    name: PathBuf,
    /// The archive's top-level name, taken from its first entry; empty if that entry is "./".
    top: Option<PathBuf>,
    /// The last parent directory opened, cached to avoid walking from the root for each entry.
    last_parent: Option<(PathBuf, OwnedFd)>,
    /// The directories created so far. Their modes and times are set at the end, because a
    /// read-only mode would prevent extracting into them.
    created: Vec<(PathBuf, Attributes)>,
    /// Accounts for the entries, which take an inode even if they have no data.
    space: Guard,
}

impl Extractor<'_> {
    fn entries(&mut self, archive: impl Read) -> io::Result<()> {
        for entry in tar::Archive::new(archive).entries()? {
            let mut entry = entry?;
            let path = self.local_path(&entry.path()?)?;
            let written = self.entry(&mut entry, &path);
            written.map_err(|error| at(&self.directory.join(&path), error))?;
        }
        Ok(())
    }

    /// Maps a path in the archive to a path relative to `root`. Rejects paths that contain "..".
    fn local_path(&mut self, archived: &Path) -> io::Result<PathBuf> {
        let outside = || {
            invalid(format!(
                "the archive contains {archived:?}, which is outside the copied path"
            ))
        };
        let mut path = PathBuf::new();
        for (depth, component) in archived.components().enumerate() {
            match component {
                _ if depth >= DEPTH_MAX => {
                    return Err(invalid(format!(
                        "the archive has more than {DEPTH_MAX} levels of directories: use \"-\" as the destination to write the archive to standard output"
                    )));
                }
                Component::Normal(name) => path.push(name),
                Component::CurDir | Component::RootDir => {}
                Component::ParentDir | Component::Prefix(_) => return Err(outside()),
            }
        }
        let top = self
            .top
            .get_or_insert_with(|| path.iter().take(1).collect());
        let below = path.strip_prefix(top).map_err(|_| outside())?;
        Ok(self.name.iter().chain(below).collect())
    }

    fn entry(&mut self, entry: &mut Entry<'_, impl Read>, path: &Path) -> io::Result<()> {
        let kind = entry.header().entry_type();
        let Some(name) = path.file_name() else {
            // This entry is the destination directory itself, whose mode is left unchanged.
            return match kind {
                EntryType::Directory => Ok(()),
                _ => Err(file_over_directory()),
            };
        };
        let parent = self.open_parent(path)?;
        self.space.take_entry(&parent)?;
        if kind == EntryType::Directory {
            return match mkdirat(&parent, name, Mode::S_IRWXU) {
                Ok(()) => {
                    let attributes = Attributes::of(entry.header())?;
                    self.created.push((path.to_owned(), attributes));
                    Ok(())
                }
                Err(Errno::EEXIST) => open_directory(&parent, name).map(drop),
                Err(errno) => Err(errno.into()),
            };
        }
        let temporary = temporary_name();
        let temporary = temporary.as_os_str();
        let replaced = self.create(entry, &parent, temporary).and_then(|()| {
            renameat(&parent, temporary, &parent, name).map_err(|errno| match errno {
                Errno::EISDIR => file_over_directory(),
                other => other.into(),
            })
        });
        // Remove the temporary name even after a successful rename: rename(2) leaves both names in
        // place if they are hard links to the same file.
        let _ = unlinkat(&parent, temporary, UnlinkatFlags::NoRemoveDir);
        replaced
    }

    /// Creates a non-directory entry under a name that does not exist yet.
    fn create(
        &mut self,
        entry: &mut Entry<'_, impl Read>,
        parent: &OwnedFd,
        name: &OsStr,
    ) -> io::Result<()> {
        let target = entry.link_name()?.unwrap_or_default().into_owned();
        match entry.header().entry_type() {
            EntryType::Symlink => symlinkat(&target, parent, name)?,
            EntryType::Link => {
                let target = self.local_path(&target)?;
                let target_parent = self.open_parent(&target)?;
                let target_name = target.file_name().unwrap_or_default();
                // Omit AT_SYMLINK_FOLLOW: if the hard link's target is a symlink, do not follow it.
                linkat(&target_parent, target_name, parent, name, AtFlags::empty())?;
            }
            // macOS before 13 creates a FIFO only by its path, which would follow symbolic links.
            // There it becomes an empty file.
            #[cfg(target_os = "linux")]
            EntryType::Fifo => {
                let mode = Mode::from_bits_truncate(entry.header().mode()?);
                nix::unistd::mkfifoat(parent, name, mode)?;
            }
            // Devices become empty files, so a container cannot grant access to local devices.
            _ => {
                let flags = OFlag::O_WRONLY | OFlag::O_CREAT | OFlag::O_EXCL | OFlag::O_CLOEXEC;
                let mut file = File::from(openat(parent, name, flags, Mode::S_IRUSR)?);
                if io::copy(entry, &mut Guarded::new(&mut file))? < entry.size() {
                    return Err(invalid(
                        "the archive ended before this file was complete".to_owned(),
                    ));
                }
                Attributes::of(entry.header())?.apply(&file)?;
            }
        }
        Ok(())
    }

    /// Opens the parent directory of `path`, creating directories that the archive omits.
    fn open_parent(&mut self, path: &Path) -> io::Result<OwnedFd> {
        let parent = path.parent().unwrap_or(path);
        let known = self.last_parent.take();
        let known = known.and_then(|(known, fd)| Some((parent.strip_prefix(known).ok()?, fd)));
        let (rest, mut directory) = match known {
            Some(known) => known,
            None => (parent, self.root.try_clone()?),
        };
        for name in rest {
            directory = match open_directory(&directory, name) {
                Err(error) if error.kind() == ErrorKind::NotFound => {
                    mkdirat(&directory, name, Mode::from_bits_truncate(0o755))?;
                    open_directory(&directory, name)?
                }
                opened => opened?,
            };
        }
        self.last_parent = Some((parent.to_owned(), directory.try_clone()?));
        Ok(directory)
    }

    /// Sets the mode and modification time of each created directory, children before parents.
    fn finish(&mut self) -> io::Result<()> {
        let flags = OFlag::O_RDONLY | OFlag::O_DIRECTORY | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC;
        while let Some((path, attributes)) = self.created.pop() {
            let applied = self.open_parent(&path).and_then(|parent| {
                let name = path.file_name().unwrap_or_default();
                attributes.apply(&openat(&parent, name, flags, Mode::empty())?.into())
            });
            applied.map_err(|error| at(&self.directory.join(&path), error))?;
        }
        Ok(())
    }
}

/// The metadata to restore on an extracted file or directory.
struct Attributes {
    mode: u32,
    modified: Option<SystemTime>,
}

impl Attributes {
    fn of(header: &Header) -> io::Result<Self> {
        let seconds = header.mtime().ok().map(Duration::from_secs);
        // Clear setuid and setgid on files, because the copy belongs to the local user, often root.
        let allowed = if header.entry_type().is_dir() {
            0o7777
        } else {
            0o1777
        };
        Ok(Self {
            mode: header.mode()? & allowed,
            modified: seconds.and_then(|seconds| SystemTime::UNIX_EPOCH.checked_add(seconds)),
        })
    }

    fn apply(&self, file: &File) -> io::Result<()> {
        if let Some(modified) = self.modified {
            file.set_modified(modified)?;
        }
        file.set_permissions(Permissions::from_mode(self.mode))
    }
}

/// Opens a directory. Fails if `name` is a symbolic link, even one that points to a directory.
fn open_directory(parent: &OwnedFd, name: &OsStr) -> io::Result<OwnedFd> {
    openat(parent, name, LOOKUP | OFlag::O_NOFOLLOW, Mode::empty()).map_err(|errno| match errno {
        Errno::ENOTDIR | Errno::ELOOP => io::Error::new(
            ErrorKind::AlreadyExists,
            format!("cannot copy a directory over the file or link {name:?}: remove it, or choose another destination"),
        ),
        other => other.into(),
    })
}

/// Returns a random temporary file name, which neither a concurrent `swarm cp` nor the container
/// can predict.
fn temporary_name() -> OsString {
    use std::hash::{BuildHasher as _, RandomState};
    format!(".swarm-cp-{:016x}", RandomState::new().hash_one(0)).into()
}

fn file_over_directory() -> io::Error {
    io::Error::new(
        ErrorKind::AlreadyExists,
        "cannot copy a file over the directory: remove it, or choose another destination",
    )
}

fn invalid(message: String) -> io::Error {
    io::Error::new(ErrorKind::InvalidData, message)
}

#[cfg(test)]
mod tests;
