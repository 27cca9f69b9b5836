//! The managers' records of the last backups, which `swarm status` shows.

use std::time::{Duration, SystemTime};

use swarm_backup::destination::Destination;
use swarm_backup::layout::VOLUMES;
use swarm_proto::v1::{BackupRecord, RecordBackupRequest};

use crate::daemon::Daemon;
use crate::engine::Target;
use crate::volume::inventory;

/// How long to wait for the managers. A backup is often taken because they have no quorum.
pub(super) const TIMEOUT: Duration = Duration::from_secs(5);

/// Records the backup at `path` of a volume; of the state if `volume_id` is empty. The backup is
/// good even if that fails, as on a worker or among older managers.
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

/// Returns the paths in `destination` of the recorded backups; none if no manager responds.
pub async fn recorded_in(destination: &Destination, target: &Target) -> Vec<String> {
    let fetch = async {
        let daemon = Daemon::connect(target).await.ok()?;
        let state = daemon.cluster().await.ok()?.last_backup;
        let volumes = inventory::volumes(&daemon, Default::default()).await.ok()?;
        let volumes =
            (volumes.into_iter()).map(|it| (format!("{VOLUMES}/{}/", it.name()), it.last_backup));
        Some(Vec::from_iter(volumes.chain([(String::new(), state)])))
    };
    let records = tokio::time::timeout(TIMEOUT, fetch).await.ok().flatten();
    let paths = records.into_iter().flatten().filter_map(|(dir, record)| {
        let recorded = record?.location;
        let path = dir + recorded.split('?').next()?.rsplit('/').next()?;
        (location(destination, &path) == recorded).then_some(path)
    });
    paths.collect()
}
