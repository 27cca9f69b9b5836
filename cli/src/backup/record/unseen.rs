//! Names the last recorded backups that a location lacks, so that a partial answer says so.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde_json::{Value, json};
use swarm_backup::destination::Destination;
use swarm_backup::inventory::Inventory;
use swarm_backup::layout::{CLUSTER_FILE, StateFile, VOLUMES, VolumeFile};
use swarm_backup::selection::select;
use swarm_proto::v1::{BackupRecord, Cluster, ClusterVolume, Node, Service};

use super::{TIMEOUT, location};
use crate::daemon::Daemon;
use crate::engine::Target;
use crate::failure::{Failure, Result};
use crate::output::human;
use crate::volume::inventory;

/// By how many seconds a backup's file name and its record may differ.
const DATE_TOLERANCE: i64 = 5;

/// What the managers know about the last backups.
#[derive(Debug, Default)]
pub struct Records {
    cluster: Cluster,
    volumes: Vec<ClusterVolume>,
    services: Vec<Service>,
    /// By ID.
    nodes: BTreeMap<String, Node>,
}

/// A last backup that a location lacks.
#[derive(Debug)]
pub struct Unseen<'a> {
    /// `None` for the state.
    volume: Option<&'a ClusterVolume>,
    record: &'a BackupRecord,
    /// Its path in the location, if it was written there and has vanished.
    pub vanished: Option<String>,
    /// Whether a restore from the schedule's backups would miss it.
    pub is_needed: bool,
}

impl Records {
    /// Asks the managers. Do so before the listing, which then has each backup or a later one.
    pub async fn fetch(target: &Target) -> Result<Self> {
        let fetch = async { Self::of(&Daemon::connect(target).await?).await };
        let fetched = tokio::time::timeout(TIMEOUT, fetch).await;
        fetched.map_err(|_| "the managers do not respond")?
    }

    /// Like [`Self::fetch`], over an open connection and without a timeout.
    pub async fn of(daemon: &Daemon) -> Result<Self> {
        Ok(Self {
            cluster: daemon.cluster().await?,
            volumes: inventory::volumes(daemon, Default::default()).await?,
            services: daemon.services(Default::default()).await?,
            nodes: inventory::nodes(daemon).await?,
        })
    }

    /// Whether `destination` is this host's directory of the schedule.
    pub fn is_scheduled(&self, destination: &Destination) -> bool {
        let (Destination::Directory(dir), Some(schedule)) =
            (destination, &self.cluster.backup_schedule)
        else {
            return false;
        };
        std::path::absolute(dir).is_ok_and(|it| it == std::path::Path::new(&schedule.dir))
    }

    /// Returns the last backups that are not among `all`, the contents of `destination`.
    pub fn unseen(&self, destination: &Destination, all: &Inventory) -> Vec<Unseen<'_>> {
        let needed = self.scheduled_and_in_use();
        let volumes = self.volumes.iter();
        let of_volumes = volumes.filter_map(|it| Some((Some(it), it.last_backup.as_ref()?)));
        let of_state = self.cluster.last_backup.iter().map(|it| (None, it));
        let unseen = of_state.chain(of_volumes).filter_map(|(volume, record)| {
            let path = path_of(volume, record);
            let is_present = match &path {
                Some(path) => !all.lacks(path),
                None => has_as_late(all, volume, record),
            };
            (!is_present).then(|| Unseen {
                volume,
                record,
                vanished: path.filter(|it| location(destination, it) == record.location),
                is_needed: match volume {
                    Some(volume) => needed.contains(volume.id.as_str()),
                    // Each manager writes its own, and any of those will do.
                    None => all.states.is_empty() && all.cluster_file.is_none(),
                },
            })
        });
        unseen.collect()
    }

    /// Returns the IDs of the volumes that the schedule covers, and that a service uses.
    fn scheduled_and_in_use(&self) -> BTreeSet<&str> {
        let schedule = self.cluster.backup_schedule.as_ref();
        let Some(wanted) = schedule.and_then(|it| it.volumes.as_ref()) else {
            return BTreeSet::new();
        };
        let node = |id: &str| self.nodes.get(id);
        let covered = select(&wanted.names, &self.volumes, &self.services, node).volumes;
        let services = BTreeSet::from_iter(self.services.iter().map(Service::name));
        let used = covered.into_iter().filter(|(volume, _)| {
            let mut slots = volume.bindings.iter();
            slots.any(|it| services.contains(it.service_name.as_str()))
        });
        used.map(|(volume, _)| volume.id.as_str()).collect()
    }
}

/// Adds the last backups of volumes that the cluster has recorded to the `failure` about a destination
/// that has none of them.
pub async fn with_recorded(
    failure: Failure,
    destination: &Destination,
    daemon: &Daemon,
) -> Failure {
    // A worker has no records.
    let records = Records::of(daemon).await.unwrap_or_default();
    let unseen = records.unseen(destination, &Inventory::default());
    let of_volumes = unseen.iter().filter(|it| it.volume.is_some());
    let mut lines = failure.lines();
    lines.extend(of_volumes.map(|it| it.describe(human::now())));
    Failure::Lines(lines)
}

/// Returns the path that the backup has in any location. There is none if the user has named its file, or
/// may not see that name.
fn path_of(volume: Option<&ClusterVolume>, record: &BackupRecord) -> Option<String> {
    let name = record.location.split('?').next()?.rsplit('/').next()?;
    match volume {
        Some(volume) => Some(format!("{VOLUMES}/{}/{name}", volume.name()))
            .filter(|path| VolumeFile::parse(path).is_some()),
        None => (name == CLUSTER_FILE || StateFile::parse(name).is_some()).then(|| name.to_owned()),
    }
}

/// Whether there is a backup of the volume, or of the state, that is as late as the recorded one.
fn has_as_late(all: &Inventory, volume: Option<&ClusterVolume>, record: &BackupRecord) -> bool {
    let latest = match volume {
        Some(volume) => {
            let own = all.volumes.iter().filter(|it| it.file.id == volume.id);
            own.map(|it| it.file.time).max()
        }
        None => all.states.iter().map(|it| it.file.time).max(),
    };
    let recorded = record.time.map_or(0, |at| at.seconds);
    latest.is_some_and(|at| at.as_second().saturating_add(DATE_TOLERANCE) >= recorded)
}

impl Unseen<'_> {
    /// Says which backup it is, and where.
    pub fn describe(&self, now: Duration) -> String {
        let subject = match self.volume {
            Some(volume) => format!("volume {} on {}", volume.name(), volume.hostname),
            None => "the state".to_owned(),
        };
        let age = human::ago(self.record.time.as_ref(), now);
        let place = match (&self.vanished, self.record.location.as_str()) {
            (Some(path), _) => format!("has vanished: {path}"),
            (None, "") => "is elsewhere; only admins can see where".to_owned(),
            (None, location) => format!("is elsewhere: {location}"),
        };
        format!("the last backup of {subject}, from {age}, {place}")
    }

    pub fn as_json(&self) -> Value {
        json!({
            "Kind": self.volume.map_or("state", |_| "volume"),
            "Name": self.volume.map_or("", ClusterVolume::name),
            "Node": self.volume.map_or("", |it| &it.hostname),
            "CreatedAt": human::rfc3339(self.record.time.as_ref()),
            "Location": self.record.location,
        })
    }
}

#[cfg(test)]
mod tests {
    use jiff::Timestamp;
    use swarm_backup::destination::Entry;
    use swarm_proto::time::timestamp;
    use swarm_proto::v1::{Annotations, BackupSchedule, ServiceSpec};

    use super::*;
    use crate::volume::inventory::tests::volume;

    /// 2027-01-02T00:00:00Z
    const TAKEN: Duration = Duration::from_secs(1_798_848_000);

    fn file(day: u8) -> String {
        format!("volumes/data/2027010{day}T000000Z_x_h3.tar.zst.age")
    }

    /// Builds a schedule into /b, and a volume in use whose last backup is at `location`.
    fn records(location: &str) -> Records {
        let mut records = Records::default();
        records.cluster.backup_schedule = Some(BackupSchedule {
            dir: "/b".to_owned(),
            volumes: Some(Default::default()),
            ..BackupSchedule::default()
        });
        records.volumes.push(ClusterVolume {
            id: "x".to_owned(),
            last_backup: Some(BackupRecord {
                time: Some(timestamp(TAKEN)),
                location: location.to_owned(),
                ..BackupRecord::default()
            }),
            ..volume("data", "h3")
        });
        let annotations = Some(Annotations {
            name: "db".to_owned(),
            ..Annotations::default()
        });
        let spec = ServiceSpec {
            annotations,
            ..ServiceSpec::default()
        };
        records.services.push(Service {
            spec: Some(spec),
            ..Service::default()
        });
        records
    }

    /// Describes what /b lacks if it has the volume's backup of this day.
    fn unseen(records: &Records, day: u8) -> Vec<(bool, String)> {
        let entry = Entry {
            name: file(day),
            size: 1,
            is_archived: false,
        };
        let all = Inventory::of(&[entry], Timestamp::MAX);
        let found = records.unseen(&Destination::Directory("/b".into()), &all);
        let now = TAKEN + Duration::from_secs(22);
        Vec::from_iter(found.iter().map(|it| (it.is_needed, it.describe(now))))
    }

    #[test]
    fn a_last_backup_on_another_host_is_named_unless_the_directory_is_shared() {
        let there = format!("other-host:/b/{}", file(2));
        let mut records = records(&there);
        let text = format!(
            "the last backup of volume data on h3, from 22 seconds ago, is elsewhere: {there}"
        );
        assert_eq!(unseen(&records, 1), [(true, text.clone())]);
        assert_eq!([unseen(&records, 2), unseen(&records, 3)], [[], []]);
        records.services.clear();
        assert_eq!(unseen(&records, 1), [(false, text)]);
    }

    #[test]
    fn a_backup_without_a_known_path_is_found_by_its_time() {
        for location in ["", "laptop:/home/me/file"] {
            let records = records(location);
            assert_eq!(unseen(&records, 1).len(), 1, "{location}");
            assert_eq!(unseen(&records, 2), [], "{location}");
        }
    }

    #[test]
    fn a_backup_that_was_written_here_has_vanished() {
        let here = location(&Destination::Directory("/b".into()), &file(2));
        assert!(unseen(&records(&here), 1)[0].1.contains("has vanished"));
    }
}
