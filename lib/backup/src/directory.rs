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

use std::cmp::Reverse;
use std::fs::{self, DirBuilder, File};
use std::io::{self, Write as _};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

use jiff::civil::DateTime;
use jiff::tz::TimeZone;
use jiff::{SignedDuration, Timestamp};
use sha2::{Digest as _, Sha256};
use swarm_proto::v1::ClusterVolume;

use crate::encryption::{MAGIC, ScheduleKey};
use crate::file::{NewFile, PARTIAL};

const VOLUMES: &str = "volumes";
const TIME: &str = "%Y%m%dT%H%M%SZ";
const SUFFIX: &str = ".tar.zst.age";
/// Maximum length of the hostname in a file name.
const HOSTNAME_MAX: usize = 128;
/// How far the clock of a backup's writer may be ahead before its date counts as wrong.
const CLOCK_SKEW_MAX: SignedDuration = SignedDuration::from_mins(5);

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

    /// Starts the scheduled backup that begins at `time`. First deletes what a crash of the same
    /// `writer`, a manager's ID, has left of this series, and stores the key file.
    ///
    /// # Errors
    /// Fails if the directory cannot be changed.
    pub fn begin(&self, time: Timestamp, writer: &str, key: &ScheduleKey) -> io::Result<NewFile> {
        // Other writers, and other volumes of the same name, may share the directory.
        let prefix = format!("{PARTIAL}{}-{writer}-", self.id);
        self.remove_partial(&prefix)?;
        self.store_key(key, &prefix)?;
        NewFile::with_prefix(&self.path_at(time), MAGIC, &prefix)
    }

    /// Stores the key file next to the backups, for `age --identity`.
    fn store_key(&self, key: &ScheduleKey, prefix: &str) -> io::Result<()> {
        let digest = hex::encode(&Sha256::digest(&key.recipient)[..4]);
        let path = self.dir.join(format!("key-{digest}.age"));
        if path.exists() {
            return Ok(());
        }
        let mut file = NewFile::with_prefix(&path, MAGIC, prefix)?;
        file.write_all(&key.key_file)?;
        file.commit()
    }

    fn remove_partial(&self, prefix: &str) -> io::Result<()> {
        for entry in fs::read_dir(&self.dir)? {
            let entry = entry?;
            if entry.file_name().to_string_lossy().starts_with(prefix) {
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
    let now = Timestamp::now();
    files.sort_by_key(|file| newest_first(file.time, now));
    Ok(files)
}

/// Returns the key that sorts backups from newest to oldest. Those dated in the future come last:
/// they were written while a clock was wrong, so their age is unknown.
#[must_use]
pub fn newest_first(time: Timestamp, now: Timestamp) -> impl Ord {
    (time.duration_since(now) > CLOCK_SKEW_MAX, Reverse(time))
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

    #[test]
    fn a_backup_from_the_future_counts_as_the_oldest() {
        let (root, now) = (tempfile::tempdir().unwrap(), Timestamp::now());
        let open = |host| Series::open(root.path(), &volume("db", "x", host)).unwrap();
        for (host, minutes) in [("past", -60), ("skewed", 1), ("future", 60)] {
            let time = now + SignedDuration::from_mins(minutes);
            fs::write(open(host).path_at(time), "").unwrap();
        }
        let hosts = open("h1").list().unwrap().into_iter().map(|f| f.hostname);
        assert!(hosts.eq(["skewed", "past", "future"]));
        assert_eq!(newest(root.path()).unwrap()[0].hostname, "skewed");
    }

    #[test]
    fn a_writer_deletes_only_its_own_unfinished_file_of_the_volume() {
        let (root, now) = (tempfile::tempdir().unwrap(), Timestamp::now());
        let key = ScheduleKey {
            recipient: String::new(),
            key_file: Vec::new(),
        };
        let open = |id| Series::open(root.path(), &volume("db", id, "h1")).unwrap();
        let begin = |id, writer| open(id).begin(now, writer, &key).unwrap();
        let manual = NewFile::create(&open("x").path_at(now), MAGIC).unwrap();
        let (crashed, others) = (begin("x", "m1"), [begin("x", "m2"), begin("y", "m1")]);
        begin("x", "m1").commit().unwrap();
        assert!(crashed.commit().is_err());
        for file in others.into_iter().chain([manual]) {
            file.commit().unwrap();
        }
    }
}
