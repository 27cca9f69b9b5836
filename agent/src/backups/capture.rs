//! Copies several volumes at one instant, for a round of their standby.
//!
//! Unlike a backup, a capture does not acquire the volumes, so that it keeps nobody from moving or
//! removing them. It checks afterwards that they are still the same.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use futures::future::try_join_all;
use swarm_engine::copies::VolumeCopies as _;
use swarm_proto::standby::PAUSE_MAX;
use swarm_proto::v1::{
    BackupConsistency, BackupVolumeRequest, MovedVolume, StandbyRound, Volume, VolumeRole,
};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tonic::{Code, Status};

use super::local::{LocalVolumes, internal, status};
use super::quiesce::while_quiet;
use super::snapshot::{NoSnapshot, Snapshot};

/// The copies of a round, in the order of its volumes.
pub(crate) struct Capture {
    pub round: StandbyRound,
    pub snapshots: Vec<Snapshot>,
    /// How long the containers were paused.
    pub pause: Duration,
}

/// Why there is no capture. The messages are for users.
#[derive(Debug, thiserror::Error)]
pub(crate) enum NoCapture {
    /// Another try soon would pause the containers in vain.
    #[error("{0}")]
    TooSlow(String),
    #[error("{0}")]
    Failed(String),
}

/// Captures the volumes. `earlier` is empty, or has the reusable copies of the last capture.
pub(crate) async fn capture(
    local: &LocalVolumes,
    volumes: &[MovedVolume],
    earlier: Vec<Snapshot>,
) -> Result<Capture, NoCapture> {
    let captured = async {
        let (mut earlier, mut snapshots) = (earlier.into_iter(), Vec::new());
        for volume in volumes {
            current(local, volume)?;
            let (dir, path) = (
                directory(local, volume),
                local.containers.temporary_volume_path(),
            );
            let begun = match earlier.next() {
                Some(snapshot) => snapshot.catch_up().await,
                None => Snapshot::begin(&dir, path, 0, Arc::default()).await,
            };
            snapshots.push(begun.map_err(failed)?);
        }
        let abandoned = local.backups.stopping.child_token();
        let _abandon = abandoned.clone().drop_guard();
        // Its own task resumes the containers even if this future is dropped.
        let paused = pause(local.clone(), volumes.to_vec(), snapshots, abandoned);
        let capture = local
            .backups
            .tasks
            .spawn(paused)
            .await
            .map_err(internal)??;
        for (volume, then) in volumes.iter().zip(&capture.round.volumes) {
            if current(local, volume)?.ancestry != then.ancestry {
                return Err(Status::aborted("the volume was restored during the round"));
            }
        }
        for sent in capture.round.volumes.clone() {
            local.containers.note_round(sent).await.map_err(status)?;
        }
        Ok(capture)
    };
    captured.await.map_err(|status| match status.code() {
        Code::DeadlineExceeded => NoCapture::TooSlow(status.message().to_owned()),
        _ => NoCapture::Failed(status.message().to_owned()),
    })
}

/// Completes the copies while all containers that mount one of the volumes are paused.
async fn pause(
    local: LocalVolumes,
    volumes: Vec<MovedVolume>,
    snapshots: Vec<Snapshot>,
    abandoned: CancellationToken,
) -> Result<Capture, Status> {
    // The labels for backups do not apply: their commands are not meant to run every minute.
    let request = BackupVolumeRequest {
        consistency: Some(BackupConsistency::default()),
        ..BackupVolumeRequest::default()
    };
    let prepare = async {
        let mut records = Vec::new();
        for volume in &volumes {
            current(&local, volume)?;
            let numbered = local.containers.number_backup(&volume.name, None).await;
            records.push(numbered.map_err(status)?);
        }
        let settled = try_join_all(snapshots.into_iter().map(Snapshot::settle)).await;
        Ok((records, settled.map_err(failed)?))
    };
    let complete = |(volumes, snapshots): (Vec<Volume>, Vec<Snapshot>)| async move {
        let (time, began) = (SystemTime::now(), tokio::time::Instant::now());
        let has_reflinks = !snapshots.iter().any(Snapshot::is_reusable);
        let completing = try_join_all(snapshots.into_iter().map(Snapshot::complete));
        let completed = timeout(PAUSE_MAX, completing).await;
        let completed = completed.map_err(|_| too_slow(has_reflinks))?;
        let completed = completed.map_err(failed)?.into_iter();
        Ok(Capture {
            round: StandbyRound {
                volumes,
                time: Some(time.into()),
            },
            snapshots: completed.map(|(snapshot, _)| snapshot).collect(),
            pause: began.elapsed(),
        })
    };
    let aborted = async {
        abandoned.cancelled().await;
        Status::cancelled("the round was interrupted")
    };
    let dirs = volumes.iter().map(|it| directory(&local, it)).collect();
    while_quiet(
        &local,
        &request,
        &dirs,
        Duration::ZERO,
        aborted,
        prepare,
        complete,
    )
    .await
}

fn directory(local: &LocalVolumes, volume: &MovedVolume) -> PathBuf {
    local.containers.data_dir(&volume.name)
}

/// Returns the volume's record, if this node still has its newest data.
fn current(local: &LocalVolumes, volume: &MovedVolume) -> Result<Volume, Status> {
    let record = local.containers.volume_record(&volume.name);
    let is_current = |it: &Volume| {
        it.id() == volume.id && matches!(it.role(), VolumeRole::Active | VolumeRole::Moving)
    };
    record.ok().filter(is_current).ok_or_else(|| {
        let name = &volume.name;
        Status::aborted(format!("volume {name} is leaving its node, or is missing"))
    })
}

fn failed(why: NoSnapshot) -> Status {
    Status::internal(why.to_string())
}

fn too_slow(has_reflinks: bool) -> Status {
    let remedy = match has_reflinks {
        true => {
            "the pause grows with the number of files and their fragments: keep rarely changed files in a volume with the label swarm.standby=off, or use backups"
        }
        false => {
            "without reflinks, the pause grows with the size of the changed files: put the node's data directory on XFS or Btrfs, or use backups"
        }
    };
    Status::deadline_exceeded(format!(
        "the round was abandoned after pausing the containers for {PAUSE_MAX:?}; {remedy}"
    ))
}
