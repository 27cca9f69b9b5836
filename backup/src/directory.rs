//! The layout of a directory of backups.
//!
//! ```text
//! DIR/volumes/NAME/TIME_ID_HOSTNAME.tar.zst.age
//! DIR/volumes/NAME/key-DIGEST.age
//! ```
//!
//! The backups with one volume ID form a series, which continues when the volume moves. Retention
//! applies to each series, so a new, empty volume never displaces the backups of a lost one. The
//! names are unique, so the directories of several managers can be copied into one.

use std::fs::{self, DirBuilder, File};
use std::io::{self, Write as _};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

use jiff::Timestamp;
use jiff::civil::DateTime;
use jiff::tz::TimeZone;
use sha2::{Digest as _, Sha256};
use swarm_proto::v1::ClusterVolume;

use crate::encryption::{MAGIC, ScheduleKey};
use crate::file::{NewFile, PARTIAL};

const VOLUMES: &str = "volumes";
const TIME: &str = "%Y%m%dT%H%M%SZ";
const SUFFIX: &str = ".tar.zst.age";
/// Maximum length of the hostname in a file name.
const HOSTNAME_MAX: usize = 128;

/// A backup in a directory, as its path describes it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Stored {
    /// The volume's name.
    pub name: String,
    /// The volume's ID.
    pub id: String,
    /// The node that had the volume.
    pub hostname: String,
    /// When the backup began.
    pub time: Timestamp,
    /// The file.
    pub path: PathBuf,
}

impl Stored {
    fn parse(path: PathBuf) -> Option<Self> {
        let stem = path.file_name()?.to_str()?.strip_suffix(SUFFIX)?;
        let mut parts = stem.splitn(3, '_');
        let time = DateTime::strptime(TIME, parts.next()?).ok()?;
        Some(Self {
            name: path.parent()?.file_name()?.to_str()?.to_owned(),
            id: parts.next()?.to_owned(),
            hostname: parts.next()?.to_owned(),
            time: TimeZone::UTC.to_timestamp(time).ok()?,
            path,
        })
    }
}

/// The backups of one volume.
#[derive(Clone)]
pub struct Series {
    dir: PathBuf,
    id: String,
    hostname: String,
}

impl Series {
    /// Opens the volume's series in the directory of backups `root`, creating directories as needed.
    ///
    /// # Errors
    /// Fails if the volume's name, which its node reported, is not a file name.
    pub fn open(root: &Path, volume: &ClusterVolume) -> io::Result<Self> {
        let is_safe = |c: char| c.is_ascii_alphanumeric() || "_.-".contains(c);
        let name = volume.name();
        if name.is_empty() || name.starts_with('.') || !name.chars().all(is_safe) {
            return Err(io::Error::other("the volume's name is invalid"));
        }
        let dir = root.join(VOLUMES).join(name);
        if !dir.is_dir() {
            DirBuilder::new().recursive(true).mode(0o700).create(&dir)?;
            for parent in [&root.join(VOLUMES), root] {
                File::open(parent)?.sync_all()?;
            }
        }
        let hostname = volume.hostname.chars().filter(|c| is_safe(*c));
        Ok(Self {
            dir,
            id: volume.id.clone(),
            hostname: hostname.take(HOSTNAME_MAX).collect(),
        })
    }

    /// Returns the directory with the series' files.
    #[must_use]
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Returns the path for a backup that begins at `time`.
    #[must_use]
    pub fn path_at(&self, time: Timestamp) -> PathBuf {
        let (time, id, hostname) = (time.strftime(TIME), &self.id, &self.hostname);
        self.dir.join(format!("{time}_{id}_{hostname}{SUFFIX}"))
    }

    /// Lists the series, newest first.
    ///
    /// # Errors
    /// Fails if the directory cannot be read.
    pub fn list(&self) -> io::Result<Vec<Stored>> {
        let mut files = stored_in(&self.dir)?;
        files.retain(|file| file.id == self.id);
        Ok(files)
    }

    /// Stores the key file next to the backups, for `age --identity`.
    ///
    /// # Errors
    /// Fails if the file cannot be written.
    pub fn store_key(&self, key: &ScheduleKey) -> io::Result<()> {
        let digest = hex::encode(&Sha256::digest(&key.recipient)[..4]);
        let path = self.dir.join(format!("key-{digest}.age"));
        if path.exists() {
            return Ok(());
        }
        let mut file = NewFile::create(&path, MAGIC)?;
        file.write_all(&key.key_file)?;
        file.commit()
    }

    /// Deletes the unfinished files that a crash has left.
    ///
    /// # Errors
    /// Fails if one cannot be deleted.
    pub fn remove_partial(&self) -> io::Result<()> {
        for entry in fs::read_dir(&self.dir)? {
            let entry = entry?;
            if entry.file_name().to_string_lossy().starts_with(PARTIAL) {
                fs::remove_file(entry.path())?;
            }
        }
        Ok(())
    }
}

/// Lists the newest backup of each series in the directory of backups `root`, by name and then
/// newest first.
///
/// # Errors
/// Fails if a directory cannot be read.
pub fn newest(root: &Path) -> io::Result<Vec<Stored>> {
    let mut newest: Vec<Stored> = Vec::new();
    for entry in fs::read_dir(root.join(VOLUMES))? {
        let (dir, first) = (entry?.path(), newest.len());
        if !dir.is_dir() {
            continue;
        }
        for file in stored_in(&dir)? {
            if newest[first..].iter().all(|known| known.id != file.id) {
                newest.push(file);
            }
        }
    }
    newest.sort_by(|a, b| a.name.cmp(&b.name));
    Ok(newest)
}

/// Lists the backups in the directory of one volume name, newest first.
fn stored_in(dir: &Path) -> io::Result<Vec<Stored>> {
    let mut files = Vec::new();
    for entry in fs::read_dir(dir)? {
        files.extend(Stored::parse(entry?.path()));
    }
    files.sort_by_key(|file| std::cmp::Reverse(file.time));
    Ok(files)
}

#[cfg(test)]
mod tests {
    use swarm_proto::v1::VolumeDetails;

    use super::*;

    fn volume(name: &str, id: &str, hostname: &str) -> ClusterVolume {
        ClusterVolume {
            id: id.to_owned(),
            hostname: hostname.to_owned(),
            details: Some(VolumeDetails {
                name: name.to_owned(),
                ..VolumeDetails::default()
            }),
            ..ClusterVolume::default()
        }
    }

    #[test]
    fn a_series_follows_its_volume_to_another_node() {
        let root = tempfile::tempdir().unwrap();
        let open = |id, host| Series::open(root.path(), &volume("a_db", id, host)).unwrap();
        for (id, host, second) in [("x", "h1", 1), ("x", "h_2", 3), ("y", "../h3", 2)] {
            let time = Timestamp::from_second(second).unwrap();
            fs::write(open(id, host).path_at(time), "").unwrap();
        }
        let hosts = |files: Vec<Stored>| files.into_iter().map(|file| file.hostname);
        assert!(hosts(open("x", "h4").list().unwrap()).eq(["h_2", "h1"]));
        assert!(hosts(newest(root.path()).unwrap()).eq(["h_2", "..h3"]));
        for name in ["", "..", "a/b"] {
            assert!(Series::open(root.path(), &volume(name, "x", "h1")).is_err());
        }
    }
}
