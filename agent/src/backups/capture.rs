//! Copies several volumes at one instant, for a round of their standby.
//!
//! Unlike a backup, a capture does not acquire the volumes, so that it keeps nobody from moving or
//! removing them. It checks afterwards that they are still the same.

use std::collections::BTreeMap;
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
use super::snapshot::{NoSnapshot, Purpose, Snapshot};
use crate::volumes::NoCapture;

/// The copies of a round.
pub(crate) struct Capture {
    /// In the order in which they are sent.
    copies: Vec<CapturedVolume>,
    /// The instant that the copies show.
    time: SystemTime,
    /// How long the containers were paused.
    pub pause: Duration,
}

/// The copy of one volume.
struct CapturedVolume {
    /// The volume's record, with the serial number of this copy.
    record: Volume,
    snapshot: Snapshot,
}

impl CapturedVolume {
    async fn settle(mut self) -> Result<Self, NoSnapshot> {
        self.snapshot = self.snapshot.settle().await?;
        Ok(self)
    }

    async fn complete(mut self) -> Result<Self, NoSnapshot> {
        (self.snapshot, _) = self.snapshot.complete().await?;
        Ok(self)
    }
}

impl Capture {
    /// Returns the message that announces the copies to the standby's node.
    pub fn round(&self) -> StandbyRound {
        StandbyRound {
            volumes: self.copies.iter().map(|it| it.record.clone()).collect(),
            time: Some(self.time.into()),
        }
    }

    /// Returns the snapshots, by volume ID.
    pub fn into_snapshots(self) -> BTreeMap<String, Snapshot> {
        let copies = self.copies.into_iter();
        copies.map(|it| (it.record.id(), it.snapshot)).collect()
    }
}

/// Captures the volumes. `earlier` has the reusable snapshots of the last capture, by volume ID.
pub(crate) async fn capture(
    local: &LocalVolumes,
    volumes: &[MovedVolume],
    mut earlier: BTreeMap<String, Snapshot>,
) -> Result<Capture, NoCapture> {
    let captured = async {
        let mut snapshots = Vec::new();
        for volume in volumes {
            current(local, &volume.name, &volume.id)?;
            let begun = match earlier.remove(&volume.id) {
                Some(snapshot) => snapshot.catch_up().await,
                None => {
                    let path = local.containers.temporary_volume_path();
                    Snapshot::begin(
                        Purpose::Standby,
                        &directory(local, volume),
                        path,
                        0,
                        Arc::default(),
                    )
                    .await
                }
            };
            snapshots.push((volume.clone(), begun.map_err(failed)?));
        }
        let abandoned = local.backups.stopping.child_token();
        let _abandon = abandoned.clone().drop_guard();
        // Its own task resumes the containers even if this future is dropped.
        let paused = pause(local.clone(), snapshots, abandoned);
        let capture = local
            .backups
            .tasks
            .spawn(paused)
            .await
            .map_err(internal)??;
        for CapturedVolume { record, .. } in &capture.copies {
            if current(local, &record.name, &record.id())?.ancestry != record.ancestry {
                return Err(Status::aborted("the volume was restored during the round"));
            }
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
    snapshots: Vec<(MovedVolume, Snapshot)>,
    abandoned: CancellationToken,
) -> Result<Capture, Status> {
    // The labels for backups do not apply: their commands are not meant to run every minute.
    let request = BackupVolumeRequest {
        consistency: Some(BackupConsistency::default()),
        ..BackupVolumeRequest::default()
    };
    let dirs = snapshots
        .iter()
        .map(|(volume, _)| directory(&local, volume))
        .collect();
    let prepare = async {
        let mut copies = Vec::new();
        for (volume, snapshot) in snapshots {
            current(&local, &volume.name, &volume.id)?;
            let numbered = local.containers.number_backup(&volume.name, None).await;
            let record = numbered.map_err(status)?;
            copies.push(CapturedVolume { record, snapshot });
        }
        let settled = try_join_all(copies.into_iter().map(CapturedVolume::settle)).await;
        settled.map_err(failed)
    };
    let complete = |copies: Vec<CapturedVolume>| async move {
        let (time, began) = (SystemTime::now(), tokio::time::Instant::now());
        let has_reflinks = !copies.iter().any(|copy| copy.snapshot.is_reusable());
        let completing = try_join_all(copies.into_iter().map(CapturedVolume::complete));
        let completed = timeout(PAUSE_MAX, completing).await;
        let completed = completed.map_err(|_| too_slow(has_reflinks))?;
        Ok(Capture {
            copies: completed.map_err(failed)?,
            time,
            pause: began.elapsed(),
        })
    };
    let aborted = async {
        abandoned.cancelled().await;
        Status::cancelled("the round was interrupted")
    };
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
fn current(local: &LocalVolumes, name: &str, id: &str) -> Result<Volume, Status> {
    let record = local.containers.volume_record(name);
    let is_current =
        |it: &Volume| it.id() == id && matches!(it.role(), VolumeRole::Active | VolumeRole::Moving);
    record
        .ok()
        .filter(is_current)
        .ok_or_else(|| Status::aborted(format!("volume {name} is leaving its node, or is missing")))
}

fn failed(why: NoSnapshot) -> Status {
    Status::internal(why.to_string())
}

fn too_slow(has_reflinks: bool) -> Status {
    let remedy = if has_reflinks {
        "the pause grows with the number of files and their fragments: keep rarely changed files in a volume with the label swarm.standby=off, or use backups"
    } else {
        "without reflinks, the pause grows with the size of the changed files: put the node's data directory on XFS or Btrfs, or use backups"
    };
    Status::deadline_exceeded(format!(
        "the round was abandoned after pausing the containers for {PAUSE_MAX:?}; {remedy}"
    ))
}
