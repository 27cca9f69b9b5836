//! A directory or an S3 bucket that holds backups. Paths within it are relative, and use slashes.

use std::fs::{self, DirBuilder, File};
use std::io::{self, Read, Write};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

use swarm_s3::{Bucket, Upload};
use tokio::task::spawn_blocking;

use crate::encryption::MAGIC;
use crate::file::{NewFile, PARTIAL};
use crate::layout::{CLUSTER_FILE, IMAGES, StateFile, VOLUMES, VolumeFile};

/// Levels of directories that a recursive listing enters.
const DEPTH_MAX: usize = 2;
/// The content of a [`VolumeFile::keep_path`].
const KEEP_TEXT: &[u8] = b"No schedule deletes the backup with this time and ID.\n";

/// Where backups are stored. An error's text does not name the file; see [`Self::show`].
#[derive(Clone)]
pub enum Destination {
    /// A directory of this host.
    Directory(PathBuf),
    /// The objects below an address.
    S3(Bucket),
}

/// A file in a [`Destination`].
pub type Entry = swarm_s3::Object;

/// A file that appears only when it is committed. Writing blocks.
pub trait Sink: Write + Send {
    /// Says how large the file will be at most, in bytes.
    fn expect(&mut self, _size: u64) {}

    /// Makes the file durable, and gives it its name.
    ///
    /// # Errors
    /// Fails if the file cannot be stored. An earlier one of that name is then unchanged.
    fn commit(self: Box<Self>) -> io::Result<()>;
}

impl Sink for NewFile {
    fn commit(self: Box<Self>) -> io::Result<()> {
        Self::commit(*self)
    }
}

impl Sink for Upload {
    fn expect(&mut self, size: u64) {
        Self::expect(self, size);
    }

    fn commit(self: Box<Self>) -> io::Result<()> {
        self.finish()
    }
}

/// A pipe or a device.
pub struct Stream<W>(pub W);

impl<W: Write> Write for Stream<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.flush()
    }
}

impl<W: Write + Send> Sink for Stream<W> {
    fn commit(mut self: Box<Self>) -> io::Result<()> {
        self.flush()
    }
}

/// A backup whose mark appears first, so that no schedule sees it unmarked.
struct Kept {
    mark: Box<dyn Sink>,
    backup: Box<dyn Sink>,
}

impl Write for Kept {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.backup.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.backup.flush()
    }
}

impl Sink for Kept {
    fn expect(&mut self, size: u64) {
        self.backup.expect(size);
    }

    fn commit(mut self: Box<Self>) -> io::Result<()> {
        self.mark.write_all(KEEP_TEXT)?;
        self.mark.commit()?;
        self.backup.commit()
    }
}

impl Destination {
    /// Returns the path or URL of a file; of the destination itself if `path` is empty.
    #[must_use]
    pub fn show(&self, path: &str) -> String {
        match self {
            Self::Directory(dir) if path.is_empty() => dir.display().to_string(),
            Self::Directory(dir) => dir.join(path).display().to_string(),
            Self::S3(bucket) => bucket.address().join(path).to_string(),
        }
    }

    /// Lists the files in the directory `dir`, which need not exist. With `is_recursive`, also those
    /// in its subdirectories.
    ///
    /// # Errors
    /// Fails if the destination cannot be read.
    pub async fn list(&self, dir: &str, is_recursive: bool) -> io::Result<Vec<Entry>> {
        let prefix = match dir {
            "" => String::new(),
            dir => format!("{dir}/"),
        };
        let root = match self {
            Self::S3(bucket) => return bucket.list(&prefix, is_recursive).await,
            Self::Directory(root) => root.clone(),
        };
        let depth = if is_recursive { DEPTH_MAX } else { 0 };
        spawn_blocking(move || list(&root, &prefix, depth)).await?
    }

    /// Opens a file. Reading it blocks, and may only then find that it is missing.
    ///
    /// # Errors
    /// Fails if the file cannot be opened.
    pub async fn open(&self, path: &str) -> io::Result<Box<dyn Read + Send>> {
        Ok(match self {
            Self::S3(bucket) => Box::new(bucket.download(path)),
            Self::Directory(dir) => Box::new(
                tokio::fs::File::open(dir.join(path))
                    .await?
                    .into_std()
                    .await,
            ),
        })
    }

    /// Starts a file, and creates its directories as needed. In a directory, it replaces only a file
    /// that starts with `magic`, and first deletes what a crash has left of the same `owner`, if any.
    ///
    /// # Errors
    /// Fails if the directory is not writable.
    pub async fn create(
        &self,
        path: &str,
        magic: &'static [u8],
        owner: &str,
    ) -> io::Result<Box<dyn Sink>> {
        let path = match self {
            Self::S3(bucket) => return Ok(Box::new(bucket.upload(path))),
            Self::Directory(dir) => dir.join(path),
        };
        let owner = owner.to_owned();
        Ok(Box::new(
            spawn_blocking(move || create(&path, magic, &owner)).await??,
        ))
    }

    /// Starts a backup that no schedule counts or deletes.
    ///
    /// # Errors
    /// Fails if the directory is not writable.
    pub async fn create_kept(&self, file: &VolumeFile) -> io::Result<Box<dyn Sink>> {
        Ok(Box::new(Kept {
            backup: self.create(&file.path(), MAGIC, "").await?,
            mark: self.create(&file.keep_path(), KEEP_TEXT, "").await?,
        }))
    }

    /// Stores a small file, like [`Self::create`].
    ///
    /// # Errors
    /// Fails if the file cannot be stored.
    pub async fn put(
        &self,
        path: &str,
        magic: &'static [u8],
        owner: &str,
        data: Vec<u8>,
    ) -> io::Result<()> {
        let mut file = self.create(path, magic, owner).await?;
        file.expect(data.len() as u64);
        spawn_blocking(move || file.write_all(&data).and_then(|()| file.commit())).await?
    }

    /// Deletes files in their order. Returns false at the first that a bucket's permissions or locks
    /// keep, which is no error, because they protect the backups from an intruder.
    ///
    /// # Errors
    /// Fails at the first file that cannot be deleted for another reason.
    pub async fn remove(&self, paths: Vec<String>) -> io::Result<bool> {
        for path in paths {
            match self {
                Self::S3(bucket) => match bucket.remove(&path).await {
                    Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
                        return Ok(false);
                    }
                    removed => _ = removed?,
                },
                Self::Directory(dir) => match tokio::fs::remove_file(dir.join(path)).await {
                    Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                    removed => removed?,
                },
            }
        }
        Ok(true)
    }
}

fn list(root: &Path, prefix: &str, depth: usize) -> io::Result<Vec<Entry>> {
    let entries = match fs::read_dir(root.join(prefix)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries?,
    };
    let mut found = Vec::new();
    for entry in entries {
        let entry = entry?;
        // No backup has such a name.
        let Ok(name) = entry.file_name().into_string() else {
            continue;
        };
        let name = format!("{prefix}{name}");
        let named = |error: io::Error| io::Error::new(error.kind(), format!("{name}: {error}"));
        let metadata = match fs::metadata(entry.path()) {
            Ok(metadata) => metadata,
            // Another writer has deleted the file since.
            Err(error) if error.kind() == io::ErrorKind::NotFound && !entry.path().is_symlink() => {
                continue;
            }
            Err(error) if may_hold_backups(&name) => return Err(named(error)),
            Err(_) => continue,
        };
        let size = metadata.len();
        if metadata.is_file() {
            found.push(Entry {
                name,
                size,
                is_archived: false,
            });
        } else if metadata.is_dir() && depth > 0 {
            found.extend(list(root, &format!("{name}/"), depth - 1).map_err(named)?);
        }
    }
    Ok(found)
}

/// Whether a path belongs to the layout. A user's other files may share the directory.
fn may_hold_backups(path: &str) -> bool {
    let first = path.split('/').next().unwrap_or(path);
    [VOLUMES, IMAGES].contains(&first) || path == CLUSTER_FILE || StateFile::parse(path).is_some()
}

/// Checks that files can be created in a directory, which need not exist yet. Leaves nothing behind.
///
/// # Errors
/// Fails with the error of the attempt.
pub fn check_writable(dir: &Path) -> io::Result<()> {
    let existing = dir.ancestors().find(|it| it.exists()).unwrap_or(dir);
    tempfile::tempfile_in(existing).map(drop)
}

fn create(path: &Path, magic: &[u8], owner: &str) -> io::Result<NewFile> {
    let path = std::path::absolute(path)?;
    let dir = path.parent().unwrap_or(&path);
    let missing = dir.ancestors().take_while(|it| !it.is_dir()).count();
    DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
    for parent in dir.ancestors().skip(1).take(missing) {
        File::open(parent)?.sync_all()?;
    }
    if owner.is_empty() {
        return NewFile::create(&path, magic);
    }
    // Other writers, and other volumes of the same name, may share the directory.
    let prefix = format!("{PARTIAL}{owner}-");
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        if entry.file_name().to_string_lossy().starts_with(&prefix) {
            fs::remove_file(entry.path())?;
        }
    }
    NewFile::with_prefix(&path, magic, &prefix)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_writer_deletes_only_its_own_unfinished_file() {
        let root = tempfile::tempdir().unwrap();
        let destination = Destination::Directory(root.path().join("new"));
        let begin = async |owner| destination.create("a/b/c", b"", owner).await.unwrap();
        let (crashed, others) = (begin("x-m1").await, [begin("x-m2").await, begin("").await]);
        begin("x-m1").await.commit().unwrap();
        assert!(crashed.commit().is_err());
        for file in others {
            file.commit().unwrap();
        }
        let names = async |dir, is_recursive| {
            let entries = destination.list(dir, is_recursive).await.unwrap();
            Vec::from_iter(entries.into_iter().map(|entry| entry.name))
        };
        assert_eq!(names("a", true).await, ["a/b/c"]);
        assert!(names("a", false).await.is_empty() && names("x", true).await.is_empty());
    }
}
