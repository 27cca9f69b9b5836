//! The container runtime: the [`Runtime`] trait and its implementations.
//!
//! [`Runtime`] has the operations that tasks need. [`standalone::StandaloneRuntime`] adds those for
//! standalone containers, and [`image_service::Images`] those for managing images. [`OciRuntime`]
//! implements all three:
//!
//! 1. `swarm-image` pulls the image and unpacks its layers.
//! 2. `spec` builds the OCI runtime spec from the image and the [`ContainerConfig`].
//! 3. `oci` writes the container's directory and starts its shim.
//! 4. `shim`, a separate process, mounts the root file system, runs the container, and records its
//!    output and exit status.
//!
//! Operations are small and idempotent: they succeed if their effect is already in place.
//! Containers outlive the agent; [`Runtime::list`] finds them again after the agent restarts.

mod attach;
mod cgroup;
mod container;
mod error;
mod exec;
#[cfg(any(test, feature = "testing"))]
pub mod fake;
mod fence;
mod files;
#[cfg(feature = "testing")]
pub mod fuzzing;
mod headroom;
pub mod health;
pub mod image_service;
mod json_file;
mod limits;
mod logs;
mod memory_controller;
mod memory_protection;
mod oci;
mod oom;
mod overwrite;
mod shim;
mod signal_readiness;
mod spec;
pub mod standalone;
mod stats;
mod streams;
pub mod supervise;
pub mod timing;
mod watchdog;

use std::collections::BTreeSet;
use std::time::Duration;

pub use container::{Container, ContainerConfig, ContainerFile, ContainerState, Exit, Fill};
pub use error::RuntimeError;
pub use fence::{Deadline, Fence};
pub use files::seed;
pub use logs::file::LogLimits;
pub use logs::retained::{EndedContainer, LogRetention, RetainedLogs};
pub use memory_controller::missing_memory_controller;
pub use oci::{Hold, OciEngine, OciRuntime, RuntimeConfig};
pub use shim::program as shim_program;
pub use shim::reexec::{reexec, shim_main};
pub use spec::options::SystemPaths;
pub use spec::resources::memory_reservation;
pub use streams::{ExecConfig, ExecInput, ExecOutput, ExecSession, LogLine, LogOptions, LogStream};
pub use swarm_image::{ImageLimits, PullRules, ResolvedImage};
use swarm_proto::task_model::Port;
use swarm_proto::v1::{HealthConfig, Pressure, RegistryAuth, Task};
use swarm_sys::owner::Owner;

/// A container runtime: pulls images, and creates and runs containers.
#[async_trait::async_trait]
pub trait Runtime: Send + Sync + 'static {
    /// Resolves `image` at its registry. Returns the reference pinned to its current digest
    /// ("host/name:tag@sha256:…"), the platforms that the image supports and its `VOLUME` paths.
    async fn resolve(
        &self,
        image: &str,
        auth: Option<&RegistryAuth>,
    ) -> Result<ResolvedImage, RuntimeError>;

    /// Makes the image available on this node: pulls it, or uses the node's own image where `rules`
    /// allow it. Returns its config digest.
    async fn pull_with(
        &self,
        image: &str,
        auth: Option<&RegistryAuth>,
        rules: PullRules,
    ) -> Result<String, RuntimeError>;

    /// Like [`Self::pull_with`], with the default pull policy and no restriction.
    async fn pull(&self, image: &str, auth: Option<&RegistryAuth>) -> Result<String, RuntimeError> {
        self.pull_with(image, auth, PullRules::default()).await
    }

    /// Returns the node's images, unless the runtime has no image store.
    fn shared_images(&self) -> Option<&dyn swarm_image::SharedImages> {
        None
    }

    /// Returns the health check defined by an image that is already on this node.
    async fn image_health(&self, image: &str) -> Result<Option<HealthConfig>, RuntimeError>;

    /// Returns the paths that an image on this node declares with `VOLUME`.
    async fn image_volumes(&self, image: &str) -> Result<Vec<String>, RuntimeError> {
        let _ = image;
        Ok(Vec::new())
    }

    /// Whether an image on this node has a regular file in or below the directory `path`.
    async fn image_has_files(&self, _image: &str, _path: &str) -> Result<bool, RuntimeError> {
        Ok(false)
    }

    /// Returns the ports that an image on this node declares with `EXPOSE`.
    async fn image_ports(&self, _image: &str) -> Result<Vec<Port>, RuntimeError> {
        Ok(Vec::new())
    }

    /// Waits until the kernel has killed more than `known` of a running container's processes for
    /// lack of memory, and returns their number. Returns `None` if that cannot be watched.
    async fn oom_kills(&self, _owner: &Owner, _known: u32) -> Option<u32> {
        None
    }

    /// Creates the container, ready to start. The image must already be on this node.
    async fn create(&self, config: &ContainerConfig) -> Result<(), RuntimeError>;

    /// Prepares a task's exited container for another start. Like a new task, it gets an empty
    /// writable layer. It keeps its log, its secrets and its configs; the data in `config.files` is
    /// ignored.
    async fn recreate(&self, config: &ContainerConfig) -> Result<(), RuntimeError>;

    /// Whether the secrets and configs that [`Self::recreate`] needs are still in memory.
    fn can_recreate(&self, _owner: &Owner) -> bool {
        true
    }

    /// Returns the data that a running container got at index `number` of
    /// [`ContainerConfig::files`].
    fn file_data(&self, _owner: &Owner, _number: usize) -> std::io::Result<Vec<u8>> {
        Err(std::io::ErrorKind::Unsupported.into())
    }

    /// Returns [`Container::interrupted`] for one container.
    fn is_interrupted(&self, _owner: &Owner) -> bool {
        false
    }

    /// Sets or removes the deadline of a container that may not exist yet. Its shim enforces that
    /// if it was set before the start.
    fn set_deadline(&self, _owner: &Owner, _deadline: Option<Deadline>) -> std::io::Result<()> {
        Ok(())
    }

    /// Returns the time until the container's deadline, if it has one.
    fn time_left(&self, _owner: &Owner) -> Option<Duration> {
        None
    }

    /// Returns the state of the container's fence.
    fn fence(&self, _owner: &Owner) -> Fence {
        Fence::Absent
    }

    /// Limits all containers together to the memory and processes that the host can spare now.
    async fn keep_headroom(&self) {}

    /// Returns the resources of which the containers have nearly used their common limit.
    async fn pressure(&self) -> Vec<Pressure> {
        Vec::new()
    }

    /// Records that the host is about to stop all containers; see [`Container::interrupted`].
    async fn note_shutdown(&self, owner: &Owner) -> Result<(), RuntimeError>;

    /// Starts the container. Returns the PID of its init process.
    async fn start(&self, owner: &Owner) -> Result<i32, RuntimeError>;

    /// Waits for the container to exit. Returns immediately if it already has.
    async fn wait(&self, owner: &Owner) -> Result<Exit, RuntimeError>;

    /// Stops the container and waits for it to exit.
    ///
    /// Sends the stop signal (from the spec, else from the image, else SIGTERM) once the container
    /// is ready to handle it. Sends SIGKILL if the container has not exited within the grace period
    /// `grace`, counted from the start of this call.
    async fn stop(&self, owner: &Owner, grace: Duration) -> Result<Exit, RuntimeError>;

    /// Removes the container with its files and cgroup. Kills it first if it is running.
    async fn remove(&self, owner: &Owner) -> Result<(), RuntimeError>;

    /// Lists all containers of this runtime on this node.
    async fn list(&self) -> Result<Vec<Container>, RuntimeError>;

    /// Starts a process inside a running container.
    async fn exec(&self, owner: &Owner, config: ExecConfig) -> Result<ExecSession, RuntimeError>;

    /// Watches the containers that a backup has paused; `None` if the runtime never does that.
    fn paused_for_backup(&self) -> Option<tokio::sync::watch::Receiver<BTreeSet<Owner>>> {
        None
    }

    /// Streams the container's log. After the container is removed, the log is available only if
    /// [`Self::retain_log`] kept it.
    async fn logs(&self, owner: &Owner, options: LogOptions) -> Result<LogStream, RuntimeError>;

    /// Keeps the log of a task's exited container available after the container is removed. The
    /// age and total size of retained logs are limited. `shown` is the task for its [`EndedContainer`].
    async fn retain_log(&self, task: &Task, shown: Option<Task>) -> Result<(), RuntimeError> {
        let _ = (task, shown);
        Ok(())
    }

    /// Returns the retained logs, unless the runtime keeps none.
    fn retained_logs(&self) -> Option<&RetainedLogs> {
        None
    }

    /// Deletes unfinished downloads and expired images. An image expires after it has been unused
    /// for the retention period. Images used by a container or listed in `keep` never expire.
    /// Returns the time until the next unused image expires.
    async fn collect_garbage(&self, keep: &[String]) -> Result<Option<Duration>, RuntimeError>;
}
