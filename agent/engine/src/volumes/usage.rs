//! Tracks which containers use which volumes, and mounts and unmounts the volumes accordingly.
//!
//! A volume with options is mounted for its first container and unmounted after its last one. A
//! plugin gets one Mount and one Unmount request per container, as from Docker. Its mount point is
//! bound to `_data`, so that every volume has its data at the same path.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use swarm_proto::ContainerId;
use swarm_proto::v1::{Mount, Volume};
use swarm_proto::volume_record::is_built_in;
use tokio::task::JoinHandle;

use super::mount::{self, Options};
use super::plugins::PluginError;
use super::rules::{self, Access, is_plain};
use super::threads::detached;
use super::{Result, Users, Volumes, cannot};
use crate::error::ContainerError;

/// How long a release waits for its unmounts. After this time, they continue in the background.
const UNMOUNT_WAIT: Duration = Duration::from_secs(2);

/// Protects the volumes of a container that is being created from removal, until it is dropped.
pub(crate) struct Wanted<'a> {
    volumes: &'a Volumes,
    container: &'a ContainerId,
}

impl Wanted<'_> {
    pub fn add(&self, name: &str) {
        add_user(&mut self.volumes.wanted.lock(), name, self.container);
    }
}

impl Drop for Wanted<'_> {
    fn drop(&mut self) {
        remove_user(&mut self.volumes.wanted.lock(), self.container, |_| true);
    }
}

/// A user of volumes that is not a container. Dropping it releases them.
pub(crate) struct Lease {
    volumes: Arc<Volumes>,
    pub user: ContainerId,
}

impl Drop for Lease {
    fn drop(&mut self) {
        if tokio::runtime::Handle::try_current().is_ok() {
            self.volumes.start_release(&self.user);
        }
    }
}

/// Takes back an acquisition that fails or is cancelled.
struct Undo<'a> {
    volumes: &'a Arc<Volumes>,
    name: &'a str,
    container: &'a ContainerId,
    armed: bool,
}

impl Drop for Undo<'_> {
    fn drop(&mut self) {
        if !self.armed {
            return;
        }
        let is_this = |name: &str| name == self.name;
        remove_user(&mut self.volumes.taken.lock(), self.container, is_this);
        self.volumes.changed.send_replace(());
        if tokio::runtime::Handle::try_current().is_ok() {
            self.volumes.start_unmounting(self.name);
        }
    }
}

impl Volumes {
    /// Returns, for each volume, the containers that have acquired it and not released it.
    pub fn taken(&self) -> Users {
        self.taken.lock().clone()
    }

    /// Returns, for each volume, the containers that are being created with it.
    pub fn wanted(&self) -> Users {
        self.wanted.lock().clone()
    }

    /// Returns a guard for the volumes of a container that is being created.
    pub fn want<'a>(&'a self, container: &'a ContainerId) -> Wanted<'a> {
        Wanted {
            volumes: self,
            container,
        }
    }

    /// Returns a new user, for temporary access to volumes.
    pub fn lease(self: &Arc<Self>) -> Lease {
        Lease {
            volumes: self.clone(),
            user: ContainerId::random(),
        }
    }

    /// Takes over the acquisitions of an earlier process, and undoes the mounts of containers that
    /// have ended since. Waits for no mount.
    pub fn adopt_users(self: &Arc<Self>, users: Users, running: &BTreeSet<ContainerId>) {
        *self.adopted.lock() = users.values().flatten().cloned().collect();
        *self.taken.lock() = users;
        self.adopt_last_uses(running);
        for volume in self.all().iter().filter(|volume| !is_plain(volume)) {
            self.start_unmounting(&volume.name);
        }
    }

    /// Releases the adopted users that no longer exist, because nothing else may ever do so.
    pub fn release_vanished(self: &Arc<Self>, exists: impl Fn(&ContainerId) -> bool) {
        let mut adopted = self.adopted.lock();
        for container in adopted.extract_if(.., |container| !exists(container)) {
            self.start_release(&container);
        }
    }

    /// Mounts the volume for a task if necessary, and returns its path.
    ///
    /// If the future is dropped, the task is not a user of the volume. A mount that has begun keeps
    /// the volume's lock until it returns, and is then undone.
    ///
    /// # Errors
    /// Fails if the volume is missing, frozen or superseded, or cannot be mounted.
    pub async fn acquire(self: &Arc<Self>, name: &str, task: &ContainerId) -> Result<PathBuf> {
        self.acquire_as(name, task, Access::Task).await
    }

    /// Like [`Self::acquire`], for a mount of a standalone container. Creates a missing volume
    /// again, with a new identity.
    pub async fn acquire_standalone(
        self: &Arc<Self>,
        mount: &Mount,
        container: &ContainerId,
    ) -> Result<PathBuf> {
        let found = self.find(&mount.source)?;
        if found.missing {
            self.ensure(found.volume).await?;
        }
        let read_only = mount.read_only;
        self.acquire_as(&mount.source, container, Access::Standalone { read_only })
            .await
    }

    /// Like [`Self::acquire`], for a backup. A backup and a move exclude each other, because the
    /// move could not freeze the volume after it has stopped the tasks.
    pub async fn acquire_for_backup(
        self: &Arc<Self>,
        name: &str,
        user: &ContainerId,
    ) -> Result<PathBuf> {
        self.backups.lock().insert(user.clone());
        self.acquire_as(name, user, Access::Backup).await
    }

    async fn acquire_as(
        self: &Arc<Self>,
        name: &str,
        container: &ContainerId,
        access: Access,
    ) -> Result<PathBuf> {
        let turn = self.locks.lock(name).await;
        let recording = self.recording.lock().await;
        let volume = self.get(name)?;
        rules::check_access(&volume, access)?;
        self.adopted.lock().remove(container);
        let is_new = add_user(&mut self.taken.lock(), name, container);
        drop(recording);
        let mut undo = Undo {
            volumes: self,
            name,
            container,
            armed: is_new,
        };
        self.record_first_use(&volume).await?;
        if !is_plain(&volume) {
            let (volumes, container) = (self.clone(), container.clone());
            let mounted = tokio::spawn(async move {
                let _turn = turn;
                volumes.mount(&volume, &container, is_new).await
            });
            mounted
                .await
                .map_err(|error| cannot("mount", name, error))??;
        }
        if access == Access::Backup {
            self.changed.send_replace(());
        } else {
            let _ = self.note_use(name).await;
        }
        undo.armed = false;
        self.size_wanted.notify_one();
        Ok(self.path(name))
    }

    /// Mounts a volume. The caller holds its lock.
    async fn mount(&self, volume: &Volume, container: &ContainerId, is_new: bool) -> Result<()> {
        let dir = self.directory(&volume.name);
        let data = dir.data();
        let failed = |error: std::io::Error| {
            ContainerError::failed(format!(
                "error while mounting volume '{}': {error}",
                dir.data().display()
            ))
            .temporary_if(mount::is_temporary(&error))
        };
        if is_built_in(&volume.driver) {
            let options = Options::parse(volume)?;
            let mounted = detached(move || options.map_or(Ok(()), |options| options.mount(&data)));
            return mounted.await.map_err(failed);
        }
        if dir.plugin_mounts().contains(container) {
            if !is_new && mount::is_mounted(&data).map_err(failed)? {
                return Ok(());
            }
            // Plugins reject an ID that they still count from the container's previous run.
            self.unmount_from_plugin(volume, container).await?;
        }
        // Recorded first, so that the plugin gets an Unmount request whatever happens next.
        let (noted, id) = (dir.clone(), container.clone());
        detached(move || noted.add_plugin_mount(&id))
            .await
            .map_err(failed)?;
        let mut mounted = self.plugins.mount(volume, container).await;
        if mounted.as_ref().is_err_and(PluginError::is_refusal)
            && self.plugins.lacks(&volume.driver, &volume.name).await
        {
            if let Err(error) = self.recreate_in_plugin(volume).await {
                dir.remove_plugin_mount(container).map_err(failed)?;
                return Err(error);
            }
            mounted = self.plugins.mount(volume, container).await;
        }
        match mounted {
            Ok(source) => detached(move || mount::bind(&source, &data))
                .await
                .map_err(failed),
            Err(error) => {
                if !error.may_have_acted() {
                    dir.remove_plugin_mount(container).map_err(failed)?;
                }
                Err(error.during("mount", &volume.name))
            }
        }
    }

    /// Releases a container's volumes and unmounts those that are now unused. A failed unmount is
    /// retried at the volume's next release, at its removal, and when swarmd starts.
    pub async fn release(self: &Arc<Self>, container: &ContainerId) {
        let _ = tokio::time::timeout(UNMOUNT_WAIT, join_all(self.start_release(container))).await;
    }

    /// Ends a container's use of its volumes at once, and returns the work that follows from that.
    fn start_release(self: &Arc<Self>, container: &ContainerId) -> Vec<JoinHandle<()>> {
        let released = remove_user(&mut self.taken.lock(), container, |_| true);
        let was_backup = self.backups.lock().remove(container);
        let had_stopped = self.stopped.lock().remove(container);
        let mut work = Vec::new();
        for name in &released {
            self.measure_soon(name);
            work.push(self.start_unmounting(name));
            if was_backup || had_stopped {
                self.changed.send_replace(());
            } else {
                work.push(self.note_use(name));
            }
        }
        work
    }

    fn start_unmounting(self: &Arc<Self>, name: &str) -> JoinHandle<()> {
        let (volumes, name) = (self.clone(), name.to_owned());
        tokio::spawn(async move {
            let Some(volume) = volumes.last_known(&name).filter(|one| !is_plain(one)) else {
                return;
            };
            let _turn = volumes.locks.lock(&name).await;
            if let Err(error) = volumes.unmount_unused(&volume).await {
                tracing::warn!(volume = %name, %error, "cannot unmount a volume");
            }
        })
    }

    /// Undoes the mounts of a volume that no container needs. The caller holds its lock.
    pub(super) async fn unmount_unused(&self, volume: &Volume) -> Result<()> {
        let dir = self.directory(&volume.name);
        let users = self.taken.lock().get(&volume.name).cloned();
        if users.is_none() {
            let data = dir.data();
            let unmounted = detached(move || mount::unmount(&data)).await;
            unmounted.map_err(|error| cannot("unmount", &volume.name, error))?;
        }
        let users = users.unwrap_or_default();
        for container in dir.plugin_mounts() {
            if !users.contains(&container) {
                self.unmount_from_plugin(volume, &container).await?;
            }
        }
        Ok(())
    }

    async fn unmount_from_plugin(&self, volume: &Volume, container: &ContainerId) -> Result<()> {
        let name = &volume.name;
        match self.plugins.unmount(volume, container).await {
            Ok(()) => {}
            // A plugin that has restarted may not know the mount, so asking again would not help.
            Err(error) if error.is_refusal() => {
                tracing::info!(volume = %name, %error, "a plugin refused to unmount a volume");
            }
            Err(error) => return Err(error.during("unmount", name)),
        }
        let removed = self.directory(name).remove_plugin_mount(container);
        removed.map_err(|error| cannot("unmount", name, error))
    }
}

/// Returns whether the container was not yet a user of the volume.
fn add_user(users: &mut Users, name: &str, container: &ContainerId) -> bool {
    let containers = users.entry(name.to_owned()).or_default();
    containers.insert(container.clone())
}

/// Removes a container from the users of the chosen volumes. Returns those that it used.
fn remove_user(
    users: &mut Users,
    container: &ContainerId,
    chosen: impl Fn(&str) -> bool,
) -> Vec<String> {
    let mut names = Vec::new();
    users.retain(|name, containers| {
        if chosen(name) && containers.remove(container) {
            names.push(name.clone());
        }
        !containers.is_empty()
    });
    names
}
