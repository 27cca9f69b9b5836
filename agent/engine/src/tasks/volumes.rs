//! The interface through which tasks use this node's volumes and emit container events.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use swarm_proto::docker_paths;
use swarm_proto::v1::{Mount, MountType, Task, Volume, VolumeDetails};
use swarm_runtime::RuntimeError;
use swarm_sys::owner::Owner;

use super::view::TaskView;
use crate::copies::VolumeCopies;
use crate::error::ContainerError;

/// The volume store, as used by tasks.
#[async_trait::async_trait]
pub trait TaskVolumes: Send + Sync + 'static {
    /// Returns the node's copy of a volume, whatever its role, if its data is present.
    fn find(&self, _name: &str) -> Option<Volume> {
        None
    }

    /// Returns the path on the host at which a volume keeps its data.
    fn directory(&self, _name: &str) -> Option<PathBuf> {
        None
    }

    /// Creates the mount's volume if necessary, checks that the task may use it, and returns it. A
    /// superseded copy of that name is kept under another name.
    ///
    /// # Errors
    /// Fails if access is denied or the volume cannot be created.
    async fn ensure(&self, task: &Task, mount: &Mount) -> Result<Volume, ContainerError>;

    /// Creates a shared volume with the settings and the owners that it has on another node, unless it
    /// exists.
    ///
    /// # Errors
    /// Fails if the volume cannot be created.
    async fn define(&self, _task: &Task, _known: &VolumeDetails) -> Result<(), ContainerError> {
        Ok(())
    }

    /// Mounts a volume from [`Self::ensure`], marks it as used by the task, and returns its path once
    /// its file system responds. That may take any time; the future may be dropped meanwhile.
    ///
    /// # Errors
    /// Fails if the volume cannot be mounted.
    async fn acquire(&self, task: &Task, volume: &Volume) -> Result<PathBuf, ContainerError>;

    /// Releases the volumes of a removed task container. Its anonymous volumes are retained.
    async fn release(&self, task: &Task);

    /// Returns the IDs of the tasks, ended or not, whose anonymous volumes are on this node.
    fn retained(&self) -> BTreeSet<String> {
        BTreeSet::new()
    }

    /// Deletes the anonymous volumes of these ended tasks. A volume that another container uses is
    /// left to that container.
    async fn forget(&self, _tasks: &BTreeSet<String>) {}

    /// Returns the node's copies of volumes, or `None` if the node cannot have any.
    fn copies(&self) -> Option<Arc<dyn VolumeCopies>> {
        None
    }

    /// Records the owners of the volumes of tasks found at startup. Templates must be expanded
    /// already.
    async fn adopt(&self, _tasks: &[Arc<Task>]) {}

    /// Returns the paths that the image of this container declares with `VOLUME`.
    ///
    /// # Errors
    /// Fails if the image's configuration cannot be read.
    async fn image_volumes(&self, _container: &Owner) -> Result<Vec<String>, RuntimeError> {
        Ok(Vec::new())
    }

    /// Emits the container events for a change of a task. `before` is `None` for a new task, and
    /// `now` for a removed one.
    fn task_changed(&self, _before: Option<&TaskView>, _now: Option<&TaskView>) {}
}

/// The implementation for a node without volumes.
#[derive(Debug)]
pub struct NoVolumes;

const UNSUPPORTED: &str = "this node does not support volumes";

#[async_trait::async_trait]
impl TaskVolumes for NoVolumes {
    async fn ensure(&self, _: &Task, _: &Mount) -> Result<Volume, ContainerError> {
        Err(ContainerError::failed(UNSUPPORTED))
    }

    async fn acquire(&self, _: &Task, _: &Volume) -> Result<PathBuf, ContainerError> {
        Err(ContainerError::failed(UNSUPPORTED))
    }

    async fn release(&self, _: &Task) {}
}

/// Points a bind mount of Docker's volumes to this node's, unless Docker's directory exists. Blocks.
pub fn redirect_docker_volumes(mount: &mut Mount, data_dir: &Path) {
    if mount.r#type() == MountType::Bind
        && let Ok(rest) = Path::new(&mount.source).strip_prefix(docker_paths::VOLUMES)
        && !Path::new(docker_paths::VOLUMES).exists()
    {
        let source = PathBuf::from_iter(data_dir.join("volumes").iter().chain(rest));
        mount.source = source.to_string_lossy().into_owned();
    }
}

/// Creates a missing bind mount source as a directory, if the mount has `create_source` set.
pub async fn make_source(mount: &Mount) -> Result<(), ContainerError> {
    let path = Path::new(&mount.source);
    // A directory at the socket's path would keep Docker and swarmd from listening there.
    let may_create = mount.create_source && !docker_paths::is_socket(&mount.source);
    if !may_create || tokio::fs::symlink_metadata(path).await.is_ok() {
        return Ok(());
    }
    let made = tokio::fs::create_dir_all(path).await;
    made.map_err(|error| {
        ContainerError::failed(format!(
            "error while creating mount source path '{}': {error}",
            mount.source
        ))
    })
}
