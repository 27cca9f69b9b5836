//! What backups, restores and imports use of this node.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::path::PathBuf;
use std::sync::Arc;

use parking_lot::Mutex;
use swarm_engine::copies::VolumeCopies as _;
use swarm_engine::{ContainerError, Containers, ErrorKind};
use swarm_runtime::OciRuntime;
use tonic::Status;

use super::interruptible::Interruptible;

/// This node's volumes and containers, with the backups in progress. Clones share state.
#[derive(Clone)]
pub struct LocalVolumes {
    pub(crate) containers: Containers,
    pub(crate) runtime: Arc<OciRuntime>,
    pub(super) hostname: String,
    /// Holds the spool files.
    pub(super) data_dir: PathBuf,
    /// Holds the records of what must be undone if swarmd is killed.
    pub(super) run_dir: PathBuf,
    pub(super) backups: Interruptible,
    /// The volumes whose last backup failed because the disk filled up. Their next one makes no copy.
    pub(super) crowded: Arc<Mutex<BTreeSet<String>>>,
}

impl LocalVolumes {
    /// Returns the work that must end before swarmd exits or the containers stop.
    #[must_use]
    pub fn backups(&self) -> Interruptible {
        self.backups.clone()
    }

    /// Deletes what interrupted restores and imports have left.
    pub async fn open(
        containers: Containers,
        runtime: Arc<OciRuntime>,
        hostname: String,
        data_dir: PathBuf,
        run_dir: PathBuf,
    ) -> Self {
        for staged in containers.staged() {
            // A staged copy of a higher generation belongs to a move.
            if staged.volume.generation == 0
                && let Err(error) = containers.discard(&staged.volume.name).await
            {
                tracing::warn!(
                    error = error.message,
                    "cannot delete the files of an interrupted restore"
                );
            }
        }
        Self {
            containers,
            runtime,
            hostname,
            data_dir,
            run_dir,
            backups: Interruptible::default(),
            crowded: Arc::default(),
        }
    }
}

/// Converts an error of the volume store.
pub(crate) fn status(error: ContainerError) -> Status {
    match error.kind {
        ErrorKind::Invalid => Status::invalid_argument(error.message),
        ErrorKind::NotFound => Status::not_found(error.message),
        ErrorKind::Conflict | ErrorKind::Forbidden => Status::failed_precondition(error.message),
        ErrorKind::Unavailable => Status::unavailable(error.message),
        ErrorKind::Failed => Status::internal(error.message),
    }
}

/// Converts an unexpected error.
pub(crate) fn internal(error: impl Display) -> Status {
    Status::internal(error.to_string())
}

/// Runs `work` on a blocking thread.
pub(crate) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> std::io::Result<T> + Send + 'static,
) -> Result<T, Status> {
    let done = tokio::task::spawn_blocking(work).await;
    done.map_err(internal)?.map_err(internal)
}
