//! Scheduled backups of the state. Every manager writes its own, so any surviving manager has one.
//!
//! The time of the last backup is read from the file names, so a manager catches up after downtime.
//! A restore finds a volume or an image only through a state that names it, so a change to those
//! prompts an early backup. So does the end of a deployment or an update, and a changed schedule, or a
//! restore would bring back its former credentials and passphrase.
//! An early backup lasts until the next one, and displaces no regular one.

use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use jiff::Timestamp;
use swarm_backup::layout::{StateFile, until_due};
use swarm_backup::ownership::Marks;
use swarm_proto::defaults::BACKUP_MAGIC;
use swarm_proto::v1::{BackupRecord, ClusterVolume};
use swarm_seal::backup::BackupKey;
use swarm_store::State;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use crate::retention::{Policy, Series};
use crate::schedule::Schedule;
use crate::timing::{BACKUP_RETRY, SETTLE};

/// The warning in the record of a backup after which older ones could not be deleted.
const UNDELETABLE: &str = "the credentials or the bucket's locks do not allow it";

/// What a manager knows about its backups.
#[derive(Default)]
struct Progress {
    /// The time of the newest regular one.
    newest: Option<Timestamp>,
    /// The [`fingerprint`] of the state that was saved last, or else of the first that was seen.
    saved: Option<u64>,
    /// The index of the state that was examined last.
    index: u64,
    /// Whether the newest one holds a former schedule.
    has_former_schedule: bool,
    is_undeletable: bool,
}

/// Writes the backups, and publishes the last attempt's error. Never returns.
pub(crate) async fn follow(
    schedule: &Schedule<'_>,
    replaces_another: bool,
    errors: &watch::Sender<String>,
) {
    let store = schedule.context.consensus.store();
    let mut progress = Progress {
        has_former_schedule: replaces_another,
        ..Progress::default()
    };
    loop {
        let began = Instant::now();
        let wait = match attempt(schedule, &mut progress).await {
            Ok(wait) => wait,
            Err(failure) => {
                let error = format!("{}: {failure:#}", schedule.settings.dir);
                tracing::error!(error, "scheduled backup failed");
                errors.send_replace(error);
                sleep(schedule.every.min(BACKUP_RETRY)).await;
                continue;
            }
        };
        errors.send_replace(String::new());
        // Early backups take at most a tenth of the time.
        let settle = SETTLE.max(began.elapsed() * 10);
        let changed = async {
            let mut index = progress.index;
            loop {
                store.wait_for(index + 1).await;
                sleep(settle).await;
                let state = store.state();
                if Some(fingerprint(&state)) != progress.saved {
                    return;
                }
                index = state.index();
            }
        };
        let _ = timeout(wait.min(BACKUP_RETRY), changed).await;
    }
}

/// Digests which data the slots use, which pushed images are in use, and what has been deployed.
fn fingerprint(state: &State) -> u64 {
    let mut hasher = DefaultHasher::new();
    for volume in state.volumes_after("") {
        uses(volume).iter().for_each(|it| it.hash(&mut hasher));
    }
    for image in state.images().filter(|it| it.unused_since.is_none()) {
        image.digest.hash(&mut hasher);
    }
    for service in state.services() {
        let update = service.update_status.as_ref().map(|it| it.state);
        (&service.id, service.revision, update).hash(&mut hasher);
    }
    for part in state.stack_revisions() {
        (&part.id, part.rollout.as_ref().map(|it| it.outcome)).hash(&mut hasher);
    }
    hasher.finish()
}

/// Describes each slot's use of the volume. `volume restore --replace` changes only the serial number.
fn uses(volume: &ClusterVolume) -> Vec<(&str, u64, &str, u64, Option<u64>)> {
    let (id, serial) = (&*volume.id, volume.ancestry().first_serial);
    let slots = volume.bindings.iter();
    Vec::from_iter(slots.map(|it| (id, serial, &*it.service_name, it.slot, it.chosen_in)))
}

/// Writes a backup if one is due, and returns the time until the next regular one. Deletes old
/// backups only after the new one is durable.
async fn attempt(schedule: &Schedule<'_>, progress: &mut Progress) -> Result<Duration> {
    // Use a linearizable read, or a partitioned manager would save stale state as a new backup.
    let state = schedule.context.consensus.read().await?;
    let (now, current) = (Timestamp::now(), fingerprint(&state));
    let is_saved =
        *progress.saved.get_or_insert(current) == current && !progress.has_former_schedule;
    progress.index = state.index();
    let known = until_due(progress.newest, now, schedule.every);
    if let Some(wait) = known.filter(|_| is_saved && schedule.is_bucket()) {
        return Ok(wait);
    }
    let own = schedule.context.own.to_string();
    let writers = [format!("{own}-early"), own.clone()];
    schedule.check_directory()?;
    let entries = schedule.destination.list("", false).await?;
    let [early, regular] = writers.each_ref().map(|writer| {
        let files = entries.iter().filter_map(|it| StateFile::parse(&it.name));
        let files = files.filter(|file| file.writer == *writer);
        Series::new(files.map(|file| (file.time, file.path())), now)
    });
    progress.newest = regular.newest(now).map(|(time, _)| *time);
    let wait = until_due(progress.newest, now, schedule.every);
    if let Some(wait) = wait.filter(|_| is_saved) {
        // An earlier release has not recorded its backups.
        let is_recorded = state.cluster().is_some_and(|it| it.last_backup.is_some());
        if let Some((time, path)) = regular.newest(now).filter(|_| !is_recorded) {
            schedule
                .record("", path, *time, BackupRecord::default())
                .await;
        }
        return Ok(wait);
    }
    let writer = writers[usize::from(wait.is_none())].clone();
    let (path, epoch_began) = (StateFile { time: now, writer }.path(), state.epoch_began());
    if let Some(cluster) = state.cluster() {
        let (marks, writer) = (Marks::of(&entries), schedule.writer());
        marks
            .announce(&schedule.destination, cluster, Some(&writer))
            .await;
    }
    let sealed = seal(state, &schedule.settings.key).await?;
    schedule
        .destination
        .put(&path, BACKUP_MAGIC, &own, sealed)
        .await?;
    (progress.saved, progress.has_former_schedule) = (Some(current), false);
    let mut expired = Vec::new();
    if wait.is_none() {
        progress.newest = Some(now);
        expired.extend(regular.expired(&path, schedule.policy(), epoch_began, now));
    }
    expired.extend(early.expired(&path, Policy::default(), epoch_began, now));
    let is_tried = !expired.is_empty();
    let removed = schedule.destination.remove(expired).await;
    if is_tried {
        progress.is_undeletable = matches!(removed, Ok(false));
    }
    let details = BackupRecord {
        warning: String::from_iter(progress.is_undeletable.then_some(UNDELETABLE)),
        ..BackupRecord::default()
    };
    schedule.record("", &path, now, details).await;
    removed.context("cannot delete an old backup")?;
    Ok(wait.unwrap_or(schedule.every))
}

async fn seal(state: Arc<State>, key: &[u8]) -> Result<Vec<u8>> {
    let key = BackupKey::from_bytes(key).context("the backup schedule has no encryption key")?;
    Ok(tokio::task::spawn_blocking(move || key.seal(&state.encode())).await?)
}

#[cfg(test)]
mod tests {
    use swarm_proto::v1::VolumeBinding;

    use super::*;

    #[test]
    fn a_replacement_or_a_choice_prompts_a_backup_but_the_record_of_one_does_not() {
        let before = ClusterVolume {
            bindings: vec![VolumeBinding::default()],
            ..ClusterVolume::default()
        };
        let [mut replaced, mut chosen, mut recorded] = [(); 3].map(|()| before.clone());
        let details = replaced.details.get_or_insert_default();
        details.ancestry.get_or_insert_default().first_serial = 2;
        chosen.bindings[0].chosen_in = Some(0);
        recorded.last_backup.get_or_insert_default();
        let differs = [replaced, chosen, recorded].map(|after| uses(&after) != uses(&before));
        assert_eq!(differs, [true, true, false]);
    }
}
