//! Stores the slots of this node's bound directories, for a restored or recovered cluster.
//!
//! A volume has its claim with its data. Nothing is written into a user's directory, so the claims of all
//! directories are in one file.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use prost::Message as _;
use swarm_disk::{Disk, Threads};
use swarm_proto::v1::{VolumeCopy, VolumeReport};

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

    /// Returns the directories as the managers have last assigned them, with the revision of that time.
    pub fn read(&self) -> (Vec<VolumeCopy>, u64) {
        let bytes = self.disk.read(&self.path);
        match bytes.and_then(|it| Ok(VolumeReport::decode(&it[..])?)) {
            Ok(stored) => (stored.copies, stored.directories_revision),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Default::default(),
            Err(error) => {
                tracing::warn!(%error, "cannot read the slots of the bound directories");
                Default::default()
            }
        }
    }

    /// Replaces the stored directories with those of the assignments at `revision`.
    pub async fn write(&self, copies: Vec<VolumeCopy>, revision: u64) -> io::Result<()> {
        let (disk, path) = (self.disk.clone(), self.path.clone());
        let report = VolumeReport {
            copies,
            directories_revision: revision,
            ..VolumeReport::default()
        };
        let writing = async move {
            let (temp, bytes) = (path.with_extension("new"), report.encode_to_vec());
            swarm_disk::replace(&*disk, &path, &temp, &[&bytes]).await
        };
        self.threads.blocking().run(writing).await?
    }
}
