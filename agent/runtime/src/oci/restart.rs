//! Prepares an exited container for another start.

use std::collections::HashMap;
use std::fs::{self, File};
use std::io;
use std::os::fd::AsRawFd as _;
use std::path::Path;
use std::sync::Arc;

use parking_lot::Mutex;
use swarm_proto::id::docker_id;
use swarm_sys::owner::Owner;
use swarm_sys::tree::remove_tree;

use super::OciRuntime;
use crate::error::{blocking, failed};
use crate::shim::record::{self, names};
use crate::{ContainerConfig, ContainerState, RuntimeError};

/// The root of each container's tmpfs of secrets and configs, by container ID. The open directory
/// keeps the tmpfs alive after the shim has exited, without a second copy of the data.
pub(super) type KeptFiles = Mutex<HashMap<String, Arc<File>>>;

/// Reads a secret or config from an entry of [`KeptFiles`].
pub(super) fn read_kept(root: Option<&File>, number: usize) -> io::Result<Vec<u8>> {
    let lost = || io::Error::other("the container exited while swarmd was not running");
    let root = root.ok_or_else(lost)?.as_raw_fd();
    fs::read(format!("/proc/self/fd/{root}/{number}"))
}

impl OciRuntime {
    /// Keeps the secrets and configs of a container whose shim is running, if it has any.
    pub(super) fn keep_files(&self, owner: &Owner, dir: &Path) {
        // An absolute link in the path would lead out of the shim's mount namespace.
        if let Ok(path) = fs::canonicalize(dir.join(names::FILES))
            && let Some(shim) = self.process(owner, names::SHIM)
            && let Ok(root) = File::open(format!("/proc/{}/root{}", shim.pid, path.display()))
        {
            self.kept_files
                .lock()
                .insert(owner.to_string(), Arc::new(root));
        }
    }

    /// Returns `config` with the data of the secrets and configs that the container last had.
    pub(super) async fn with_kept_files(
        &self,
        config: &ContainerConfig,
    ) -> Result<ContainerConfig, RuntimeError> {
        let root = self.kept_files.lock().get(config.owner.as_str()).cloned();
        let mut config = config.clone();
        blocking("restore secrets and configs", move || {
            for (number, file) in config.files.iter_mut().enumerate() {
                file.data = read_kept(root.as_deref(), number)?.into();
            }
            Ok(config)
        })
        .await
    }

    /// Gives a container that is not running a new shim. The caller holds the container's lock.
    pub(super) async fn respawn(&self, config: &ContainerConfig) -> Result<(), RuntimeError> {
        let owner = &config.owner;
        let dir = self.existing(owner)?;
        if let ContainerState::Running { .. } = self.state(owner, &dir) {
            let id = docker_id(owner.as_str());
            return Err(RuntimeError::Conflict(format!("container {id} is running")));
        }
        let known = record::load(&dir);
        let known =
            known.map_err(|reason| RuntimeError::failed("prepare container start", reason))?;
        // Kill any leftover shim before the container. Otherwise the shim would record that kill
        // and overwrite the exit status of the container's last run.
        if let Some(shim) = self.process(owner, names::SHIM) {
            shim.kill().map_err(failed("prepare container start"))?;
        }
        for marker in [names::READY, names::FINISHED] {
            remove_tree(&dir.join(marker)).map_err(failed("prepare container start"))?;
        }
        self.end(owner).await?;
        self.reset_task_layer(owner).await?;
        let (dir, _) = self.prepare(config, Some(known)).await?;
        if let Err(err) = self.spawn_shim(config, &dir).await {
            if let Err(err) = self.end(owner).await {
                tracing::warn!(%owner, %err, "cannot clean up after failing to prepare a container");
            }
            return Err(err);
        }
        Ok(())
    }
}
