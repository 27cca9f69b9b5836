//! Stores the slots of this node's bound directories, for `swarm recover --from-agents`.
//!
//! A volume has its claim with its data. Nothing is written into a user's directory, so the claims of all
//! directories are in one file.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use prost::Message as _;
use swarm_disk::{Disk, Threads};
use swarm_proto::v1::{VolumeCopy, VolumeReport};
use tokio::sync::watch;

use super::managers::Assigned;

/// The file with the claims. It ends with the node's membership, like the local store.
#[derive(Clone, Debug)]
pub(crate) struct Directories {
    disk: Arc<dyn Disk>,
    threads: Threads,
    path: PathBuf,
}

impl Directories {
    pub fn new(disk: Arc<dyn Disk>, threads: Threads, data_dir: &Path) -> Self {
        let path = data_dir.join("agent/directories");
        Self {
            disk,
            threads,
            path,
        }
    }

    /// Returns the directories as the managers have last assigned them.
    pub fn read(&self) -> Vec<VolumeCopy> {
        let bytes = self.disk.read(&self.path);
        match bytes.and_then(|it| Ok(VolumeReport::decode(&it[..])?)) {
            Ok(stored) => stored.copies,
            Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
            Err(error) => {
                tracing::warn!(%error, "cannot read the slots of the bound directories");
                Vec::new()
            }
        }
    }

    /// Stores each change. A failed write is repeated with the next assignments.
    pub(super) async fn follow(self, mut latest: watch::Receiver<Option<Arc<Assigned>>>) -> ! {
        let mut stored = self.read();
        while latest.changed().await.is_ok() {
            let assigned = latest.borrow_and_update().clone();
            let wanted = assigned.as_ref().map(|it| &it.assignments.directories);
            if let Some(wanted) = wanted.filter(|it| **it != stored) {
                match self.write(wanted.clone()).await {
                    Ok(()) => stored.clone_from(wanted),
                    Err(error) => {
                        tracing::warn!(%error, "cannot store the slots of the bound directories");
                    }
                }
            }
        }
        std::future::pending().await
    }

    async fn write(&self, copies: Vec<VolumeCopy>) -> io::Result<()> {
        let (disk, path) = (self.disk.clone(), self.path.clone());
        let report = VolumeReport {
            copies,
            ..VolumeReport::default()
        };
        let writing = async move {
            let (temp, bytes) = (path.with_extension("new"), report.encode_to_vec());
            swarm_disk::replace(&*disk, &path, &temp, &[&bytes]).await
        };
        self.threads.blocking().run(writing).await?
    }
}
