//! Writes part of a directory tree as a tar archive, with all the metadata that an image layer
//! can hold.
//!
//! Files are opened relative to the tree, never by a host path. Devices and FIFOs are not opened,
//! because opening them can have side effects. All functions block.

use std::collections::HashMap;
use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::rc::Rc;

use nix::fcntl::{AtFlags, OFlag, openat, readlinkat};
use nix::sys::stat::{FileStat, Mode, fstatat, major, minor};
use tar_core::EntryType;
use tar_core::builder::EntryBuilder;
use xattr::FileExt as _;

use crate::tree;

/// The tar end-of-archive marker.
const END: [u8; 1024] = [0; 1024];

/// A streaming tar writer.
pub struct Packer<W> {
    out: W,
    /// The name under which each hard-linked file was first archived, by device and inode number.
    links: HashMap<(u64, u64), Vec<u8>>,
    /// Whether overlayfs whiteouts are converted to the `.wh.` entries of image layers.
    layer: bool,
    /// If set, the ID of the only mount to archive. Other mounts appear as empty mount points.
    mount: Option<u64>,
}

/// A directory whose entries are still to be written.
struct Directory {
    files: OwnedFd,
    /// The directory's name in the archive, with a trailing slash.
    name: Vec<u8>,
    depth: usize,
}

impl<W: Write> Packer<W> {
    /// Creates a packer that writes to `out`.
    pub fn new(out: W) -> Self {
        Self {
            out,
            links: HashMap::new(),
            layer: false,
            mount: None,
        }
    }

    /// Creates a packer for an image layer.
    pub fn of_layer(out: W) -> Self {
        Self {
            layer: true,
            ..Self::new(out)
        }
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
        let name = name.as_bytes().to_vec();
        self.tree(parent, own.into(), name)
            .map_err(|err| tree::with_path(place, err))
    }

    /// Adds everything in `root`, with relative names. Skips the contents of other mounts.
    pub fn add_contents(&mut self, root: &OwnedFd) -> io::Result<()> {
        self.mount = Some(mount_id(root, Path::new("."))?);
        for name in tree::list(root)? {
            let own = name.as_os_str().as_bytes().to_vec();
            self.tree(root.try_clone()?, name, own)?;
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
    fn tree(&mut self, parent: OwnedFd, own: PathBuf, name: Vec<u8>) -> io::Result<()> {
        let mut todo = Vec::new();
        let mut entered = self.entry(&parent, &own, name, 0)?;
        loop {
            if let Some(dir) = entered.map(Rc::new) {
                if dir.depth >= tree::DEPTH_MAX {
                    return Err(tree::too_deep());
                }
                let names = tree::list(&dir.files)?.into_iter().rev();
                todo.extend(names.map(|own| (dir.clone(), own)));
            }
            let Some((dir, own)) = todo.pop() else {
                return Ok(());
            };
            let name = [&dir.name, own.as_os_str().as_bytes()].concat();
            entered = self.entry(&dir.files, &own, name, dir.depth + 1)?;
        }
    }

    /// Writes one entry. If it is a directory whose contents belong in the archive, returns the
    /// open directory.
    fn entry(
        &mut self,
        parent: &OwnedFd,
        own: &Path,
        mut name: Vec<u8>,
        depth: usize,
    ) -> io::Result<Option<Directory>> {
        let stat = match fstatat(parent, own, AtFlags::AT_SYMLINK_NOFOLLOW) {
            // The file was deleted after the directory was listed.
            Err(nix::Error::ENOENT) => return Ok(None),
            other => other?,
        };
        if let Some(mount) = self.mount
            && mount_id(parent, own)? != mount
        {
            if tree::kind(&stat) != libc::S_IFDIR {
                return self.plain(&name, 0).map(|()| None);
            }
            let mut entry = EntryBuilder::new_ustar();
            entry.entry_type(EntryType::Directory);
            name.push(b'/');
            return self.head(entry, &name, &stat, 0).map(|()| None);
        }
        if self.layer && tree::is_whiteout(&stat) {
            let start = name.iter().rposition(|byte| *byte == b'/');
            let start = start.map_or(0, |slash| slash + 1);
            name.splice(start..start, *b".wh.");
            return self.plain(&name, 0).map(|()| None);
        }
        let kind = tree::kind(&stat);
        let mut entry = EntryBuilder::new_ustar();
        if kind == libc::S_IFREG && stat.st_nlink > 1 {
            let known = self.links.get(&(stat.st_dev, stat.st_ino));
            if let Some(known) = known {
                entry.link_name(known).entry_type(EntryType::Link);
                return self.head(entry, &name, &stat, 0).map(|()| None);
            }
            let key = (stat.st_dev, stat.st_ino);
            self.links.insert(key, name.clone());
        }
        let open = |flags: OFlag| -> io::Result<Option<File>> {
            let flags = flags | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC;
            match openat(parent, own, flags, Mode::empty()) {
                // The file was deleted after the `fstatat` call.
                Err(nix::Error::ENOENT) => Ok(None),
                other => Ok(Some(other?.into())),
            }
        };
        let written = match kind {
            libc::S_IFDIR => {
                let Some(dir) = open(OFlag::O_DIRECTORY | OFlag::O_RDONLY)? else {
                    return Ok(None);
                };
                if !name.ends_with(b"/") {
                    name.push(b'/');
                }
                entry.entry_type(EntryType::Directory);
                add_attributes(&mut entry, &dir)?;
                self.head(entry, &name, &stat, 0)?;
                if self.layer && dir.get_xattr(tree::OPAQUE_XATTR)?.is_some() {
                    self.plain(&[&name, &b".wh..wh..opq"[..]].concat(), 0)?;
                }
                let files = (!is_pseudo_fs(&dir)).then(|| OwnedFd::from(dir));
                return Ok(files.map(|files| Directory { files, name, depth }));
            }
            libc::S_IFREG => {
                let Some(mut file) = open(OFlag::O_RDONLY | OFlag::O_NONBLOCK)? else {
                    return Ok(None);
                };
                add_attributes(&mut entry, &file)?;
                entry.entry_type(EntryType::Regular);
                let size = u64::try_from(stat.st_size).unwrap_or_default();
                self.head(entry, &name, &stat, size)?;
                let copied = io::copy(&mut (&mut file).take(size), &mut self.out)?;
                // If the file has shrunk, pad it with zeros: the header with its size is already
                // written.
                io::copy(&mut io::repeat(0).take(size - copied), &mut self.out)?;
                self.pad(size)
            }
            libc::S_IFLNK => {
                let target = readlinkat(parent, own)?;
                entry.link_name(target.as_bytes());
                entry.entry_type(EntryType::Symlink);
                self.head(entry, &name, &stat, 0)
            }
            libc::S_IFIFO => {
                entry.entry_type(EntryType::Fifo);
                self.head(entry, &name, &stat, 0)
            }
            libc::S_IFCHR | libc::S_IFBLK => {
                entry.entry_type(match kind {
                    libc::S_IFCHR => EntryType::Char,
                    _ => EntryType::Block,
                });
                let (major, minor) = (major(stat.st_rdev), minor(stat.st_rdev));
                let number = |number: u64| u32::try_from(number).unwrap_or_default();
                entry
                    .device(number(major), number(minor))
                    .map_err(io::Error::other)?;
                self.head(entry, &name, &stat, 0)
            }
            // Sockets cannot be archived.
            _ => Ok(()),
        };
        written.map(|()| None)
    }

    fn head(
        &mut self,
        mut entry: EntryBuilder,
        name: &[u8],
        stat: &FileStat,
        size: u64,
    ) -> io::Result<()> {
        entry.path(name);
        let time = u64::try_from(stat.st_mtime).unwrap_or_default();
        entry
            .mode(stat.st_mode & 0o7777)
            .and_then(|entry| entry.uid(stat.st_uid.into()))
            .and_then(|entry| entry.gid(stat.st_gid.into()))
            .and_then(|entry| entry.mtime(time))
            .and_then(|entry| entry.size(size))
            .map_err(io::Error::other)?;
        if stat.st_mtime_nsec > 0 && stat.st_mtime >= 0 {
            let precise = format!("{time}.{:09}", stat.st_mtime_nsec);
            entry.add_pax("mtime", precise.trim_end_matches('0'));
        }
        self.out.write_all(&entry.finish_bytes())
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

/// Returns the ID of the mount that contains `name`.
fn mount_id(parent: &OwnedFd, name: &Path) -> io::Result<u64> {
    let name = std::ffi::CString::new(name.as_os_str().as_bytes())?;
    // SAFETY: all zeros are a valid `statx`.
    let mut found: libc::statx = unsafe { std::mem::zeroed() };
    // SAFETY: `name` is NUL-terminated, and `name` and `found` outlive the call.
    let result = unsafe {
        libc::statx(
            parent.as_raw_fd(),
            name.as_ptr(),
            libc::AT_SYMLINK_NOFOLLOW | libc::AT_NO_AUTOMOUNT,
            libc::STATX_MNT_ID,
            &raw mut found,
        )
    };
    match result {
        0 => Ok(found.stx_mnt_id),
        _ => Err(io::Error::last_os_error()),
    }
}

/// Adds the file's extended attributes to the tar entry, but only the kinds allowed in images.
fn add_attributes(entry: &mut EntryBuilder, file: &File) -> io::Result<()> {
    let names = match file.list_xattr() {
        // The file system does not support extended attributes.
        Err(err) if err.raw_os_error() == Some(libc::ENOTSUP) => return Ok(()),
        other => other?,
    };
    for name in names {
        let Some(text) = name.to_str() else { continue };
        let allowed = text == "security.capability"
            || text.starts_with("user.")
            || text.starts_with("system.posix_acl_");
        if allowed && let Some(value) = file.get_xattr(&name)? {
            entry.add_pax(&format!("SCHILY.xattr.{text}"), value);
        }
    }
    Ok(())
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
