//! Writes part of a directory tree as a tar archive: with the metadata that an image layer can
//! hold, or with all of it for the backup of a volume.
//!
//! Files are opened relative to the tree, never by a host path. Devices and FIFOs are not opened,
//! because opening them can have side effects. All functions block.

mod handle;
mod links;
mod sparse;
mod walk;

use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, Read, Seek as _, SeekFrom, Write};
use std::ops::Range;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use nix::fcntl::AtFlags;
use nix::sys::stat::{FileStat, fstatat, major, minor};
use tar_core::EntryType;
use tar_core::builder::EntryBuilder;
use xattr::FileExt as _;

use self::handle::{Handle, mount_id};
use self::links::Links;
use self::walk::{Order, walk};
use crate::metadata::is_essential;
use crate::tree;

/// The tar end-of-archive marker.
const END: [u8; 1024] = [0; 1024];
/// Maximum size of one file's extended attributes in a backup, so that the backup can be read back.
const ATTRIBUTES_MAX: usize = 1 << 20;
/// Nanoseconds per second.
const NANOS: i128 = 1_000_000_000;

/// A streaming tar writer.
pub struct Packer<W> {
    out: W,
    links: Links,
    purpose: Purpose,
    /// If set, the ID of the only mount to archive. Other mounts appear as empty mount points.
    mount: Option<u64>,
}

/// What an archive is for.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Purpose {
    /// A copy of a container's files.
    Copy,
    /// An image layer, in which overlayfs whiteouts become `.wh.` entries.
    Layer,
    /// A backup, which also keeps holes, all extended attributes and times before 1970.
    Backup,
}

impl<W: Write> Packer<W> {
    /// Creates a packer that writes to `out`.
    pub fn new(out: W) -> Self {
        Self {
            out,
            links: Links::new(io::Cursor::new(Vec::new())),
            purpose: Purpose::Copy,
            mount: None,
        }
    }

    /// Creates a packer for an image layer.
    pub fn of_layer(out: W) -> Self {
        Self {
            purpose: Purpose::Layer,
            ..Self::new(out)
        }
    }

    /// Creates a packer for a backup of the tree `root`, which skips the contents of other mounts.
    /// It keeps the paths of hard-linked files in the empty file `scratch` instead of in memory.
    pub fn of_backup(out: W, root: &OwnedFd, scratch: File) -> io::Result<Self> {
        Ok(Self {
            out,
            links: Links::new(scratch),
            purpose: Purpose::Backup,
            mount: Some(mount_id(root, Path::new("."))?),
        })
    }

    /// Adds a regular file of `size` bytes, whose contents `write` produces.
    pub fn stream(
        &mut self,
        name: &str,
        size: u64,
        write: impl FnOnce(&mut W) -> io::Result<()>,
    ) -> io::Result<()> {
        self.plain(name.as_bytes(), size)?;
        write(&mut self.out)?;
        self.pad(size)
    }

    /// Archives the file or directory at the path `place`, with everything below it, under the name
    /// `name`. The parent directories in `place` must not be symlinks.
    pub fn add(&mut self, root: &OwnedFd, place: &Path, name: &str) -> io::Result<()> {
        let (parent, own) = tree::split(place);
        let parent = tree::open_dir(root, parent)?;
        let added = self.tree(&parent, Path::new(own), name.as_bytes());
        match self.purpose {
            // The error already names the entry.
            Purpose::Backup => added,
            _ => added.map_err(|err| tree::with_path(place, err)),
        }
    }

    /// Adds everything in `root`, with relative names. Skips the contents of other mounts.
    pub fn add_contents(&mut self, root: &OwnedFd) -> io::Result<()> {
        self.mount = Some(mount_id(root, Path::new("."))?);
        for name in tree::list(root)? {
            self.tree(root, &name, name.as_os_str().as_bytes())?;
        }
        Ok(())
    }

    /// Writes the end-of-archive marker and returns the flushed output.
    pub fn finish(mut self) -> io::Result<W> {
        self.out.write_all(&END)?;
        self.out.flush()?;
        Ok(self.out)
    }

    /// Adds a regular file from memory.
    pub fn file(&mut self, name: &str, contents: &[u8]) -> io::Result<()> {
        let size = contents.len() as u64;
        self.stream(name, size, |out| out.write_all(contents))
    }

    fn plain(&mut self, name: &[u8], size: u64) -> io::Result<()> {
        let mut entry = EntryBuilder::new_ustar();
        entry.path(name).entry_type(EntryType::Regular);
        entry
            .mode(0o644)
            .and_then(|entry| entry.uid(0))
            .and_then(|entry| entry.gid(0))
            .and_then(|entry| entry.mtime(0))
            .and_then(|entry| entry.size(size))
            .map_err(io::Error::other)?;
        self.out.write_all(&entry.finish_bytes())
    }

    fn pad(&mut self, size: u64) -> io::Result<()> {
        let padding = size.next_multiple_of(512) - size;
        self.out.write_all(&END[..padding as usize])
    }

    /// Archives one entry of the directory `parent`, followed by its descendants in depth-first
    /// order. `own` is the entry's name on disk, and `name` is its name in the archive.
    fn tree(&mut self, parent: &OwnedFd, own: &Path, name: &[u8]) -> io::Result<()> {
        let Some(top) = self.entry(parent, own, name)? else {
            return Ok(());
        };
        let is_backup = self.purpose == Purpose::Backup;
        let order = if is_backup {
            Order::Stored
        } else {
            Order::Sorted
        };
        walk(top, name.to_vec(), order, |dir, own, path| {
            match self.entry(dir, own, path) {
                Err(err) if is_backup => {
                    let below = Path::new(OsStr::from_bytes(&path[name.len()..]));
                    Err(tree::with_path(below, err))
                }
                other => other,
            }
        })
    }

    /// Writes one entry. If it is a directory whose contents belong in the archive, returns the
    /// open directory.
    fn entry(&mut self, parent: &OwnedFd, own: &Path, name: &[u8]) -> io::Result<Option<OwnedFd>> {
        let Some(handle) = unless_deleted(Handle::new(parent, own))? else {
            return Ok(None);
        };
        let stat = handle.stat;
        let (kind, inode) = (tree::kind(&stat), (stat.st_dev, stat.st_ino));
        if let Some(mount) = self.mount
            && unless_deleted(handle.mount_id())?.is_some_and(|id| id != mount)
        {
            if kind != libc::S_IFDIR {
                return self.plain(name, 0).map(|()| None);
            }
            let mut entry = EntryBuilder::new_ustar();
            entry.entry_type(EntryType::Directory);
            let name = [name, b"/"].concat();
            return self.head(entry, &name, &stat, 0).map(|()| None);
        }
        if self.purpose == Purpose::Layer && tree::is_whiteout(&stat) {
            let start = name.iter().rposition(|byte| *byte == b'/');
            let (dir, file) = name.split_at(start.map_or(0, |slash| slash + 1));
            return self.plain(&[dir, b".wh.", file].concat(), 0).map(|()| None);
        }
        if kind == libc::S_IFDIR {
            return self.directory(&handle, name);
        }
        let is_linked =
            stat.st_nlink > 1 && (kind == libc::S_IFREG || self.purpose == Purpose::Backup);
        if is_linked && let Some(known) = self.links.get(inode)? {
            let mut entry = EntryBuilder::new_ustar();
            entry.link_name(known).entry_type(EntryType::Link);
            return self.head(entry, name, &stat, 0).map(|()| None);
        }
        let is_written = match kind {
            libc::S_IFREG => self.regular(&handle, name)?,
            _ => self.special(&handle, name)?,
        };
        if is_linked && is_written {
            self.links.insert(inode, name)?;
        }
        Ok(None)
    }

    fn directory(&mut self, handle: &Handle, name: &[u8]) -> io::Result<Option<OwnedFd>> {
        let Some(dir) = unless_deleted(handle.open())? else {
            return Ok(None);
        };
        let name = [name.strip_suffix(b"/").unwrap_or(name), b"/"].concat();
        let mut entry = EntryBuilder::new_ustar();
        entry.entry_type(EntryType::Directory);
        self.add_attributes(&mut entry, handle)?;
        self.head(entry, &name, &handle.stat, 0)?;
        if self.purpose == Purpose::Layer && dir.get_xattr(tree::OPAQUE_XATTR)?.is_some() {
            self.plain(&[&name, &b".wh..wh..opq"[..]].concat(), 0)?;
        }
        Ok((!is_pseudo_fs(&dir)).then(|| dir.into()))
    }

    /// Writes a regular file. Returns false if it has been deleted.
    fn regular(&mut self, handle: &Handle, name: &[u8]) -> io::Result<bool> {
        let Some(mut file) = unless_deleted(handle.open())? else {
            return Ok(false);
        };
        let (mut entry, stat) = (EntryBuilder::new_ustar(), &handle.stat);
        self.add_attributes(&mut entry, handle)?;
        entry.entry_type(EntryType::Regular);
        let size = u64::try_from(stat.st_size).unwrap_or_default();
        let mut extents = None;
        if self.purpose == Purpose::Backup {
            extents = sparse::extents(&file, size)?;
            file.rewind()?;
        }
        let Some(extents) = extents else {
            self.head(entry, name, stat, size)?;
            self.copy(&file, size)?;
            return self.pad(size).map(|()| true);
        };
        entry
            .add_pax("GNU.sparse.major", "1")
            .add_pax("GNU.sparse.minor", "0")
            .add_pax("GNU.sparse.name", name)
            .add_pax("GNU.sparse.realsize", size.to_string());
        let map = sparse::map(&extents, size);
        let data: u64 = extents.iter().map(|one| one.end - one.start).sum();
        set_metadata(&mut entry, stat, self.purpose)?;
        entry.path("GNUSparseFile.0/file");
        let header = entry.header_mut().as_header_mut();
        header.as_old_mut().size = sparse::size_field(map.len() as u64 + data);
        self.out.write_all(&entry.finish_bytes())?;
        self.out.write_all(&map)?;
        for Range { start, end } in extents {
            file.seek(SeekFrom::Start(start))?;
            self.copy(&file, end - start)?;
        }
        self.pad(data).map(|()| true)
    }

    /// Copies `size` bytes from the file's current position.
    fn copy(&mut self, file: &File, size: u64) -> io::Result<()> {
        let copied = io::copy(&mut file.take(size), &mut self.out)?;
        // If the file has shrunk, pad it with zeros: the header with its size is already written.
        io::copy(&mut io::repeat(0).take(size - copied), &mut self.out).map(drop)
    }

    /// Writes a symlink, FIFO or device. Returns false if it has been deleted, or is a socket,
    /// which tar cannot represent.
    fn special(&mut self, handle: &Handle, name: &[u8]) -> io::Result<bool> {
        let (mut entry, stat) = (EntryBuilder::new_ustar(), &handle.stat);
        match tree::kind(stat) {
            libc::S_IFLNK => {
                let Some(target) = unless_deleted(handle.read_link())? else {
                    return Ok(false);
                };
                entry.link_name(target.as_os_str().as_bytes());
                entry.entry_type(EntryType::Symlink);
            }
            libc::S_IFIFO => {
                entry.entry_type(EntryType::Fifo);
            }
            kind @ (libc::S_IFCHR | libc::S_IFBLK) => {
                entry.entry_type(match kind {
                    libc::S_IFCHR => EntryType::Char,
                    _ => EntryType::Block,
                });
                let (major, minor) = (major(stat.st_rdev), minor(stat.st_rdev));
                let number = |number: u64| u32::try_from(number).unwrap_or_default();
                entry
                    .device(number(major), number(minor))
                    .map_err(io::Error::other)?;
            }
            _ => return Ok(false),
        }
        if self.purpose == Purpose::Backup
            && unless_deleted(self.add_attributes(&mut entry, handle))?.is_none()
        {
            return Ok(false);
        }
        self.head(entry, name, stat, 0).map(|()| true)
    }

    /// Adds a file's extended attributes to its tar entry. Outside of backups, adds only the kinds
    /// allowed in images.
    fn add_attributes(&self, entry: &mut EntryBuilder, handle: &Handle) -> io::Result<()> {
        let mut total = 0;
        for name in handle.attribute_names()? {
            let key = match (self.purpose, name.to_str()) {
                // A label belongs to the host's policy, not to the data.
                (_, Some("security.selinux")) => continue,
                (Purpose::Backup, _) => escape_key(name.as_bytes()),
                (_, Some(text)) if is_essential(text.as_bytes()) => text.to_owned(),
                _ => continue,
            };
            let Some(value) = xattr::get_deref(handle.path(), &name)? else {
                continue;
            };
            total += key.len() + value.len();
            if self.purpose == Purpose::Backup && total > ATTRIBUTES_MAX {
                return Err(io::Error::other("the extended attributes exceed 1 MiB"));
            }
            entry.add_pax(&format!("SCHILY.xattr.{key}"), value);
        }
        Ok(())
    }

    fn head(
        &mut self,
        mut entry: EntryBuilder,
        name: &[u8],
        stat: &FileStat,
        size: u64,
    ) -> io::Result<()> {
        set_metadata(&mut entry, stat, self.purpose)?;
        entry.path(name).size(size).map_err(io::Error::other)?;
        self.out.write_all(&entry.finish_bytes())
    }
}

/// Sets the mode, owner and time of a tar entry.
fn set_metadata(entry: &mut EntryBuilder, stat: &FileStat, purpose: Purpose) -> io::Result<()> {
    let time = u64::try_from(stat.st_mtime).unwrap_or_default();
    entry
        .mode(stat.st_mode & 0o7777)
        .and_then(|entry| entry.uid(stat.st_uid.into()))
        .and_then(|entry| entry.gid(stat.st_gid.into()))
        .and_then(|entry| entry.mtime(time))
        .map_err(io::Error::other)?;
    if stat.st_mtime_nsec > 0 && stat.st_mtime >= 0 {
        let precise = format!("{time}.{:09}", stat.st_mtime_nsec);
        entry.add_pax("mtime", precise.trim_end_matches('0'));
    } else if stat.st_mtime < 0 && purpose == Purpose::Backup {
        let before = -(i128::from(stat.st_mtime) * NANOS + i128::from(stat.st_mtime_nsec));
        let precise = format!("-{}.{:09}", before / NANOS, before % NANOS);
        entry.add_pax("mtime", precise);
    }
    Ok(())
}

/// Returns the bytes of file data that a backup of `root` holds. Holes and other mounts do not
/// count, and hard-linked files count once.
pub fn data_size(root: &OwnedFd) -> io::Result<u64> {
    let mut total = 0_u64;
    walk(
        root.try_clone()?,
        Vec::new(),
        Order::Stored,
        |dir, own, _| {
            // Containers may change the tree meanwhile, so skip what cannot be read.
            let Ok(stat) = fstatat(dir, own, AtFlags::AT_SYMLINK_NOFOLLOW) else {
                return Ok(None);
            };
            if tree::kind(&stat) == libc::S_IFDIR {
                return Ok(tree::open_child(dir, own).ok());
            }
            let stored = stat.st_size.min(stat.st_blocks.saturating_mul(512));
            let share = u128::from(stored.unsigned_abs()) / u128::from(stat.st_nlink.max(1));
            total = total.saturating_add(share as u64);
            Ok(None)
        },
    )?;
    Ok(total)
}

/// Returns `None` for a file that was deleted after its directory was listed.
fn unless_deleted<T>(result: Result<T, impl Into<io::Error>>) -> io::Result<Option<T>> {
    match result.map_err(Into::into) {
        Err(err) if err.kind() == io::ErrorKind::NotFound => Ok(None),
        other => other.map(Some),
    }
}

/// Returns whether `dir` is on a kernel pseudo file system (proc, sysfs or cgroup).
fn is_pseudo_fs(dir: &File) -> bool {
    use nix::sys::statfs::{
        CGROUP_SUPER_MAGIC, CGROUP2_SUPER_MAGIC, PROC_SUPER_MAGIC, SYSFS_MAGIC, fstatfs,
    };
    let kinds = [
        CGROUP_SUPER_MAGIC,
        CGROUP2_SUPER_MAGIC,
        PROC_SUPER_MAGIC,
        SYSFS_MAGIC,
    ];
    fstatfs(dir).is_ok_and(|fs| kinds.contains(&fs.filesystem_type()))
}

/// Percent-encodes what a PAX keyword cannot contain. GNU tar encodes "%" and "=" in the same way.
fn escape_key(name: &[u8]) -> String {
    let mut key = String::new();
    for chunk in name.utf8_chunks() {
        key += &chunk.valid().replace('%', "%25").replace('=', "%3D");
        key.extend(chunk.invalid().iter().map(|byte| format!("%{byte:02X}")));
    }
    key
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn a_tree_is_archived_up_to_the_depth_limit_on_a_small_stack() {
        // Each level keeps a descriptor open. swarmd raises its limit in the same way.
        use nix::sys::resource::{Resource, getrlimit, setrlimit};
        let (_, hard) = getrlimit(Resource::RLIMIT_NOFILE).unwrap();
        setrlimit(Resource::RLIMIT_NOFILE, hard, hard).unwrap();
        for (levels, is_archived) in [(tree::DEPTH_MAX - 1, true), (tree::DEPTH_MAX, false)] {
            let dir = tempfile::tempdir().unwrap();
            let top = dir.path().join("top");
            fs::create_dir(&top).unwrap();
            tree::nest(&top, levels);
            let root = OwnedFd::from(File::open(dir.path()).unwrap());
            let pack = move || Packer::new(io::sink()).add(&root, Path::new("top"), "top");
            let thread = std::thread::Builder::new().stack_size(128 << 10);
            let packed = thread.spawn(pack).unwrap().join().unwrap();
            tree::remove(&top).unwrap();
            match packed {
                Ok(()) => assert!(is_archived),
                Err(err) => assert!(!is_archived && err.to_string().contains("at most 1000")),
            }
        }
    }
}
