//! Requests about backups: their schedule, its credentials, and the records of the last ones.

use std::time::Duration;

use swarm_proto::actions::update;
use swarm_proto::level::BACKUPS;
use swarm_proto::metadata::with_warnings;
use swarm_proto::time::{since_epoch, timestamp};
use swarm_proto::v1::{
    BackupRecord, BackupSchedule, Cluster, PersonRole, RecordBackupRequest, S3Credentials,
    ScheduleBackupsRequest, StoreAction, object,
};
use swarm_s3::{Address, Bucket, SCHEME};
use swarm_seal::backup::BackupKey;
use swarm_store::State;
use tonic::{Response, Status};

use super::{Control, cluster, error, found, validate};

/// The least time between two recorded backups of one object. Each record is a write.
const RECORD_INTERVAL: Duration = Duration::from_secs(10);
/// Maximum number of characters that a record keeps of each text.
const TEXT_MAX: usize = 1024;
/// How long the test of a new schedule's bucket may take.
const PROBE_TIMEOUT: Duration = Duration::from_secs(50);
/// The warning about what may be a typing error, which a user would otherwise find in a disaster.
const PASSPHRASE_CHANGED: &str = "the passphrase differs from that of the former schedule; the existing backups still need the former one";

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
            let former = cluster::of(&state)?.backup_schedule.as_ref();
            let former = former.and_then(|it| BackupKey::from_bytes(&it.key));
            let derived = tokio::task::spawn_blocking(move || {
                let is_changed = former.is_some_and(|it| !it.is_from(&request.passphrase));
                (BackupKey::new(&request.passphrase), is_changed)
            });
            let (key, is_changed) =
                (derived.await).map_err(|error| Status::internal(error.to_string()))?;
            let key = key.map_err(|error| Status::invalid_argument(error.to_string()))?;
            schedule.key = key.to_bytes().into();
            warnings.extend(is_changed.then(|| PASSPHRASE_CHANGED.to_owned()));
            if let Some(address) = complete(schedule, &state)? {
                probe(address, schedule.credentials.clone().unwrap_or_default()).await?;
            }
        }
        let decide = |state: &State| {
            let mut new = Cluster::clone(cluster::of(state)?);
            new.backup_schedule.clone_from(&schedule);
            Ok((vec![vec![update(new)]], ()))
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
    /// Fails if the volume is unknown, if a manager is too old, or if the write does.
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

/// Brings a valid schedule into the form in which it is stored. Returns its address if it has one.
fn complete(schedule: &mut BackupSchedule, state: &State) -> Result<Option<Address>, Status> {
    if !schedule.dir.starts_with(SCHEME) {
        schedule.credentials = None;
        schedule
            .image_key
            .take_if(|_| state.allows(BACKUPS).is_err());
        return Ok(None);
    }
    state.allows(BACKUPS).map_err(Status::failed_precondition)?;
    let mut address: Address = schedule.dir.parse().map_err(Status::invalid_argument)?;
    // A client may send back the schedule that it has read. The credentials go to no other server.
    if schedule.credentials.is_none()
        && let Some(old) = &cluster::of(state)?.backup_schedule
        && (old.dir.parse()).is_ok_and(|known| address.complete_from(&known))
    {
        schedule.credentials.clone_from(&old.credentials);
    }
    swarm_s3::check_credentials(schedule.credentials.get_or_insert_default())
        .map_err(Status::invalid_argument)?;
    schedule.dir = address.to_string();
    Ok(Some(address))
}

async fn probe(address: Address, credentials: S3Credentials) -> Result<(), Status> {
    let check = async {
        Bucket::new(address.clone(), credentials)
            .await?
            .check()
            .await
    };
    let why = match tokio::time::timeout(PROBE_TIMEOUT, check).await {
        Ok(Ok(())) => return Ok(()),
        Ok(Err(error)) => error.to_string(),
        Err(_) => "the S3 server does not respond; check the endpoint and the network".to_owned(),
    };
    Err(Status::failed_precondition(format!(
        "cannot write to {address}: {why}"
    )))
}

/// Returns the action that records a backup, if one is needed.
fn recording(
    state: &State,
    request: &RecordBackupRequest,
    now: Duration,
) -> Result<Option<StoreAction>, Status> {
    state.allows(BACKUPS).map_err(Status::failed_precondition)?;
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
        let old = record
            .as_ref()
            .and_then(|old| old.time.as_ref().map(since_epoch));
        *record = Some(BackupRecord {
            time: Some(timestamp(time)),
            location: line(&given.location),
            warning: line(&given.warning),
        });
        old.is_none_or(|old| old + RECORD_INTERVAL <= time || now + RECORD_INTERVAL < old)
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
                    warning: String::new(),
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
}
