//! Scheduled backups of volumes, fetched from their nodes.
//!
//! One manager keeps the backups of each volume (see [`keeper`]), so a volume is paused once per
//! interval. The time of its last backup is read from the file names.

mod agenda;

use std::collections::BTreeMap;
use std::io::Write as _;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow};
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use jiff::Timestamp;
use swarm_backup::directory::{Series, Stored};
use swarm_backup::encryption::ScheduleKey;
use swarm_backup::selection::select;
use swarm_backup::terms::Terms;
use swarm_backup::turns::{Turn, Turns};
use swarm_manager::Relay;
use swarm_proto::NodeId;
use swarm_proto::time::span;
use swarm_proto::v1::{BackupSchedule, BackupVolumeRequest, ClusterVolume, Node, NodeRole};
use swarm_space::{Room, Shortfalls, is_full};
use swarm_store::{Consensus, State};
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, timeout};
use tonic::Status;

use self::agenda::Agenda;
use crate::remote;
use crate::timing::{BACKUP_RETRY, BACKUP_SILENCE_MAX};

struct Scheduler {
    consensus: Arc<dyn Consensus>,
    relay: Relay,
    own: NodeId,
    errors: watch::Sender<String>,
    turns: Turns,
    /// The backups that did not fit on the disk, by directory and volume ID.
    shortfalls: Shortfalls,
}

fn schedule_of(state: &State) -> Option<&BackupSchedule> {
    let schedule = state.cluster()?.backup_schedule.as_ref();
    schedule.filter(|schedule| schedule.volumes.is_some())
}

/// Backs up the volumes that this manager keeps. Publishes the current failures to `errors`, or an
/// empty string. Runs until the future is dropped.
pub async fn run(
    consensus: Arc<dyn Consensus>,
    relay: Relay,
    own: NodeId,
    errors: watch::Sender<String>,
) {
    let store = consensus.store().clone();
    let scheduler = Scheduler {
        consensus,
        relay,
        own,
        errors,
        turns: Turns::default(),
        shortfalls: Shortfalls::default(),
    };
    loop {
        let mut state = store.state();
        let schedule = schedule_of(&state).cloned();
        let changed = async {
            while schedule_of(&state) == schedule.as_ref() {
                state = store.wait_for(state.index() + 1).await;
            }
        };
        let follow = async {
            let Some(schedule) = &schedule else {
                return std::future::pending().await;
            };
            scheduler.follow(schedule).await;
        };
        tokio::select! {
            biased;
            () = changed => {}
            () = follow => {}
        }
        scheduler.errors.send_replace(String::new());
    }
}

impl Scheduler {
    /// Takes the backups as they become due. Never returns.
    async fn follow(&self, schedule: &BackupSchedule) {
        let mut agenda = Agenda::new(span(schedule.every.as_ref(), BACKUP_RETRY));
        let (mut attempts, mut next_pass) = (FuturesUnordered::new(), Instant::now());
        loop {
            if next_pass <= Instant::now() {
                for volume in self.pass(schedule, &mut agenda).await {
                    attempts.push(self.attempt(schedule, volume));
                }
                next_pass = Instant::now() + agenda.until_due(Instant::now());
            }
            self.errors.send_replace(agenda.problems(Instant::now()));
            tokio::select! {
                biased;
                Some((id, result)) = attempts.next() => {
                    let now = Instant::now();
                    agenda.record(&id, result, now);
                    next_pass = next_pass.min(now + agenda.until_due(now));
                }
                () = tokio::time::sleep_until(next_pass) => {}
                () = tokio::time::sleep(agenda.until_overdue(Instant::now())) => {}
            }
        }
    }

    /// Brings the agenda up to date, and returns the volumes to visit now.
    async fn pass(&self, schedule: &BackupSchedule, agenda: &mut Agenda) -> Vec<ClusterVolume> {
        // Use a linearizable read, or a partitioned manager would act on stale records. The backup
        // of the cluster's state reports that failure.
        let (Ok(state), Some(wanted)) = (self.consensus.read().await, &schedule.volumes) else {
            agenda.update(Vec::new(), Vec::new(), Instant::now());
            return Vec::new();
        };
        let volumes = state.volumes_after("").map(|volume| &**volume);
        let services = state.services().map(|service| &**service);
        let node = |id: &str| state.node(id).map(|node| &**node);
        let selection = select(&wanted.names, volumes, services, node);
        let own = self.own.clone();
        let keeps = |holder: &str| {
            keeper(state.nodes().map(|node| &**node), holder).is_some_and(|one| one.id == *own)
        };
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
        agenda.update(subjects, obstacles, Instant::now());
        let ids = agenda.pass(Instant::now());
        ids.iter()
            .filter_map(|id| kept.get(id).copied().cloned())
            .collect()
    }

    /// Visits a volume. Returns its ID, and the time until its next backup or why this one failed.
    async fn attempt(
        &self,
        schedule: &BackupSchedule,
        volume: ClusterVolume,
    ) -> (String, Result<Duration, String>) {
        let result = self.back_up_if_due(schedule, &volume).await;
        let result = result.map_err(|error| format!("{error:#}"));
        if let Err(error) = &result {
            let (volume, node) = (volume.name(), &volume.hostname);
            tracing::error!(volume, node, error, "scheduled backup failed");
        }
        (volume.id, result)
    }

    /// Backs up the volume if that is due, and returns the time until its next backup.
    async fn back_up_if_due(
        &self,
        schedule: &BackupSchedule,
        volume: &ClusterVolume,
    ) -> Result<Duration> {
        let every = span(schedule.every.as_ref(), BACKUP_RETRY);
        let turn = self.turns.wait(volume).await;
        let (root, record) = (schedule.dir.clone(), volume.clone());
        let listed = spawn_blocking(move || {
            let series = Series::open(Path::new(&root), &record)?;
            series.list().map(|older| (series, older))
        });
        let (series, older) = listed.await?.with_context(|| schedule.dir.clone())?;
        if let Some(wait) = time_until_due(&older, Timestamp::now(), every) {
            return Ok(wait);
        }
        let (dir, key) = (
            series.dir().to_owned(),
            format!("{}/{}", schedule.dir, volume.id),
        );
        let room = || {
            let dir = dir.clone();
            spawn_blocking(move || Room::at(&dir))
        };
        // The compressed size is not known in advance.
        let fits = self.shortfalls.check(&key, room().await?, 1);
        fits.with_context(|| schedule.dir.clone())?;
        let taken = self.back_up(schedule, volume, series, older, turn).await;
        if let Err(error) = &taken
            && error.downcast_ref().is_some_and(is_full)
        {
            self.shortfalls.record(&key, room().await?);
        }
        taken.map(|()| every)
    }

    /// Adds a backup to `series`. Deletes some of the `older` ones once the new one is durable.
    async fn back_up(
        &self,
        schedule: &BackupSchedule,
        volume: &ClusterVolume,
        series: Series,
        older: Vec<Stored>,
        mut turn: Turn<'_>,
    ) -> Result<()> {
        let (now, every) = (
            Timestamp::now(),
            span(schedule.every.as_ref(), BACKUP_RETRY),
        );
        let stored = schedule.volumes.clone().unwrap_or_default();
        let key = ScheduleKey {
            recipient: stored.recipient,
            key_file: stored.key_file.into(),
        };
        let writer = self.own.to_string();
        let created =
            spawn_blocking(move || key.encryption()?.wrap(series.begin(now, &writer, &key)?));
        let mut file = created.await?.with_context(|| schedule.dir.clone())?;
        let request = BackupVolumeRequest {
            name: volume.name().to_owned(),
            services: remote::service_labels(&self.consensus.store().state(), &volume.node_id),
            ..BackupVolumeRequest::default()
        };
        let terms = Terms {
            volume_id: Some(volume.id.clone()),
            interval: Some(every),
        };
        let request = terms.request(request)?;
        let mut holder = responding(remote::connect(&self.relay, &volume.node_id)).await?;
        let mut chunks = responding(holder.backup_volume(request))
            .await?
            .into_inner();
        loop {
            let chunk = responding(chunks.message()).await?;
            let chunk = chunk.context("the node has aborted the backup")?;
            turn.observe(chunk.read_bytes);
            let written = spawn_blocking(move || file.write_all(&chunk.data).map(|()| file));
            file = written.await?.with_context(|| schedule.dir.clone())?;
            if chunk.complete {
                break;
            }
        }
        let keep = schedule.keep.saturating_sub(1) as usize;
        let committed = spawn_blocking(move || {
            file.finish()?.commit()?;
            (older.iter().skip(keep)).try_for_each(|old| std::fs::remove_file(&old.path))
        });
        committed.await?.with_context(|| schedule.dir.clone())
    }
}

/// Returns the manager that keeps the backups of volumes on the node `holder`: the first Ready one
/// by hostname, and the holder itself only if there is no other.
fn keeper<'a>(nodes: impl Iterator<Item = &'a Node>, holder: &str) -> Option<&'a Node> {
    let managers = nodes.filter(|node| node.role() == NodeRole::Manager && node.is_ready());
    managers.min_by_key(|&node| (node.id == holder, node.hostname(), &node.id))
}

/// Returns the time until the next backup, or `None` if one is due. `older` is newest first.
fn time_until_due(older: &[Stored], now: Timestamp, every: Duration) -> Option<Duration> {
    // Skip backups dated in the future: they were written while the clock was wrong.
    let age = |file: &Stored| Duration::try_from(now.duration_since(file.time)).ok();
    let wait = every.checked_sub(older.iter().find_map(age)?);
    wait.filter(|wait| !wait.is_zero())
}

/// Awaits a response from a volume's node, which sends heartbeats while it is at work.
async fn responding<T>(response: impl Future<Output = Result<T, Status>>) -> Result<T> {
    let response = timeout(BACKUP_SILENCE_MAX, response).await;
    let response = response.map_err(|_| anyhow!("the node does not respond"))?;
    response.map_err(|status| anyhow!("{:.500}", remote::explained(status).message()))
}

#[cfg(test)]
mod tests {
    use swarm_proto::v1::{NodeState, NodeStatus};

    use super::*;

    #[test]
    fn the_first_ready_manager_without_the_volume_keeps_its_backups() {
        let node = |id: &str, role: NodeRole, state: NodeState| Node {
            id: id.to_owned(),
            role: role.into(),
            status: Some(NodeStatus {
                state: state.into(),
                ..NodeStatus::default()
            }),
            ..Node::default()
        };
        let nodes = [
            node("a", NodeRole::Manager, NodeState::Down),
            node("b", NodeRole::Worker, NodeState::Ready),
            node("c", NodeRole::Manager, NodeState::Ready),
            node("d", NodeRole::Manager, NodeState::Ready),
        ];
        let kept_by = |count: usize, holder| &keeper(nodes[..count].iter(), holder).unwrap().id;
        assert_eq!(
            [kept_by(4, "b"), kept_by(4, "c"), kept_by(3, "c")],
            ["c", "d", "c"]
        );
    }

    #[test]
    fn a_backup_from_the_future_delays_nothing() {
        let at = |second| Timestamp::from_second(second).unwrap();
        let older = [500, 100].map(|second| Stored {
            name: String::new(),
            id: String::new(),
            hostname: String::new(),
            time: at(second),
            path: "".into(),
        });
        let wait = |now| time_until_due(&older, at(now), Duration::from_secs(60));
        assert_eq!(wait(110), Some(Duration::from_secs(50)));
        assert_eq!((wait(160), wait(50)), (None, None));
    }
}
