//! Requests about backups: their schedule, its credentials, and the records of the last ones.

use std::path::PathBuf;
use std::time::Duration;

use swarm_backup::destination::{Destination, check_writable};
use swarm_backup::ownership::Marks;
use swarm_backup::selection::check_default_covers;
use swarm_proto::actions::update;
use swarm_proto::defaults::REHEARSAL;
use swarm_proto::metadata::with_warnings;
use swarm_proto::time::{since_epoch, timestamp};
use swarm_proto::v1::{
    BackupRecord, BackupSchedule, Cluster, ClusterVolume, PersonRole, RecordBackupRequest,
    S3Credentials, ScheduleBackupsRequest, Shrinkage, StoreAction, VolumeBackupSchedule, object,
};
use swarm_s3::{Address, Bucket, SCHEME};
use swarm_seal::backup::{BackupError, BackupKey};
use swarm_store::State;
use tonic::{Response, Status};

use super::{Control, cluster, error, found, validate};

/// The least time between two recorded backups of the state. Each record is a write.
const RECORD_INTERVAL: Duration = Duration::from_secs(10);
/// Maximum number of characters that a record keeps of each text.
const TEXT_MAX: usize = 1024;
/// How long the test of a new schedule's bucket may take.
const PROBE_TIMEOUT: Duration = Duration::from_secs(50);
/// The warning about what may be a typing error, which a user would otherwise find in a disaster.
const PASSPHRASE_CHANGED: &str = "the passphrase differs from that of the former schedule; the existing backups still need the former one";
/// The warning that follows a location with another cluster's marks.
const OF_ANOTHER: &str = "has the backups of another swarm, and this one takes it over; if the other still writes there, give each its own path";
/// For how long a volume that has lost half its data is reported, and its last large backup is kept.
const SHRINKAGE_SECONDS: i64 = 7 * 24 * 3600;
/// The least loss that is reported, in bytes, unless the volume is empty.
const SHRINKAGE_MIN: u64 = 256 << 10;

impl Control {
    /// Whether the caller may see where backups are.
    pub(super) fn is_admin(&self) -> bool {
        let rights = self.rights();
        rights.role() == PersonRole::Admin && !rights.are_limited()
    }

    pub(super) async fn schedule_backups(
        &self,
        request: ScheduleBackupsRequest,
    ) -> Result<Response<Cluster>, Status> {
        let (mut schedule, mut warnings) = (request.schedule, Vec::new());
        if let Some(schedule) = &mut schedule {
            validate::backup_schedule(schedule).map_err(error::invalid)?;
            let state = self.state().await?;
            let cluster = cluster::of(&state)?;
            if cluster.rehearsal {
                return Err(Status::failed_precondition(REHEARSAL));
            }
            let former = cluster.backup_schedule.as_ref();
            match (&schedule.volumes, request.without_volumes) {
                (None, false) => cover_volumes(schedule, former, &state)?,
                (Some(_), true) => {
                    return Err(Status::invalid_argument(
                        "set either `volumes` or `without_volumes`, not both",
                    ));
                }
                (Some(_), false) | (None, true) => {}
            }
            let former_key = former.and_then(|it| BackupKey::from_bytes(&it.key));
            let derived = tokio::task::spawn_blocking(move || {
                let is_same = former_key.map(|it| it.is_from(&request.passphrase));
                Ok((BackupKey::new(&request.passphrase)?, is_same.transpose()?))
            });
            let (key, is_same) = derived
                .await
                .map_err(|error| Status::internal(error.to_string()))?
                .map_err(|error: BackupError| match error {
                    BackupError::Memory => Status::resource_exhausted(error.to_string()),
                    _ => Status::invalid_argument(error.to_string()),
                })?;
            schedule.key = key.to_bytes().into();
            let is_changed = is_same == Some(false);
            warnings.extend(is_changed.then(|| PASSPHRASE_CHANGED.to_owned()));
            (schedule.passphrase_since, schedule.passphrase_changed) = match former {
                Some(former) if !is_changed => (former.passphrase_since, former.passphrase_changed),
                _ => (Some(timestamp((self.clock)())), is_changed),
            };
            let address = complete(schedule, &state)?;
            warnings.extend(probe(schedule, address, cluster).await?);
        }
        let decide = |state: &State| {
            let mut new = Cluster::clone(cluster::of(state)?);
            new.backup_schedule.clone_from(&schedule);
            // Setting the schedule again accepts the sizes of the volumes.
            let volumes = state.volumes_after("").filter(|_| schedule.is_some());
            let accepted = volumes.filter_map(|volume| {
                volume.last_backup.as_ref()?.shrinkage?;
                let mut volume = ClusterVolume::clone(volume);
                volume.last_backup.get_or_insert_default().shrinkage = None;
                Some(vec![update(volume)])
            });
            Ok((accepted.chain([vec![update(new)]]).collect(), ()))
        };
        self.write_decided(|| async {}, decide).await?;
        let state = self.consensus.store().state();
        let cluster = cluster::redacted(cluster::of(&state)?);
        Ok(with_warnings(cluster, &warnings))
    }

    pub(super) async fn backup_credentials(&self) -> Result<S3Credentials, Status> {
        let state = self.state().await?;
        let schedule = cluster::of(&state)?.backup_schedule.clone();
        Ok(schedule.and_then(|it| it.credentials).unwrap_or_default())
    }

    /// Records a backup, unless a later or an almost equally recent one is recorded.
    ///
    /// # Errors
    /// Fails if the volume is unknown, or if the write does.
    pub async fn note_backup(&self, request: &RecordBackupRequest) -> Result<(), Status> {
        // A record is no change by a user, so it has no author.
        let control = Self {
            principal: None,
            ..self.clone()
        };
        let decide = |state: &State| {
            let action = recording(state, request, (self.clock)())?;
            Ok((vec![Vec::from_iter(action)], ()))
        };
        control.write_decided(|| async {}, decide).await
    }
}

/// Extends a schedule that says nothing about volumes to all that are not excluded.
fn cover_volumes(
    schedule: &mut BackupSchedule,
    former: Option<&BackupSchedule>,
    state: &State,
) -> Result<(), Status> {
    // Generating a key takes more memory than swarmd may use.
    let key = schedule.image_key.take().ok_or_else(|| {
        Status::invalid_argument(
            "the schedule has no key for the backups of volumes: set `volumes`, or set `without_volumes` to back up no volume",
        )
    })?;
    if let Some(former) = former.and_then(|it| it.volumes.as_ref()) {
        let volumes = Vec::from_iter(state.volumes_after("").map(|it| &**it));
        let services = Vec::from_iter(state.services().map(|it| &**it));
        let node = |id: &str| state.node(id).map(|it| &**it);
        check_default_covers(&former.names, volumes, services, node)
            .map_err(|dropped| Status::failed_precondition(dropped.to_string()))?;
    }
    schedule.volumes = Some(VolumeBackupSchedule {
        names: Vec::new(),
        recipient: key.recipient,
        key_file: key.key_file,
    });
    Ok(())
}

/// Brings a valid schedule into the form in which it is stored. Returns its address if it has one.
fn complete(schedule: &mut BackupSchedule, state: &State) -> Result<Option<Address>, Status> {
    if !schedule.dir.starts_with(SCHEME) {
        schedule.credentials = None;
        return Ok(None);
    }
    let mut address: Address = schedule.dir.parse().map_err(Status::invalid_argument)?;
    // A client may send back the schedule that it has read. The credentials go to no other server.
    if schedule.credentials.is_none()
        && let Some(old) = &cluster::of(state)?.backup_schedule
        && old
            .dir
            .parse()
            .is_ok_and(|known| address.complete_from(&known))
    {
        schedule.credentials.clone_from(&old.credentials);
    }
    swarm_s3::check_credentials(schedule.credentials.get_or_insert_default())
        .map_err(Status::invalid_argument)?;
    schedule.dir = address.to_string();
    Ok(Some(address))
}

/// Tests the bucket of a schedule, or its directory on this manager. Returns warnings about its location.
async fn probe(
    schedule: &BackupSchedule,
    address: Option<Address>,
    cluster: &Cluster,
) -> Result<Vec<String>, Status> {
    let check = async {
        let (destination, mut warnings) = match address {
            Some(address) => {
                let credentials = schedule.credentials.clone().unwrap_or_default();
                let bucket = Bucket::new(address, credentials).await?;
                let warnings = bucket.check().await?;
                (Destination::S3(bucket), warnings)
            }
            None => {
                let dir = PathBuf::from(&schedule.dir);
                let tested =
                    tokio::task::spawn_blocking(move || check_writable(&dir).map(|()| dir));
                (Destination::Directory(tested.await??), Vec::new())
            }
        };
        let entries = destination.list("", false).await?;
        if Marks::of(&entries).is_foreign(cluster) {
            warnings.push(format!("{} {OF_ANOTHER}", schedule.dir));
        }
        std::io::Result::Ok(warnings)
    };
    let why = match tokio::time::timeout(PROBE_TIMEOUT, check).await {
        Ok(Ok(warnings)) => return Ok(warnings),
        Ok(Err(error)) => error.to_string(),
        Err(_) => "the server does not respond; check the endpoint and the network".to_owned(),
    };
    Err(Status::failed_precondition(format!(
        "cannot write to {}: {why}",
        schedule.dir
    )))
}

/// Returns the loss of data that `new` shows, or that `old` has shown and that still stands.
fn shrinkage(old: &BackupRecord, new: &BackupRecord) -> Option<Shrinkage> {
    let age = |it: &Shrinkage| {
        new.time
            .zip(it.time)
            .map(|(new, it)| new.seconds - it.seconds)
    };
    let recent = old
        .shrinkage
        .filter(|it| age(it).is_some_and(|age| age < SHRINKAGE_SECONDS));
    let sudden = old.size_bytes.map(|former_bytes| Shrinkage {
        time: new.time,
        former_bytes,
    });
    let stands = |it: &Shrinkage| {
        new.size_bytes.is_none_or(|size| {
            size < it.former_bytes.div_ceil(2)
                && (size == 0 || it.former_bytes - size >= SHRINKAGE_MIN)
        })
    };
    recent
        .filter(stands)
        .or(sudden.filter(|it| new.size_bytes.is_some() && stands(it)))
}

/// Returns the action that records a backup, if one is needed.
fn recording(
    state: &State,
    request: &RecordBackupRequest,
    now: Duration,
) -> Result<Option<StoreAction>, Status> {
    let given = request.backup.clone().unwrap_or_default();
    let time = given.time.as_ref().map(since_epoch);
    let time = time.ok_or_else(|| Status::invalid_argument("the backup has no time"))?;
    // The client's clock may be ahead.
    let time = time.min(now);
    let line = |text: &str| {
        text.chars()
            .filter(|c| !c.is_control())
            .take(TEXT_MAX)
            .collect()
    };
    let replace = |record: &mut Option<BackupRecord>| {
        let old = record.take().unwrap_or_default();
        let new = record.insert(BackupRecord {
            time: Some(timestamp(time)),
            location: line(&given.location),
            warning: line(&given.warning),
            size_bytes: given.size_bytes,
            shrinkage: None,
        });
        new.shrinkage = shrinkage(&old, new);
        let schedule = state.cluster().and_then(|it| it.backup_schedule.as_ref());
        let since = schedule.and_then(|it| it.passphrase_since.as_ref().map(since_epoch));
        old.time.as_ref().map(since_epoch).is_none_or(|at| {
            // A restore names a volume's recorded backup as its last one.
            let is_other_file = !request.volume_id.is_empty() && new.location != old.location;
            let is_news = is_other_file
                || new.shrinkage != old.shrinkage
                || since.is_some_and(|since| at < since)
                || new.size_bytes.map(|it| it / 2) > old.size_bytes;
            at + RECORD_INTERVAL <= time || now + RECORD_INTERVAL < at || (is_news && at <= time)
        })
    };
    let id = &request.volume_id;
    if id.is_empty() {
        let mut new = Cluster::clone(cluster::of(state)?);
        return Ok(replace(&mut new.last_backup).then(|| update(new)));
    }
    let mut new = found(state.volume(id), "volume", id)?;
    Ok(replace(&mut new.last_backup).then(|| update(object::Object::ClusterVolume(new))))
}

#[cfg(test)]
mod tests {
    use swarm_proto::v1::ImageBackupKey;
    use swarm_store::Consensus as _;

    use super::super::testing::Fixture;
    use super::*;

    #[tokio::test]
    async fn a_record_moves_only_forward_and_only_admins_see_its_location() {
        let fixture = Fixture::new();
        let now = (fixture.control.clock)();
        for (age, recorded) in [(100, 100), (95, 100), (200, 100), (90, 90)] {
            let before = |seconds| Some(timestamp(now - Duration::from_secs(seconds)));
            let request = RecordBackupRequest {
                volume_id: String::new(),
                backup: Some(BackupRecord {
                    time: before(age),
                    location: "h1:/a\nb".to_owned(),
                    ..BackupRecord::default()
                }),
            };
            fixture.control.note_backup(&request).await.unwrap();
            let last = fixture
                .control
                .get_cluster()
                .await
                .unwrap()
                .last_backup
                .unwrap();
            assert_eq!((last.time, &*last.location), (before(recorded), "h1:/ab"));
        }
        let mut user = swarm_identity::Principal::admin("deployer");
        user.rights.set_role(PersonRole::Deploy);
        let deployer = Control {
            principal: Some(user.into()),
            ..fixture.control.clone()
        };
        let seen = deployer.get_cluster().await.unwrap().last_backup.unwrap();
        assert!(seen.time.is_some() && seen.location.is_empty());
    }

    #[test]
    fn a_shrinkage_stands_until_the_data_returns_or_a_week_has_passed() {
        let shown = |backups: &[(u64, u64)]| {
            let mut last = BackupRecord::default();
            for &(day, kib) in backups {
                let mut new = BackupRecord {
                    time: Some(timestamp(Duration::from_secs(day * 24 * 3600))),
                    size_bytes: Some(kib << 10),
                    ..BackupRecord::default()
                };
                new.shrinkage = shrinkage(&last, &new);
                last = new;
            }
            last.shrinkage.map(|it| it.former_bytes >> 10)
        };
        assert_eq!(shown(&[(0, 3000), (1, 1), (2, 9), (3, 0)]), Some(3000));
        assert_eq!(shown(&[(0, 8), (1, 0)]), Some(8));
        for harmless in [
            &[(0, 3000), (1, 1600), (2, 900)][..],
            &[(0, 3000), (1, 1), (2, 2000)],
            &[(0, 3000), (1, 1), (8, 1)],
            &[(0, 100), (1, 1)],
            &[(0, 0), (1, 0)],
        ] {
            assert_eq!(shown(harmless), None, "{harmless:?}");
        }
    }

    #[tokio::test]
    async fn stored_credentials_are_hidden_and_follow_the_schedule_to_no_other_server() {
        let fixture = Fixture::new();
        let schedule = |dir: &str| BackupSchedule {
            dir: dir.to_owned(),
            ..BackupSchedule::default()
        };
        let credentials = S3Credentials {
            access_key_id: "key".to_owned(),
            secret_access_key: "secret".to_owned(),
            ..S3Credentials::default()
        };
        let mut stored = Cluster::clone(fixture.consensus.store().state().cluster().unwrap());
        let old = stored
            .backup_schedule
            .insert(schedule("s3://b/x?endpoint=https://a.test"));
        old.credentials = Some(credentials.clone());
        fixture.write([update(stored)]);
        let shown = fixture.control.get_cluster().await.unwrap().backup_schedule;
        assert_eq!(shown.unwrap().credentials, None);
        assert_eq!(
            fixture.control.backup_credentials().await.unwrap(),
            credentials
        );

        let (state, mut same) = (fixture.consensus.store().state(), schedule("s3://b/y"));
        complete(&mut same, &state).unwrap();
        assert_eq!(same.dir, "s3://b/y?endpoint=https://a.test");
        assert_eq!(same.credentials, Some(credentials));
        for other in ["s3://b/x?endpoint=https://b.test", "s3://c/x", "s3://"] {
            assert!(complete(&mut schedule(other), &state).is_err(), "{other}");
        }
    }

    #[tokio::test]
    async fn a_schedule_covers_the_volumes_unless_the_request_excludes_them() {
        let fixture = Fixture::new();
        let set = async |image_key, without_volumes| {
            let request = ScheduleBackupsRequest {
                schedule: Some(BackupSchedule {
                    dir: std::env::temp_dir()
                        .join("nonexistent/backups")
                        .display()
                        .to_string(),
                    every: Duration::from_secs(60).try_into().ok(),
                    keep: 1,
                    image_key,
                    ..BackupSchedule::default()
                }),
                passphrase: "sesame".to_owned(),
                without_volumes,
            };
            let response = fixture.control.schedule_backups(request).await;
            response.map(|it| it.into_inner().backup_schedule.unwrap().volumes)
        };
        let key = ImageBackupKey {
            recipient: "age1".to_owned(),
            key_file: b"key".to_vec().into(),
        };
        let covered = set(Some(key), false).await.unwrap().unwrap();
        assert_eq!((covered.names.len(), &*covered.recipient), (0, "age1"));
        let refusal = set(None, false).await.unwrap_err();
        assert!(refusal.message().contains("`without_volumes`"), "{refusal}");
        assert_eq!(set(None, true).await.unwrap(), None);
    }
}
