//! What a command does before it adds backups to a directory or a bucket.

use std::io;
use std::path::Path;

use swarm_backup::destination::Destination;
use swarm_backup::layout::{CLUSTER_FILE, MANUAL, StateFile};
use swarm_backup::ownership::Marks;

use super::record::TIMEOUT;
use crate::daemon::Daemon;
use crate::failure::Result;
use crate::output;

/// Checks that a restore could find the backups, and records which cluster writes them. Returns whether
/// another cluster writes there too.
pub async fn announce_writer(destination: &Destination, daemon: &Daemon) -> Result<bool> {
    let shown = destination.show("");
    let marks = match destination.list("", false).await {
        Ok(entries) => Marks::of(&entries),
        // A user may withhold that right from a host that only writes.
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => return Ok(false),
        Err(error) => return Err(format!("cannot write to {shown}: {error}").into()),
    };
    // A worker, or a manager without a quorum, does not get the cluster's record.
    let Ok(Ok(cluster)) = tokio::time::timeout(TIMEOUT, daemon.cluster()).await else {
        return Ok(false);
    };
    if cluster.rehearsal {
        return Err(swarm_proto::defaults::REHEARSAL.into());
    }
    let is_shared = marks.is_foreign(&cluster) || marks.is_contested(&cluster);
    if is_shared {
        output::warn(&format!(
            "WARNING: {shown} also has the backups of another swarm, so a restore asks which to use; give each swarm its own path"
        ));
    }
    marks.announce(destination, &cluster, None).await;
    Ok(is_shared)
}

/// Gives the undated state in `dir` a name that the next one does not replace.
pub fn keep_state(dir: &Path) -> io::Result<()> {
    let file = dir.join(CLUSTER_FILE);
    let modified = match file.metadata() {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        metadata => metadata?.modified()?,
    };
    let (time, writer) = (modified.try_into().unwrap_or_default(), MANUAL.to_owned());
    std::fs::rename(file, dir.join(StateFile { time, writer }.path()))
}
