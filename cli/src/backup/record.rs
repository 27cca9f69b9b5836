//! The managers' records of the last backups, which `swarm status` shows.

pub mod unseen;

use std::time::{Duration, SystemTime};

use swarm_backup::destination::Destination;
use swarm_proto::v1::{BackupRecord, RecordBackupRequest};

use crate::daemon::Daemon;

/// How long to wait for the managers. A backup is often taken because they have no quorum.
pub(super) const TIMEOUT: Duration = Duration::from_secs(5);

/// Records the backup at `path` of a volume; of the state if `volume_id` is empty. The backup is
/// good even if that fails, as on a worker.
pub async fn record(
    daemon: &Daemon,
    volume_id: &str,
    (destination, path): (&Destination, &str),
    began: SystemTime,
    details: BackupRecord,
) {
    let request = RecordBackupRequest {
        volume_id: volume_id.to_owned(),
        backup: Some(BackupRecord {
            time: Some(began.into()),
            location: location(destination, path),
            ..details
        }),
    };
    let _ = tokio::time::timeout(TIMEOUT, daemon.volume_control().record_backup(request)).await;
}

/// Returns how a record names a file.
fn location(destination: &Destination, path: &str) -> String {
    match destination {
        Destination::S3(_) => destination.show(path),
        Destination::Directory(dir) => {
            let host = nix::unistd::gethostname().unwrap_or_default();
            let file = std::path::absolute(dir.join(path)).unwrap_or_default();
            format!("{}:{}", host.display(), file.display())
        }
    }
}
