//! Files that appear under their name only when they are complete and on disk.

use std::fs::{self, File};
use std::io::{self, Read as _, Write};
use std::path::{Path, PathBuf};

use swarm_space::Guard;
use tempfile::NamedTempFile;

/// Name prefix of a file that is being written.
pub(crate) const PARTIAL: &str = ".partial-";

/// A new file with mode 0600. Dropping it without [`Self::commit`] leaves nothing behind.
pub struct NewFile {
    temporary: NamedTempFile,
    path: PathBuf,
    space: Guard,
}

impl NewFile {
    /// Starts the file that will replace `path`.
    ///
    /// # Errors
    /// Fails if the directory is not writable, or if `path` is a file that cannot be read or
    /// does not begin with `magic`, so that a mistyped path destroys nothing but a backup.
    pub fn create(path: &Path, magic: &[u8]) -> io::Result<Self> {
        Self::with_prefix(path, magic, PARTIAL)
    }

    /// Like [`Self::create`], with this name prefix for the unfinished file.
    pub(crate) fn with_prefix(path: &Path, magic: &[u8], prefix: &str) -> io::Result<Self> {
        let mut head = Vec::new();
        match File::open(path) {
            Ok(there) => _ = there.take(magic.len() as u64).read_to_end(&mut head)?,
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(error),
        }
        if !magic.starts_with(&head) {
            return Err(io::Error::other("the file exists and is not a backup"));
        }
        // Replace the target of a symbolic link, not the link.
        let path = fs::canonicalize(path).or_else(|_| std::path::absolute(path))?;
        let temporary = NamedTempFile::with_prefix_in(prefix, path.parent().unwrap_or(&path))?;
        Ok(Self {
            temporary,
            path,
            space: Guard::default(),
        })
    }

    /// Writes the file to disk and gives it its name.
    ///
    /// # Errors
    /// Fails if the disk does.
    pub fn commit(self) -> io::Result<()> {
        self.temporary.as_file().sync_all()?;
        self.temporary.persist(&self.path)?;
        File::open(self.path.parent().unwrap_or(&self.path))?.sync_all()
    }
}

impl Write for NewFile {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.space.take(&self.temporary, bytes.len() as u64)?;
        self.temporary.as_file_mut().write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
