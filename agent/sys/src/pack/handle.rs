//! A reference to one file, which a running container cannot redirect to another file.

use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::path::{Path, PathBuf};

use nix::fcntl::{OFlag, open, openat, readlinkat};
use nix::sys::stat::{FileStat, Mode, fstat};
use nix::sys::statfs::{FUSE_SUPER_MAGIC, fstatfs};

use crate::tree;

/// An `O_PATH` descriptor, which does not open the file, and the file's metadata.
pub(super) struct Handle {
    fd: OwnedFd,
    pub stat: FileStat,
}

impl Handle {
    /// Looks up `name` in `parent`, without following a symlink.
    pub fn new(parent: &OwnedFd, name: &Path) -> io::Result<Self> {
        let flags = OFlag::O_PATH | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC;
        let fd = openat(parent, name, flags, Mode::empty())?;
        let stat = fstat(&fd)?;
        Ok(Self { fd, stat })
    }

    /// Returns a path that resolves to this very file, even if it is a symlink.
    pub fn path(&self) -> PathBuf {
        format!("/proc/self/fd/{}", self.fd.as_raw_fd()).into()
    }

    /// Opens a regular file or a directory for reading.
    pub fn open(&self) -> io::Result<File> {
        if !matches!(tree::kind(&self.stat), libc::S_IFREG | libc::S_IFDIR) {
            return Err(io::Error::other("not a regular file or a directory"));
        }
        let flags = OFlag::O_RDONLY | OFlag::O_NONBLOCK | OFlag::O_CLOEXEC;
        Ok(open(&self.path(), flags, Mode::empty())?.into())
    }

    pub fn read_link(&self) -> io::Result<PathBuf> {
        Ok(readlinkat(&self.fd, "")?.into())
    }

    pub fn mount_id(&self) -> io::Result<u64> {
        mount_id(&self.fd, Path::new(""))
    }

    /// Lists the extended attributes; none if the file system does not support them.
    pub fn attribute_names(&self) -> io::Result<xattr::XAttrs> {
        let is_fuse = || fstatfs(&self.fd).is_ok_and(|fs| fs.filesystem_type() == FUSE_SUPER_MAGIC);
        match xattr::list_deref(self.path()) {
            Err(err) if means_unsupported(&err, is_fuse) => Ok(xattr::XAttrs::default()),
            other => other,
        }
    }
}

/// Whether this error of listxattr(2) means that the file system has no extended attributes.
fn means_unsupported(err: &io::Error, is_fuse: impl FnOnce() -> bool) -> bool {
    match err.raw_os_error() {
        Some(libc::ENOTSUP | libc::ENOSYS) => true,
        // Some FUSE servers use EIO for that. Elsewhere it is a failure of the disk.
        Some(libc::EIO) => is_fuse(),
        _ => false,
    }
}

/// Returns the ID of the mount that contains `name`, or `parent` itself if the name is empty.
pub(super) fn mount_id(parent: &OwnedFd, name: &Path) -> io::Result<u64> {
    let name = std::ffi::CString::new(name.as_os_str().as_encoded_bytes())?;
    // SAFETY: all zeros are a valid `statx`.
    let mut found: libc::statx = unsafe { std::mem::zeroed() };
    // SAFETY: `name` is NUL-terminated, and `name` and `found` outlive the call.
    let result = unsafe {
        libc::statx(
            parent.as_raw_fd(),
            name.as_ptr(),
            libc::AT_SYMLINK_NOFOLLOW | libc::AT_NO_AUTOMOUNT | libc::AT_EMPTY_PATH,
            libc::STATX_MNT_ID,
            &raw mut found,
        )
    };
    match result {
        0 => Ok(found.stx_mnt_id),
        _ => Err(io::Error::last_os_error()),
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn a_handle_keeps_its_file_when_the_name_is_given_to_another() {
        let dir = tempfile::tempdir().unwrap();
        let (parent, path) = (File::open(dir.path()).unwrap().into(), dir.path().join("f"));
        fs::write(&path, "first").unwrap();
        let file = Handle::new(&parent, Path::new("f")).unwrap();
        fs::remove_file(&path).unwrap();
        nix::unistd::mkfifo(&path, Mode::S_IRWXU).unwrap();
        assert_eq!(io::read_to_string(file.open().unwrap()).unwrap(), "first");
        let fifo = Handle::new(&parent, Path::new("f")).unwrap();
        assert!(fifo.open().is_err());
    }

    #[test]
    fn a_symlink_does_not_have_the_attributes_of_its_target() {
        let dir = tempfile::tempdir().unwrap();
        xattr::set(dir.path(), "user.a", b"").unwrap();
        std::os::unix::fs::symlink(dir.path(), dir.path().join("link")).unwrap();
        let parent = File::open(dir.path()).unwrap().into();
        let link = Handle::new(&parent, Path::new("link")).unwrap();
        assert!(link.attribute_names().unwrap().all(|name| name != "user.a"));
    }

    #[test]
    fn an_io_error_means_no_attributes_only_on_fuse() {
        let check = |code, fuse| means_unsupported(&io::Error::from_raw_os_error(code), || fuse);
        assert!(check(libc::ENOSYS, false) && check(libc::EIO, true));
        assert!(!check(libc::EIO, false) && !check(libc::EACCES, true));
    }
}
