//! Scheduled backups. Every manager writes its own, so any surviving manager has a backup.
//!
//! The time of the last backup is read from the file names, so a manager catches up after downtime.

use std::fs::{self, DirBuilder, File};
use std::io::Write as _;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use jiff::Timestamp;
use jiff::civil::DateTime;
use jiff::tz::TimeZone;
use swarm_backup::directory::newest_first;
use swarm_identity::backup::BackupKey;
use swarm_proto::NodeId;
use swarm_proto::time::span;
use swarm_proto::v1::BackupSchedule;
use swarm_space::Guarded;
use swarm_store::{Consensus, State};
use tokio::sync::watch;

use crate::timing::BACKUP_RETRY;

/// Format of the prefix of a backup's file name. The node ID follows the prefix, because several
/// managers may write to the same directory.
const NAME: &str = "swarm-%Y%m%dT%H%M%SZ";

fn schedule_of(state: &State) -> Option<&BackupSchedule> {
    state.cluster()?.backup_schedule.as_ref()
}

/// Writes backups on the cluster's schedule. Publishes the last attempt's error to `errors`, or an
/// empty string on success. Runs until the future is dropped.
pub async fn run(consensus: Arc<dyn Consensus>, node: NodeId, errors: watch::Sender<String>) {
    let store = consensus.store();
    loop {
        let mut state = store.state();
        let schedule = schedule_of(&state).cloned();
        let mut wait = Duration::MAX;
        let mut error = String::new();
        if let Some(schedule) = &schedule {
            wait = match attempt(&*consensus, &node).await {
                Ok(wait) => wait,
                Err(failure) => {
                    error = format!("{}: {failure:#}", schedule.dir);
                    tracing::error!(error, "scheduled backup failed");
                    span(schedule.every.as_ref(), BACKUP_RETRY)
                }
            }
            .min(BACKUP_RETRY);
        }
        errors.send_replace(error);
        let changed = async {
            while schedule_of(&state) == schedule.as_ref() {
                state = store.wait_for(state.index() + 1).await;
            }
        };
        // Check again after the timeout or a change of the schedule, whichever comes first.
        let _ = tokio::time::timeout(wait, changed).await;
    }
}

async fn attempt(consensus: &dyn Consensus, node: &NodeId) -> Result<Duration> {
    // Use a linearizable read, or a partitioned manager would save stale state as a new backup.
    let (state, end) = (consensus.read().await?, format!("-{node}.backup"));
    tokio::task::spawn_blocking(move || write_if_due(&state, &end, Timestamp::now())).await?
}

/// Writes a backup if one is due, and returns the time until the next one. Deletes old backups
/// only after the new one is durable.
fn write_if_due(state: &State, end: &str, now: Timestamp) -> Result<Duration> {
    let Some(schedule) = schedule_of(state) else {
        return Ok(BACKUP_RETRY);
    };
    let (dir, every) = (
        Path::new(&schedule.dir),
        span(schedule.every.as_ref(), BACKUP_RETRY),
    );
    DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
    let older = own_files(dir, end, now)?;
    // Skip backups dated in the future: they were written while the clock was wrong.
    let age = older
        .iter()
        .find_map(|(at, _)| Duration::try_from(now.duration_since(*at)).ok());
    if let Some(age) = age.filter(|age| *age < every) {
        return Ok(every - age);
    }
    let key = BackupKey::from_bytes(&schedule.key)
        .context("the backup schedule has no encryption key")?;
    let mut file = tempfile::NamedTempFile::new_in(dir)?;
    Guarded::new(&mut file).write_all(&key.seal(&state.encode()))?;
    file.as_file().sync_all()?;
    file.persist(dir.join(format!("{}{end}", now.strftime(NAME))))?;
    File::open(dir)?.sync_all()?;
    for (_, path) in older.iter().skip(schedule.keep.saturating_sub(1) as usize) {
        fs::remove_file(path)?;
    }
    Ok(every)
}

/// Lists the backups in `dir` whose names end with `end`, newest first.
fn own_files(dir: &Path, end: &str, now: Timestamp) -> Result<Vec<(Timestamp, PathBuf)>> {
    let dated = fs::read_dir(dir)?.flatten().filter_map(|entry| {
        let at = DateTime::strptime(NAME, entry.file_name().to_str()?.strip_suffix(end)?).ok()?;
        Some((TimeZone::UTC.to_timestamp(at).ok()?, entry.path()))
    });
    let mut files: Vec<_> = dated.collect();
    files.sort_by_key(|(at, _)| newest_first(*at, now));
    Ok(files)
}
