//! The names of the files in a [destination](crate::destination). No I/O.
//!
//! ```text
//! cluster.backup                                 the state; on a schedule: swarm-TIME-MANAGER[-early].backup
//! volumes/NAME/TIME_ID_HOSTNAME.tar.zst.age
//! volumes/NAME/.keep-TIME_ID                     from the CLI: no schedule counts or deletes that backup
//! volumes/NAME/key-KEY.age
//! images/DIGEST.tar.zst.age                      on a schedule: DIGEST_KEY_MANAGER.tar.zst.age
//! .owner-…, .intruder-…                          see [`crate::ownership`]
//! ```
//!
//! The backups with one volume ID form a series, which continues when the volume moves. Retention
//! applies to each series, so a new, empty volume never displaces the backups of a lost one. The
//! names are unique, so the directories of several managers can be copied into one.

use std::cmp::Reverse;
use std::time::Duration;

use jiff::civil::DateTime;
use jiff::tz::TimeZone;
use jiff::{SignedDuration, Timestamp};
use swarm_proto::v1::ClusterVolume;

/// The backup of the state that is not written on a schedule.
pub const CLUSTER_FILE: &str = "cluster.backup";
/// The writer of a [`StateFile`] that the CLI has written.
pub const MANUAL: &str = "manual";
/// The directory with one directory for each volume name.
pub const VOLUMES: &str = "volumes";
/// The prefix of the files that say which cluster owns the destination.
pub(crate) const OWNER: &str = ".owner-";
/// The directory of the images.
pub const IMAGES: &str = "images";
const TIME: &str = "%Y%m%dT%H%M%SZ";
const SUFFIX: &str = ".tar.zst.age";
/// Maximum length of the hostname in a file name.
const HOSTNAME_MAX: usize = 128;
/// How far the clock of a backup's writer may be ahead before its date counts as wrong.
const CLOCK_SKEW_MAX: SignedDuration = SignedDuration::from_mins(5);

fn parse_time(text: &str) -> Option<Timestamp> {
    TimeZone::UTC
        .to_timestamp(DateTime::strptime(TIME, text).ok()?)
        .ok()
}

fn is_safe(c: char) -> bool {
    c.is_ascii_alphanumeric() || "_.-".contains(c)
}

/// The backup of a volume, as its path describes it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct VolumeFile {
    /// The volume's name.
    pub name: String,
    /// The volume's ID.
    pub id: String,
    /// The node that had the volume.
    pub hostname: String,
    /// When the backup began.
    pub time: Timestamp,
}

/// A volume's name cannot be a part of a path.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("the volume's name is invalid")]
pub struct InvalidName;

impl VolumeFile {
    /// Describes the backup of `volume` that begins at `time`.
    ///
    /// # Errors
    /// Fails if the volume's name, which its node reported, is not a file name.
    pub fn of(volume: &ClusterVolume, time: Timestamp) -> Result<Self, InvalidName> {
        let name = volume.name();
        if name.is_empty() || name.starts_with('.') || !name.chars().all(is_safe) {
            return Err(InvalidName);
        }
        let hostname = volume.hostname.chars().filter(|c| is_safe(*c));
        Ok(Self {
            name: name.to_owned(),
            id: volume.id.clone(),
            hostname: hostname.take(HOSTNAME_MAX).collect(),
            time,
        })
    }

    /// Parses a path within a destination.
    #[must_use]
    pub fn parse(path: &str) -> Option<Self> {
        let (name, file) = path
            .strip_prefix(VOLUMES)?
            .strip_prefix('/')?
            .split_once('/')?;
        let mut parts = file.strip_suffix(SUFFIX)?.splitn(3, '_');
        let parsed = Self {
            name: name.to_owned(),
            time: parse_time(parts.next()?)?,
            id: parts.next()?.to_owned(),
            hostname: parts.next()?.to_owned(),
        };
        let is_inside = !file.contains('/') && !matches!(name, "" | "." | "..");
        (is_inside && parsed.path() == path).then_some(parsed)
    }

    /// Returns the directory of all volumes with this name.
    #[must_use]
    pub fn dir(&self) -> String {
        format!("{VOLUMES}/{}", self.name)
    }

    /// Returns the path within a destination.
    #[must_use]
    pub fn path(&self) -> String {
        let (time, id, hostname) = (self.time.strftime(TIME), &self.id, &self.hostname);
        format!("{}/{time}_{id}_{hostname}{SUFFIX}", self.dir())
    }

    /// Returns the path of the file that keeps schedules from counting or deleting this backup. It is
    /// hidden from the scripts that list the directory.
    #[must_use]
    pub fn keep_path(&self) -> String {
        let time = self.time.strftime(TIME);
        format!("{}/.keep-{time}_{}", self.dir(), self.id)
    }

    /// Returns the path of the key file that opens this backup with `age --identity`.
    #[must_use]
    pub fn key_path(&self, key: &str) -> String {
        format!("{}/key-{key}.age", self.dir())
    }
}

/// The backup of the cluster's state that a manager has written on a schedule.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StateFile {
    /// When it was written.
    pub time: Timestamp,
    /// The manager's ID, with "-early" if a change has prompted the backup; or [`MANUAL`].
    pub writer: String,
}

impl StateFile {
    /// Parses a path within a destination.
    #[must_use]
    pub fn parse(path: &str) -> Option<Self> {
        let (time, writer) = path
            .strip_prefix("swarm-")?
            .strip_suffix(".backup")?
            .split_once('-')?;
        let parsed = Self {
            time: parse_time(time)?,
            writer: writer.to_owned(),
        };
        (!path.contains('/') && parsed.path() == path).then_some(parsed)
    }

    /// Returns the path within a destination.
    #[must_use]
    pub fn path(&self) -> String {
        format!("swarm-{}-{}.backup", self.time.strftime(TIME), self.writer)
    }
}

/// The backup of a pushed image.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ImageFile {
    /// The digest of its manifest, with "sha256:".
    pub digest: String,
    /// On a schedule: the ID of the key, and of the manager that has written it.
    pub scheduled: Option<(String, String)>,
}

impl ImageFile {
    /// Parses a path within a destination.
    #[must_use]
    pub fn parse(path: &str) -> Option<Self> {
        let stem = path
            .strip_prefix(IMAGES)?
            .strip_prefix('/')?
            .strip_suffix(SUFFIX)?;
        let (hex, scheduled) = match Vec::from_iter(stem.split('_'))[..] {
            [hex] => (hex, None),
            [hex, key, writer] => (hex, Some((key.to_owned(), writer.to_owned()))),
            _ => return None,
        };
        let digest = format!("sha256:{hex}");
        let parsed = Self { digest, scheduled };
        let is_valid = stem.chars().all(is_safe) && hex.chars().all(|c| c.is_ascii_hexdigit());
        (is_valid && parsed.path() == path).then_some(parsed)
    }

    /// Returns the path within a destination.
    #[must_use]
    pub fn path(&self) -> String {
        let hex = self.digest.trim_start_matches("sha256:");
        let hex = String::from_iter(hex.chars().filter(char::is_ascii_alphanumeric));
        match &self.scheduled {
            Some((key, writer)) => format!("{IMAGES}/{hex}_{key}_{writer}{SUFFIX}"),
            None => format!("{IMAGES}/{hex}{SUFFIX}"),
        }
    }
}

/// Whether a backup was written while a clock was wrong, so that its age is unknown.
#[must_use]
pub fn is_from_the_future(time: Timestamp, now: Timestamp) -> bool {
    time.duration_since(now) > CLOCK_SKEW_MAX
}

/// Returns the key that sorts backups from newest to oldest. Those dated in the future come last.
#[must_use]
pub fn newest_first(time: Timestamp, now: Timestamp) -> impl Ord {
    (is_from_the_future(time, now), Reverse(time))
}

/// Returns the time until the next backup, or `None` if one is due. `older` has the times of the
/// earlier ones, newest first; those in the future do not count.
pub fn until_due(
    older: impl IntoIterator<Item = Timestamp>,
    now: Timestamp,
    every: Duration,
) -> Option<Duration> {
    let age = |time| Duration::try_from(now.duration_since(time)).ok();
    let wait = every.checked_sub(older.into_iter().find_map(age)?);
    wait.filter(|wait| !wait.is_zero())
}

#[cfg(test)]
mod tests {
    use swarm_proto::v1::VolumeDetails;

    use super::*;

    fn at(second: i64) -> Timestamp {
        Timestamp::from_second(second).unwrap()
    }

    fn file(name: &str, hostname: &str) -> Result<VolumeFile, InvalidName> {
        let volume = ClusterVolume {
            id: "x".to_owned(),
            hostname: hostname.to_owned(),
            details: Some(VolumeDetails {
                name: name.to_owned(),
                ..VolumeDetails::default()
            }),
            ..ClusterVolume::default()
        };
        VolumeFile::of(&volume, at(1))
    }

    #[test]
    fn a_path_describes_its_backup_and_stays_in_its_directory() {
        let volume = file("a_db", "../h_2").unwrap();
        assert_eq!(
            volume.path(),
            "volumes/a_db/19700101T000001Z_x_..h_2.tar.zst.age"
        );
        assert_eq!(VolumeFile::parse(&volume.path()), Some(volume.clone()));
        assert_eq!(VolumeFile::parse(&volume.key_path("k")), None);
        assert_eq!(VolumeFile::parse(&volume.keep_path()), None);
        assert_eq!(ImageFile::parse("images/x.tar.zst.age"), None);
        for name in ["", "..", "a/b"] {
            assert!(file(name, "h1").is_err());
        }
        let state = "swarm-19700101T000001Z-m1.backup";
        assert_eq!(StateFile::parse(state).unwrap().path(), state);
        for image in ["images/ab.tar.zst.age", "images/ab_k_m1.tar.zst.age"] {
            assert_eq!(ImageFile::parse(image).unwrap().path(), image);
        }
    }

    #[test]
    fn a_backup_from_the_future_counts_as_the_oldest_and_delays_nothing() {
        let mut times = [3600, 100, 200].map(at);
        times.sort_by_key(|time| newest_first(*time, at(150)));
        assert_eq!(times, [200, 100, 3600].map(at));
        let wait = |now| until_due([500, 100].map(at), at(now), Duration::from_secs(60));
        assert_eq!(wait(110), Some(Duration::from_secs(50)));
        assert_eq!((wait(160), wait(50)), (None, None));
    }
}
