//! The files in a volume's directory. All functions block, but none accesses a file system that is
//! mounted at `_data`, except where noted.
//!
//! ```text
//! NAME/_data       the data, or the point at which it is mounted
//! NAME/_data.fill  an image's files, while the runtime copies them into the volume
//! NAME/record      the `Volume` message, with the secret identity
//! NAME/last-used   an empty file; its modification time is the time of the last use
//! NAME/mounts/ID   one empty file for each container for which a plugin has mounted the volume
//! NAME/scratch     a staged copy's temporary files
//! ```

use std::fs::{self, DirBuilder, File, OpenOptions, Permissions};
use std::io;
use std::os::unix::fs::{
    DirBuilderExt as _, FileExt as _, OpenOptionsExt as _, PermissionsExt as _,
};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use prost::Message as _;
use rustix::fs::{CWD, RenameFlags, renameat_with};
use swarm_proto::ContainerId;
use swarm_proto::v1::Volume;
use swarm_space::spare;

use crate::copies::Staged;

pub(super) const DATA: &str = "_data";
const RECORD: &str = "record";
const NEW_RECORD: &str = "record.new";
const LAST_USED: &str = "last-used";
const MOUNTS: &str = "mounts";
const SCRATCH: &str = "scratch";

/// The directory of a volume or of a staged copy. It need not exist.
#[derive(Clone)]
pub(super) struct VolumeDir {
    name: String,
    path: PathBuf,
}

impl VolumeDir {
    pub fn new(parent: &Path, name: &str) -> Self {
        Self {
            name: name.to_owned(),
            path: parent.join(name),
        }
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    pub fn data(&self) -> PathBuf {
        self.path.join(DATA)
    }

    pub fn scratch(&self) -> PathBuf {
        self.path.join(SCRATCH)
    }

    /// Whether `_data` exists.
    pub fn has_data(&self) -> bool {
        self.contains(DATA).unwrap_or(false)
    }

    /// Lists the directory instead of calling stat(2), which hangs on an unresponsive mount.
    pub fn contains(&self, name: &str) -> io::Result<bool> {
        for entry in existing(fs::read_dir(&self.path))?.into_iter().flatten() {
            if entry?.file_name() == name {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Reads the record. Returns `None` unless both the record and `_data` exist. The volume's name
    /// is that of the directory, so renaming a volume is atomic.
    ///
    /// # Errors
    /// Fails with `InvalidData` if the record is damaged.
    pub fn read(&self) -> io::Result<Option<Volume>> {
        let path = self.path.join(RECORD);
        let Some(bytes) = existing(fs::read(&path))? else {
            return Ok(None);
        };
        if !self.contains(DATA)? {
            return Ok(None);
        }
        let decoded = Volume::decode(&*bytes).ok();
        let Some(mut volume) = decoded.filter(|volume| !volume.identity.is_empty()) else {
            let text = format!(
                "record file {} is damaged: restart swarmd to repair it",
                path.display()
            );
            return Err(io::Error::new(io::ErrorKind::InvalidData, text));
        };
        volume.name.clone_from(&self.name);
        if let Ok(used) = fs::metadata(self.path.join(LAST_USED)).and_then(|file| file.modified()) {
            volume.last_used_at = Some(used.into());
        }
        Ok(Some(volume))
    }

    /// Replaces the record atomically and durably.
    pub fn write(&self, volume: &Volume) -> io::Result<()> {
        replace_file(&self.path, RECORD, &volume.encode_to_vec())
    }

    /// Describes the directory as a staged copy of `volume`.
    pub fn staged(&self, volume: Volume) -> Staged {
        Staged {
            volume,
            data: self.data(),
            scratch: self.scratch(),
        }
    }

    /// Durably creates the directory and `_data`, and keeps any existing data. The caller then
    /// writes the record.
    pub fn create(&self) -> io::Result<()> {
        let is_new_parent = !self.parent().exists();
        create_private_dir(&self.path)?;
        if !self.contains(DATA)? {
            // Remove the record of vanished data first, or a crash would leave an empty volume with
            // the old identity.
            if existing(fs::remove_file(self.path.join(RECORD)))?.is_some() {
                sync(&self.path)?;
            }
            fs::create_dir(self.data())?;
            // Override the umask: containers may run as users other than root.
            fs::set_permissions(self.data(), Permissions::from_mode(0o755))?;
        }
        let levels = if is_new_parent { 3 } else { 1 };
        let mut parents = self.path.ancestors().skip(1).take(levels);
        parents.try_for_each(sync)
    }

    /// Renames the directory durably. Fails if `target` is a directory that is not empty.
    pub fn rename(&self, target: &Path) -> io::Result<()> {
        spare::retry(|| fs::rename(&self.path, target))?;
        match target.parent() {
            Some(parent) if parent != self.parent() => sync(parent)?,
            _ => {}
        }
        sync(self.parent())
    }

    /// Exchanges the `_data` of two directories atomically. The caller then syncs both.
    pub fn exchange_data(&self, other: &Self) -> io::Result<()> {
        let (own, theirs) = (self.data(), other.data());
        Ok(renameat_with(
            CWD,
            &own,
            CWD,
            &theirs,
            RenameFlags::EXCHANGE,
        )?)
    }

    /// Makes the directory's entries durable.
    pub fn sync(&self) -> io::Result<()> {
        sync(&self.path)
    }

    /// Removes what is left of a missing or partly created volume.
    ///
    /// # Errors
    /// Fails if the directory holds any data, and then removes none.
    pub fn remove_remains(&self) -> io::Result<()> {
        existing(fs::remove_dir(self.data()))?;
        for file in [RECORD, NEW_RECORD, LAST_USED] {
            existing(fs::remove_file(self.path.join(file)))?;
        }
        existing(fs::remove_dir(self.path.join(MOUNTS)))?;
        existing(fs::remove_dir(&self.path)).map(drop)
    }

    /// Sets the time of the last use. It is not synced, which would slow down every start.
    pub fn set_last_use(&self, time: SystemTime) -> io::Result<()> {
        create_private(&self.path.join(LAST_USED))?.set_modified(time)
    }

    /// Removes the file with the time of the last use. The caller then writes the record.
    pub fn forget_use(&self) -> io::Result<()> {
        existing(fs::remove_file(self.path.join(LAST_USED))).map(drop)
    }

    /// Returns the containers for which the volume's plugin may have mounted it.
    pub fn plugin_mounts(&self) -> Vec<ContainerId> {
        let ids = names(&self.path.join(MOUNTS));
        ids.map(|id| id.as_str().into()).collect()
    }

    pub fn add_plugin_mount(&self, container: &ContainerId) -> io::Result<()> {
        let mounts = self.path.join(MOUNTS);
        fs::create_dir_all(&mounts)?;
        create_private(&mounts.join(container.as_str()))?;
        sync(&mounts)
    }

    pub fn remove_plugin_mount(&self, container: &ContainerId) -> io::Result<()> {
        let path = self.path.join(MOUNTS).join(container.as_str());
        existing(fs::remove_file(path)).map(drop)
    }

    fn parent(&self) -> &Path {
        self.path.parent().unwrap_or(&self.path)
    }
}

/// Replaces the file `name` in `dir` atomically and durably.
pub(super) fn replace_file(dir: &Path, name: &str, bytes: &[u8]) -> io::Result<()> {
    let new = dir.join(format!("{name}.new"));
    let file = spare::retry(|| create_private(&new))?;
    spare::retry(|| file.write_all_at(bytes, 0))?;
    file.sync_all()?;
    fs::rename(new, dir.join(name))?;
    sync(dir)
}

/// Creates a directory that only root can enter, and its parents.
pub(super) fn create_private_dir(dir: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(dir)
}

/// Returns the names in a directory; none if it cannot be read.
pub(super) fn names(dir: &Path) -> impl Iterator<Item = String> + use<> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    entries.filter_map(|entry| entry.file_name().into_string().ok())
}

/// Maps the error for a path that does not exist to `None`.
pub(super) fn existing<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    use io::ErrorKind::{NotADirectory, NotFound};
    match result {
        Err(error) if matches!(error.kind(), NotFound | NotADirectory) => Ok(None),
        result => result.map(Some),
    }
}

fn create_private(path: &Path) -> io::Result<File> {
    let mut options = OpenOptions::new();
    options.write(true).create(true).truncate(true).mode(0o600);
    options.open(path)
}

pub(super) fn sync(dir: &Path) -> io::Result<()> {
    // The last ancestor of a relative path is empty.
    File::open(Path::new(".").join(dir))?.sync_all()
}
