//! The interface through which tasks use this node's volumes and emit container events.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use swarm_proto::TaskId;
use swarm_proto::v1::{Mount, Reason, Task};
use swarm_proto::volumes::UNMOUNTED_VOLUME;
use swarm_runtime::RuntimeError;
use swarm_sys::owner::Owner;

use super::view::TaskView;
use crate::copies::VolumeCopies;

/// The volume store, as used by tasks.
#[async_trait::async_trait]
pub trait TaskVolumes: Send + Sync + 'static {
    /// Creates the mount's volume if necessary, marks it as used by the task and returns its path.
    ///
    /// # Errors
    /// Returns a message for the user if access is denied or the volume cannot be created or
    /// mounted.
    async fn acquire(&self, task: &Task, mount: &Mount) -> Result<PathBuf, String>;

    /// Releases the volumes of a removed task container and deletes its anonymous volumes.
    async fn release(&self, task: &Task);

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

#[async_trait::async_trait]
impl TaskVolumes for NoVolumes {
    async fn acquire(&self, _: &Task, _: &Mount) -> Result<PathBuf, String> {
        Err("this node does not support volumes".to_owned())
    }

    async fn release(&self, _: &Task) {}
}

/// Creates a missing bind mount source as a directory, if the mount has `create_source` set.
pub async fn make_source(mount: &Mount) -> Result<(), String> {
    let path = Path::new(&mount.source);
    if !mount.create_source || tokio::fs::symlink_metadata(path).await.is_ok() {
        return Ok(());
    }
    let made = tokio::fs::create_dir_all(path).await;
    made.map_err(|error| {
        format!(
            "error while creating mount source path '{}': {error}",
            mount.source
        )
    })
}

/// Returns a warning for the task's status if its image has a `VOLUME` without a mount.
pub async fn unmounted(volumes: &dyn TaskVolumes, task: &Task) -> Option<Reason> {
    let container = Owner::Task(TaskId::from(&task.id));
    let message = match volumes.image_volumes(&container).await {
        Ok(paths) => {
            let containers = task.spec.iter().flat_map(|spec| &spec.container);
            let mounts: Vec<&Mount> = containers.flat_map(|spec| &spec.mounts).collect();
            let path = paths.iter().find(|path| !is_mounted(path, &mounts))?;
            format!(
                "the image has the VOLUME {path:.200} without a mount, so its data is lost when the task is replaced: mount a volume or a tmpfs at that path"
            )
        }
        Err(error) => {
            format!("cannot check whether the image has a VOLUME without a mount: {error}")
        }
    };
    Some(Reason {
        code: UNMOUNTED_VOLUME.to_owned(),
        message,
        ..Reason::default()
    })
}

/// Whether `path` or one of its parent directories is a mount target.
fn is_mounted(path: &str, mounts: &[&Mount]) -> bool {
    let path = Path::new("/").join(path);
    mounts.iter().any(|mount| path.starts_with(&mount.target))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_mount_at_or_above_a_volume_covers_it() {
        let covers = |target: &str, path| {
            let mount = Mount {
                target: target.to_owned(),
                ..Mount::default()
            };
            is_mounted(path, &[&mount])
        };
        assert!(covers("/data/", "data") && covers("/var/lib", "/var/lib/db/"));
        assert!(!covers("/data/sub", "/data") && !covers("/dat", "/data"));
    }
}
