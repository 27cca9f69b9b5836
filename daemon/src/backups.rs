//! Backups on a schedule. Every manager writes its own, so that one is left whichever are lost.
//!
//! The files say when the last one was made: a manager that was off catches up.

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
use swarm_identity::backup::BackupKey;
use swarm_manager::clock::span;
use swarm_proto::NodeId;
use swarm_proto::v1::BackupSchedule;
use swarm_store::{Consensus, State};
use tokio::sync::watch;

use crate::timing::BACKUP_RETRY;

/// The beginning of a file's name; the manager's ID follows, since several may share a directory.
const NAME: &str = "swarm-%Y%m%dT%H%M%SZ";

fn schedule_of(state: &State) -> Option<&BackupSchedule> {
    state.cluster()?.backup_schedule.as_ref()
}

/// Follows the cluster's schedule, and tells `errors` why a backup was not written. Never ends by itself.
pub(crate) async fn keep(
    consensus: Arc<dyn Consensus>,
    node: NodeId,
    errors: watch::Sender<String>,
) {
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
                    tracing::error!(error, "no backup was written");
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
        // Either is a reason to look again.
        let _ = tokio::time::timeout(wait, changed).await;
    }
}

async fn attempt(consensus: &dyn Consensus, node: &NodeId) -> Result<Duration> {
    // A manager that is cut off would give an old state a new date.
    let (state, end) = (consensus.read().await?, format!("-{node}.backup"));
    tokio::task::spawn_blocking(move || write_if_due(&state, &end, Timestamp::now())).await?
}

/// Returns how long it is until the next is due. Old ones go only after a new one is on disk.
fn write_if_due(state: &State, end: &str, now: Timestamp) -> Result<Duration> {
    let Some(schedule) = schedule_of(state) else {
        return Ok(BACKUP_RETRY);
    };
    let (dir, every) = (
        Path::new(&schedule.dir),
        span(schedule.every.as_ref(), BACKUP_RETRY),
    );
    DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
    let older = own_files(dir, end)?;
    // One from the future was written by a clock that was wrong.
    let age = older
        .iter()
        .find_map(|(at, _)| Duration::try_from(now.duration_since(*at)).ok());
    if let Some(age) = age.filter(|age| *age < every) {
        return Ok(every - age);
    }
    let key = BackupKey::from_bytes(&schedule.key).context("the schedule has no key")?;
    let mut file = tempfile::NamedTempFile::new_in(dir)?;
    file.write_all(&key.seal(&state.encode()))?;
    file.as_file().sync_all()?;
    file.persist(dir.join(format!("{}{end}", now.strftime(NAME))))?;
    File::open(dir)?.sync_all()?;
    for (_, path) in older.iter().skip(schedule.keep.saturating_sub(1) as usize) {
        fs::remove_file(path)?;
    }
    Ok(every)
}

/// Newest first.
fn own_files(dir: &Path, end: &str) -> Result<Vec<(Timestamp, PathBuf)>> {
    let dated = fs::read_dir(dir)?.flatten().filter_map(|entry| {
        let at = DateTime::strptime(NAME, entry.file_name().to_str()?.strip_suffix(end)?).ok()?;
        Some((TimeZone::UTC.to_timestamp(at).ok()?, entry.path()))
    });
    let mut files: Vec<_> = dated.collect();
    files.sort_by(|a, b| b.cmp(a));
    Ok(files)
}
