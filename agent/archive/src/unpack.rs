//! Creates the files of an untrusted archive in an empty directory.
//!
//! Unlike an image layer, an archive must list each directory directly before its contents. So only
//! the current directory's ancestors are kept in memory, and every entry is created under a new name
//! in a directory that is already open: no path is ever resolved.
//!
//! A path occurs twice if a running container recreated it during the backup. As with tar, the later
//! entry replaces the earlier one, but a directory is never removed.

use std::ffi::{CString, OsStr, OsString};
use std::fs::File;
use std::io::{self, Read};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::FileExt as _;
use std::path::{Component, Path, PathBuf};

use nix::errno::Errno;
use nix::fcntl::{AtFlags, OFlag, openat};
use nix::sys::stat::{Mode, SFlag, fstatat, mkdirat};
use nix::unistd::{UnlinkatFlags, linkat, symlinkat, unlinkat};
use percent_encoding::percent_decode;
use swarm_image_format::archive::{Archive, Entry, Kind};
use swarm_space::Guard;
use swarm_sys::inode;
use swarm_sys::metadata::{Handle, Metadata, Original, Writer, Xattrs};
use swarm_sys::tree::{self, DEPTH_MAX};
use xattr::FileExt as _;

use crate::error::RestoreError;

/// Name of the archive's directory with the volume's files.
pub(crate) const DATA_DIR: &str = "data";
/// Maximum bytes of extended attributes that the open directories hold in memory together.
const PENDING_ATTRIBUTES_MAX: usize = 16 << 20;

/// An open directory whose contents are being created.
struct Level {
    dir: OwnedFd,
    name: OsString,
    /// Applied last: creating the contents changes the time, and they would inherit a default ACL.
    entry: Entry,
    /// Bytes of extended attributes in this level and its ancestors.
    attribute_bytes: usize,
}

struct Unpacker {
    /// The ancestors of the next entry, from the root.
    levels: Vec<Level>,
    space: Guard,
    writer: Writer,
    buffer: Vec<u8>,
    /// Whether a path has occurred twice. The target of a later hard link may then be gone.
    has_duplicates: bool,
}

/// Unpacks the remaining entries of `archive` into `target`.
pub(crate) fn unpack(archive: &mut Archive<impl Read>, target: &Path) -> Result<(), RestoreError> {
    let root = archive.next_entry().map_err(RestoreError::Damaged)?;
    let root = root.filter(|root| matches!(root.kind, Kind::Directory));
    let Some(root) = root.filter(|root| root.path == Path::new(DATA_DIR)) else {
        let reason = "this directory must follow the manifest";
        return Err(refused(Path::new(DATA_DIR), reason));
    };
    let dir = File::open(target).map_err(|error| cannot_write(target, error))?;
    let mut unpacker = Unpacker {
        levels: Vec::new(),
        space: Guard::default(),
        writer: Writer::new(Original::Replaced),
        buffer: vec![0; 128 << 10],
        has_duplicates: false,
    };
    unpacker.enter(dir.into(), DATA_DIR.into(), root)?;
    while let Some(entry) = archive.next_entry().map_err(RestoreError::Damaged)? {
        unpacker.add(archive, entry)?;
    }
    unpacker.leave_to(0)
}

impl Unpacker {
    fn add(&mut self, archive: &mut Archive<impl Read>, entry: Entry) -> Result<(), RestoreError> {
        let (parents, name) = split(&entry.path)?;
        let open = self.levels.iter().map(|level| level.name.as_os_str());
        if !open.take(parents.len()).eq(parents.iter().copied()) {
            return Err(refused(&entry.path, "it does not follow its directory"));
        }
        self.leave_to(parents.len())?;
        let failed = |error: io::Error| cannot_write(&entry.path, error);
        let parent = &self.levels[parents.len() - 1].dir;
        self.space.take_entry(parent).map_err(failed)?;
        if let Ok(earlier) = fstatat(parent, name, AtFlags::AT_SYMLINK_NOFOLLOW) {
            self.has_duplicates = true;
            let is_dir = tree::kind(&earlier) == SFlag::S_IFDIR.bits();
            match &entry.kind {
                Kind::Directory if is_dir => {
                    let dir = reopen_dir(parent, name).map_err(failed)?;
                    return self.enter(dir, name.to_owned(), entry);
                }
                Kind::Link(target) if *target == entry.path => return Ok(()),
                _ if is_dir => return Ok(()),
                _ => unlinkat(parent, name, UnlinkatFlags::NoRemoveDir)
                    .map_err(|error| failed(error.into()))?,
            }
        }
        let node = |kind: inode::Kind| kind.create(parent, name).map_err(io::Error::from);
        let created = match &entry.kind {
            Kind::Directory => {
                let made = mkdirat(parent, name, Mode::S_IRWXU);
                let dir = made.and_then(|()| open_dir(parent, name));
                let dir = dir.map_err(|error| failed(error.into()))?;
                return self.enter(dir, name.to_owned(), entry);
            }
            Kind::Link(target) => {
                let (above, file) = split(target)?;
                return match self.link(&above[1..], file, parent, name) {
                    // The target's path now belongs to a directory, or to nothing.
                    Err(Errno::ENOENT | Errno::EPERM) if self.has_duplicates => Ok(()),
                    linked => linked.map_err(|error| failed(error.into())),
                };
            }
            Kind::File { size } => {
                let flags = OFlag::O_WRONLY | OFlag::O_CREAT | OFlag::O_EXCL | OFlag::O_CLOEXEC;
                let file = openat(parent, name, flags, Mode::S_IWUSR);
                let file = File::from(file.map_err(|error| failed(error.into()))?);
                let damaged = RestoreError::Damaged;
                while let Some(piece) = archive.read_piece(&mut self.buffer).map_err(damaged)? {
                    self.space
                        .take(&file, piece.length as u64)
                        .map_err(failed)?;
                    let data = &self.buffer[..piece.length];
                    file.write_all_at(data, piece.offset).map_err(failed)?;
                }
                file.set_len(*size).map_err(failed)?;
                let inode = Handle::Open(file.as_fd());
                return set_metadata(&mut self.writer, inode, &entry).map_err(failed);
            }
            Kind::Symlink(target) => symlinkat(target, parent, name).map_err(io::Error::from),
            Kind::Fifo => node(inode::Kind::Fifo),
            Kind::Device {
                block,
                major,
                minor,
            } => node(inode::Kind::device(*block, *major, *minor)),
            Kind::Unknown(_) => return Err(refused(&entry.path, "its type is unknown")),
        };
        created.map_err(failed)?;
        let inode = Handle::Named(parent.as_fd(), name);
        set_metadata(&mut self.writer, inode, &entry).map_err(failed)
    }

    /// Makes `dir` the directory that receives the next entries.
    fn enter(
        &mut self,
        dir: OwnedFd,
        name: OsString,
        mut entry: Entry,
    ) -> Result<(), RestoreError> {
        let own = entry
            .attributes
            .iter()
            .map(|(key, value)| key.len() + value.len() + 64);
        let above = self.levels.last().map_or(0, |level| level.attribute_bytes);
        let attribute_bytes = above + own.sum::<usize>();
        if self.levels.len() >= DEPTH_MAX || attribute_bytes > PENDING_ATTRIBUTES_MAX {
            return Err(refused(&entry.path, "it is nested too deeply"));
        }
        // The full paths of all levels would need memory quadratic in the depth.
        entry.path = PathBuf::new();
        self.levels.push(Level {
            dir,
            name,
            entry,
            attribute_bytes,
        });
        Ok(())
    }

    /// Completes and closes directories until `depth` of them remain open.
    fn leave_to(&mut self, depth: usize) -> Result<(), RestoreError> {
        while let Some(level) = self.levels.get(depth..).and_then(<[Level]>::last) {
            let inode = Handle::Open(level.dir.as_fd());
            set_metadata(&mut self.writer, inode, &level.entry).map_err(|error| {
                let path: PathBuf = self.levels.iter().map(|level| &level.name).collect();
                cannot_write(&path, error)
            })?;
            self.levels.pop();
        }
        Ok(())
    }

    /// Creates `name` in `parent` as a hard link to `file` in the directory `above` of the volume.
    fn link(
        &self,
        above: &[&OsStr],
        file: &OsStr,
        parent: &OwnedFd,
        name: &OsStr,
    ) -> nix::Result<()> {
        let mut dir = open_dir(&self.levels[0].dir, OsStr::new("."))?;
        for part in above {
            dir = open_dir(&dir, part)?;
        }
        linkat(&dir, file, parent, name, AtFlags::empty())
    }
}

/// Splits a path below the data directory into its parents, from that directory on, and its name.
fn split(path: &Path) -> Result<(Vec<&OsStr>, &OsStr), RestoreError> {
    let parts = path.components().map(|part| match part {
        Component::Normal(name) => Some(name),
        _ => None,
    });
    let mut parts: Vec<&OsStr> = parts.collect::<Option<_>>().unwrap_or_default();
    match (parts.pop(), parts.first()) {
        (Some(name), Some(first)) if *first == DATA_DIR => Ok((parts, name)),
        _ => Err(refused(path, "it is outside the directory \"data\"")),
    }
}

fn open_dir(parent: impl AsFd, name: &OsStr) -> nix::Result<OwnedFd> {
    let flags = OFlag::O_RDONLY | OFlag::O_DIRECTORY | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC;
    openat(parent, name, flags, Mode::empty())
}

/// Opens a completed directory for further entries, which must not inherit its default ACL.
fn reopen_dir(parent: &OwnedFd, name: &OsStr) -> io::Result<OwnedFd> {
    const DEFAULT_ACL: &str = "system.posix_acl_default";
    let dir = File::from(open_dir(parent, name)?);
    if dir.get_xattr(DEFAULT_ACL).is_ok_and(|acl| acl.is_some()) {
        dir.remove_xattr(DEFAULT_ACL)?;
    }
    Ok(dir.into())
}

/// Gives `inode` the metadata of `entry`.
fn set_metadata(writer: &mut Writer, inode: Handle<'_>, entry: &Entry) -> io::Result<()> {
    let id = |id: u64| u32::try_from(id).map_err(|_| Errno::EINVAL);
    let mut xattrs = Xattrs::new();
    for (key, value) in &entry.attributes {
        let key: Vec<u8> = percent_decode(key).collect();
        xattrs.insert(CString::new(key)?, value.clone());
    }
    let metadata = Metadata {
        uid: id(entry.uid)?,
        gid: id(entry.gid)?,
        mode: entry.mode as u16,
        atime: entry.mtime.into(),
        mtime: entry.mtime.into(),
        xattrs,
    };
    writer.write(inode, &metadata).map(drop)
}

fn refused(path: &Path, reason: &'static str) -> RestoreError {
    let path = path.to_owned();
    RestoreError::Refused { path, reason }
}

fn cannot_write(path: &Path, error: io::Error) -> RestoreError {
    let path = path.to_owned();
    RestoreError::Write { path, error }
}
