//! Keeps the time of each volume's last use: when a container last ran on it. Users compare copies by
//! that time, so neither a backup nor the removal of a container that has long ended counts.

use std::collections::{BTreeSet, VecDeque};
use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::sync::Arc;
use std::time::SystemTime;

use swarm_proto::ContainerId;
use swarm_proto::v1::{Volume, VolumeRole};
use tokio::task::JoinHandle;

use super::threads::detached;
use super::{Result, Volumes, cannot, is_plain};

/// Maximum number of files that are examined for a volume's last write.
const FILES_MAX: usize = 1_000_000;

impl Volumes {
    /// Records that a task's container runs.
    pub fn note_start(&self, task: &ContainerId) {
        self.stopped.lock().remove(task);
    }

    /// Records that a task's container has just ended. It may keep its volumes for much longer.
    pub fn note_end(self: &Arc<Self>, task: &ContainerId) {
        for (name, users) in self.taken.lock().iter() {
            if users.contains(task) {
                self.stopped.lock().insert(task.clone());
                self.note_use(name);
            }
        }
    }

    /// Sets the time of the volume's last use to now.
    pub(super) fn note_use(self: &Arc<Self>, name: &str) -> JoinHandle<()> {
        let (volumes, name) = (self.clone(), name.to_owned());
        tokio::task::spawn_blocking(move || {
            if let Err(error) = volumes.directory(&name).set_last_use(SystemTime::now()) {
                tracing::debug!(volume = %name, %error, "cannot record the last use of a volume");
            }
            volumes.changed.send_replace(());
        })
    }

    /// Accounts for the containers that ended unseen, as in a power cut. The recorded time is that of
    /// their start, so it is raised to that of the last write, in the background.
    pub(super) fn adopt_last_uses(self: &Arc<Self>, running: &BTreeSet<ContainerId>) {
        let taken = self.taken();
        let users = taken.values().flatten();
        *self.stopped.lock() = users.filter(|it| !running.contains(*it)).cloned().collect();
        let mut idle = self.present();
        idle.retain(|it| {
            let may_be_late = match taken.get(&it.name) {
                Some(users) => users.is_disjoint(running),
                None => it.last_used_at.is_some() && it.claim.iter().any(|it| !it.slots.is_empty()),
            };
            may_be_late && is_plain(it) && it.role() != VolumeRole::Superseded
        });
        let volumes = self.clone();
        tokio::spawn(async move {
            for volume in idle {
                if let Err(error) = volumes.raise_to_last_write(volume).await {
                    tracing::debug!(%error, "cannot record the last use of a volume");
                }
            }
        });
    }

    async fn raise_to_last_write(self: &Arc<Self>, volume: Volume) -> Result<()> {
        const WHAT: &str = "cannot find the last write to volume";
        let data = self.path(&volume.name);
        let written = detached(move || last_write(&data, SystemTime::now())).await;
        let written = written.map_err(|error| cannot(WHAT, &volume.name, error))?;
        self.change(move |volumes| {
            let now = volumes.get(&volume.name)?;
            let known = now.last_used_at.and_then(|it| it.try_into().ok());
            if let Some(time) =
                written.filter(|_| written > known && now.identity == volume.identity)
            {
                let raised = volumes.directory(&now.name).set_last_use(time);
                raised.map_err(|error| cannot(WHAT, &now.name, error))?;
                volumes.changed.send_replace(());
            }
            Ok(())
        })
        .await
    }
}

/// Returns the latest modification time in a tree that is not after `now`. Follows no symbolic link,
/// and enters no other file system.
fn last_write(root: &Path, now: SystemTime) -> std::io::Result<Option<SystemTime>> {
    let top = fs::metadata(root)?;
    let time = |file: &fs::Metadata| file.modified().ok().filter(|time| *time <= now);
    let (mut latest, mut room) = (time(&top), FILES_MAX);
    let mut directories = VecDeque::from([root.to_owned()]);
    while let Some(directory) = directories.pop_front().filter(|_| room > 0) {
        for entry in fs::read_dir(directory)
            .into_iter()
            .flatten()
            .flatten()
            .take(room)
        {
            room -= 1;
            let Some(file) = entry.metadata().ok().filter(|it| it.dev() == top.dev()) else {
                continue;
            };
            latest = latest.max(time(&file));
            if file.is_dir() {
                directories.push_back(entry.path());
            }
        }
    }
    Ok(latest)
}
