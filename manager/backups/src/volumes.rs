//! Scheduled backups of volumes, fetched from their nodes.
//!
//! One manager keeps the backups of each volume (see [`Schedule::keeps`]), so a volume is paused once per
//! interval. The time of its last backup is read from the file names.

mod agenda;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use jiff::Timestamp;
use parking_lot::Mutex;
use swarm_backup::destination::{Destination, Sink};
use swarm_backup::encryption::{MAGIC, ScheduleKey};
use swarm_backup::layout::{VolumeFile, until_due};
use swarm_backup::receive;
use swarm_backup::selection::select;
use swarm_backup::terms::Terms;
use swarm_backup::turns::{Turn, Turns};
use swarm_proto::v1::{BackupRecord, BackupVolumeRequest, ClusterVolume};
use swarm_space::{Room, Shortage, Shortfalls};
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::Instant;

use self::agenda::Agenda;
use crate::remote;
use crate::retention::Series;
use crate::schedule::Schedule;
use crate::timing::SETTLE;

struct Scheduler<'a> {
    schedule: &'a Schedule<'a>,
    /// The names of the volumes; empty for all.
    names: &'a [String],
    key: ScheduleKey,
    turns: Turns,
    /// The backups that did not fit on the disk, by volume ID.
    shortfalls: Shortfalls,
    /// The time of each volume's newest backup, by its ID. It saves listing a bucket on each visit.
    newest: Mutex<BTreeMap<String, Timestamp>>,
}

/// Backs up the volumes that this manager keeps, and publishes the current failures. Returns only if
/// the schedule has no volumes.
pub(crate) async fn follow(schedule: &Schedule<'_>, errors: &watch::Sender<String>) {
    let (Some(wanted), Some(key)) = (&schedule.settings.volumes, schedule.key()) else {
        return;
    };
    let scheduler = Scheduler {
        schedule,
        names: &wanted.names,
        key,
        turns: Turns::default(),
        shortfalls: Shortfalls::default(),
        newest: Mutex::default(),
    };
    scheduler.follow(errors).await;
}

impl Scheduler<'_> {
    /// Takes the backups as they become due. Never returns.
    async fn follow(&self, errors: &watch::Sender<String>) {
        let mut agenda = Agenda::new(self.schedule.every);
        let store = self.schedule.context.consensus.store();
        // The index of the state in which a volume could not be attempted.
        let mut seen = None;
        let (mut attempts, mut next_pass) = (FuturesUnordered::new(), Instant::now());
        loop {
            if next_pass <= Instant::now() {
                let index = store.state().index();
                for volume in self.pass(&mut agenda).await {
                    attempts.push(self.attempt(volume));
                }
                next_pass = Instant::now() + agenda.until_due(Instant::now());
                seen = agenda.has_obstacles().then_some(index);
            }
            errors.send_replace(agenda.problems(Instant::now()));
            tokio::select! {
                biased;
                Some((id, result)) = attempts.next() => {
                    let now = Instant::now();
                    agenda.record(&id, result, now);
                    next_pass = next_pass.min(now + agenda.until_due(now));
                }
                () = tokio::time::sleep_until(next_pass) => {}
                // A restore, or the return of a node, may have removed the obstacle.
                _ = store.wait_for(seen.unwrap_or(0) + 1), if seen.is_some() => {
                    (next_pass, seen) = (next_pass.min(Instant::now() + SETTLE), None);
                }
                () = tokio::time::sleep(agenda.until_overdue(Instant::now())) => {}
            }
        }
    }

    /// Brings the agenda up to date, and returns the volumes to visit now.
    async fn pass(&self, agenda: &mut Agenda) -> Vec<ClusterVolume> {
        // Use a linearizable read, or a partitioned manager would act on stale records. The backup
        // of the cluster's state reports that failure.
        let Ok(state) = self.schedule.context.consensus.read().await else {
            agenda.update(Vec::new(), Vec::new(), Instant::now());
            return Vec::new();
        };
        let volumes = state.volumes_after("").map(|volume| &**volume);
        let services = state.services().map(|service| &**service);
        let node = |id: &str| state.node(id).map(|node| &**node);
        let selection = select(self.names, volumes, services, node);
        let keeps = |holder: &str| self.schedule.keeps(&state, holder);
        let unknown = selection.unknown.iter().filter(|_| keeps(""));
        let mut obstacles: Vec<_> = unknown
            .map(|name| format!("no node has a volume {name}"))
            .collect();
        let (mut kept, mut subjects) = (BTreeMap::new(), Vec::new());
        for (volume, unavailable) in selection.volumes {
            if !keeps(&volume.node_id) {
                continue;
            }
            let subject = format!("volume {} on {}", volume.name(), volume.hostname);
            if let Some(why) = unavailable {
                obstacles.push(format!("{subject}: {why}"));
                continue;
            }
            kept.insert(&volume.id, volume);
            subjects.push((volume.id.clone(), subject));
        }
        self.newest.lock().retain(|id, _| kept.contains_key(id));
        agenda.update(subjects, obstacles, Instant::now());
        let ids = agenda.pass(Instant::now());
        ids.iter()
            .filter_map(|id| kept.get(id).copied().cloned())
            .collect()
    }

    /// Visits a volume. Returns its ID, and the time until its next backup or why this one failed.
    async fn attempt(&self, volume: ClusterVolume) -> (String, Result<Duration, String>) {
        let result = self.back_up_if_due(&volume).await;
        let result = result.map_err(|error| format!("{error:#}"));
        if let Err(error) = &result {
            let (volume, node) = (volume.name(), &volume.hostname);
            tracing::error!(volume, node, error, "scheduled backup failed");
        }
        (volume.id, result)
    }

    /// Backs up the volume if that is due, and returns the time until its next backup. Deletes old
    /// backups only after the new one is durable.
    async fn back_up_if_due(&self, volume: &ClusterVolume) -> Result<Duration> {
        let (schedule, id) = (self.schedule, &volume.id);
        let known = self.newest.lock().get(id).copied();
        let wait = until_due(known, Timestamp::now(), schedule.every);
        if let Some(wait) = wait.filter(|_| schedule.is_bucket()) {
            return Ok(wait);
        }
        let turn = self.turns.wait(volume).await;
        let now = Timestamp::now();
        let file = VolumeFile::of(volume, now)?;
        schedule.check_directory().with_context(|| self.place())?;
        let entries = schedule.destination.list(&file.dir(), false).await;
        let entries = entries.with_context(|| self.place())?;
        let older = entries.iter().filter_map(|it| VolumeFile::parse(&it.name));
        let names = BTreeSet::from_iter(entries.iter().map(|it| &it.name));
        let older = older
            .filter(|it| it.id == *id && !names.contains(&it.keep_path()))
            .map(|it| (it.time, it.path()));
        let mut older = Series::new(older, now);
        if let Some((time, path)) = older.newest(now)
            && schedule.has_passphrase(*time)
            && let Some(wait) = until_due([*time], now, schedule.every)
        {
            self.newest.lock().insert(id.clone(), *time);
            // An earlier release has not recorded its backups.
            if volume.last_backup.is_none() {
                schedule
                    .record(id, path, *time, BackupRecord::default())
                    .await;
            }
            return Ok(wait);
        }
        let key_path = file.key_path(&self.key.id());
        let lacks_key = entries.iter().all(|entry| entry.name != key_path);
        let details = self.store(volume, &file, lacks_key, turn).await?;
        self.newest.lock().insert(id.clone(), now);
        schedule.record(id, &file.path(), now, details).await;
        let state = schedule.context.consensus.store().state();
        let last = state.volume(id).and_then(|it| it.last_backup.as_ref());
        if let Some(time) =
            last.and_then(|it| Timestamp::from_second(it.shrinkage?.time?.seconds).ok())
        {
            older.spare_before(time);
        }
        let expired = older.expired(&file.path(), schedule.policy(), state.epoch_began(), now);
        let removed = schedule.destination.remove(expired).await;
        removed.with_context(|| format!("cannot delete an old backup in {}", self.place()))?;
        Ok(schedule.every)
    }

    fn place(&self) -> String {
        self.schedule.settings.dir.clone()
    }

    /// Stores a backup, unless the disk is known to be too full. Returns the details for its record.
    async fn store(
        &self,
        volume: &ClusterVolume,
        file: &VolumeFile,
        lacks_key: bool,
        turn: Turn<'_>,
    ) -> Result<BackupRecord> {
        let (destination, place) = (&self.schedule.destination, || self.place());
        let owner = format!("{}-{}", volume.id, self.schedule.context.own);
        if lacks_key {
            // It opens the backups beside it with `age --identity`.
            let (path, key) = (file.key_path(&self.key.id()), self.key.key_file.clone());
            destination
                .put(&path, MAGIC, &owner, key)
                .await
                .with_context(place)?;
        }
        let sink = destination.create(&file.path(), MAGIC, &owner).await;
        let sink = sink.with_context(place)?;
        let Destination::Directory(root) = destination else {
            return self.fetch(volume, sink, turn).await;
        };
        let room = || {
            let dir = root.join(file.dir());
            spawn_blocking(move || Room::at(&dir))
        };
        // The compressed size is not known in advance.
        let fits = self.shortfalls.check(&volume.id, room().await?, 1);
        fits.map_err(std::io::Error::from).with_context(place)?;
        let taken = self.fetch(volume, sink, turn).await;
        if let Err(error) = &taken
            && let Some(cause) = error.downcast_ref().and_then(Shortage::of)
        {
            self.shortfalls.record(&volume.id, room().await?, &cause);
        }
        taken
    }

    /// Encrypts the archive from the volume's node to `sink`.
    async fn fetch(
        &self,
        volume: &ClusterVolume,
        sink: Box<dyn Sink>,
        turn: Turn<'_>,
    ) -> Result<BackupRecord> {
        let context = self.schedule.context;
        let terms = Terms {
            volume_id: Some(volume.id.clone()),
            interval: Some(self.schedule.every),
        };
        let request = async {
            let mut request = BackupVolumeRequest {
                name: volume.name().to_owned(),
                ..BackupVolumeRequest::default()
            };
            let state = context.consensus.store().state();
            remote::complete(&mut request, &terms, &state, &volume.node_id);
            let mut holder = remote::connect(&context.relay, &volume.node_id).await?;
            let response = holder.backup_volume(terms.request(request)?).await;
            Ok(response?.into_inner())
        };
        let to = (sink, Arc::new(self.key.encryption()?));
        let received = receive::volume(request, to, turn, |_, _| {}).await;
        received.map_err(|error| self.schedule.explain(error))
    }
}
