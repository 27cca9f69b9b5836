//! The operations on volumes that only tasks need.

use std::sync::Arc;

use nix::sys::statfs::statfs;
use swarm_proto::v1::Volume;

use super::rules::ANONYMOUS;
use super::threads::detached;
use super::{Result, Volumes, is_plain};

impl Volumes {
    /// Records the task for which a volume was created; empty for none. Returns the new record.
    pub async fn set_created_for(self: &Arc<Self>, name: &str, task: &str) -> Result<Volume> {
        let (name, created_for) = (name.to_owned(), task.to_owned());
        self.change(move |volumes| {
            let volume = Volume {
                created_for,
                ..volumes.get(&name)?
            };
            volumes.record(&volume).map(|()| volume)
        })
        .await
    }

    /// Turns an anonymous volume into an ordinary one, which belongs to no task or container.
    pub async fn make_named(self: &Arc<Self>, name: &str) -> Result<()> {
        let name = name.to_owned();
        self.change(move |volumes| {
            let mut volume = volumes.get(&name)?;
            volume.anonymous = false;
            volume.created_for.clear();
            volume.labels.remove(ANONYMOUS);
            volumes.record(&volume)
        })
        .await
    }

    /// Waits until the file system of an acquired volume responds, if only with an error. Its server
    /// may have gone away since it was mounted.
    pub async fn wait_until_responsive(&self, volume: &Volume) {
        if is_plain(volume) {
            return;
        }
        let path = self.path(&volume.name);
        if let Err(error) = detached(move || Ok(statfs(&path).map(drop)?)).await {
            tracing::debug!(volume = volume.name, %error, "cannot query a volume's file system");
        }
    }
}
