//! Detects that a path has come to name another file or directory.

use std::fs::{self, File};
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

/// A path, and the file that it named at first. The file stays open, so its inode is not reused.
pub(crate) struct Pinned {
    path: PathBuf,
    inode: (u64, u64),
    _file: File,
}

impl Pinned {
    /// Returns `None` if the path cannot be opened.
    pub(crate) fn new(path: &Path) -> Option<Self> {
        let file = File::open(path).ok()?;
        let found = file.metadata().ok()?;
        Some(Self {
            path: path.to_owned(),
            inode: (found.dev(), found.ino()),
            _file: file,
        })
    }

    /// Whether the file was removed, replaced, or covered by a mount.
    pub(crate) fn is_replaced(&self) -> bool {
        match fs::metadata(&self.path) {
            Ok(found) => (found.dev(), found.ino()) != self.inode,
            Err(error) => error.kind() == ErrorKind::NotFound,
        }
    }
}
