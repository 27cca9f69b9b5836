//! The container runtime: the [`Runtime`] trait and its implementations.
//!
//! Operations are small and idempotent: they succeed if their effect is already in place.
//! Containers outlive the agent; [`Runtime::list`] finds them again after the agent restarts.

mod attach;
mod cgroup;
pub mod deletion;
mod exec;
#[cfg(any(test, feature = "testing"))]
pub mod fake;
mod files;
#[cfg(feature = "fuzzing")]
pub mod fuzzing;
pub mod health;
mod http;
mod images;
mod limits;
mod logs;
mod oci;
mod shim;
mod signal_readiness;
mod spec;
pub mod standalone;
mod stats;
pub mod supervise;
pub mod timing;
pub mod tree;

use std::path::PathBuf;
use std::pin::Pin;
use std::time::Duration;

use bytes::Bytes;
use futures::Stream;
pub use images::pull::ImageLimits;
pub use images::service as image_service;
pub use logs::file::LogLimits;
pub use oci::{OciEngine, OciRuntime, RuntimeConfig};
pub use shim::reexec::reexec;
pub use spec::bundle::{MASKED_PATHS, READONLY_PATHS, parse_signal};
use swarm_proto::defaults::STOP_GRACE;
use swarm_proto::v1::{
    ContainerSpec, HealthConfig, HostOptions, LogDriver, Platform, RegistryAuth,
    ResourceRequirements, Task,
};
use swarm_sys::owner::Owner;

/// The configuration of one container. The container has the same ID as the task or standalone
/// container that it belongs to.
#[derive(Clone, Debug)]
pub struct ContainerConfig {
    /// The task or standalone container that this container belongs to.
    pub owner: Owner,
    /// The container name, such as `web.1.<task id>`.
    pub name: String,
    /// The container spec supplied by the user.
    pub spec: ContainerSpec,
    /// The resource limits. Reservations are ignored, because only the scheduler uses them.
    pub resources: ResourceRequirements,
    /// Host-level options, such as privileges, devices and shared namespaces.
    pub host: HostOptions,
    /// The log driver; `None` uses the node's default.
    pub log: Option<LogDriver>,
    /// The hostname to use if the spec sets none: the first 12 characters of the container ID.
    pub hostname: String,
    /// The network namespace file that the container joins; empty for host networking.
    pub netns: PathBuf,
    /// Complete contents of /etc/hosts.
    pub etc_hosts: String,
    /// Complete contents of /etc/resolv.conf.
    pub resolv_conf: String,
    /// Secrets and configs, which are never written to disk.
    pub files: Vec<ContainerFile>,
    /// Volumes to populate from the image if they are empty, as pairs of a path in the image and a
    /// directory on this node.
    pub filled: Vec<(String, PathBuf)>,
}

impl ContainerConfig {
    /// Returns the stop grace period of the spec, or the default.
    pub(crate) fn stop_grace(&self) -> Duration {
        let period = self.spec.stop_grace_period;
        period
            .and_then(|period| Duration::try_from(period).ok())
            .unwrap_or(STOP_GRACE)
    }
}

/// A read-only, in-memory file of a container: a secret or a config.
#[derive(Clone)]
pub struct ContainerFile {
    /// Absolute path in the container.
    pub target: String,
    /// User ID of the file's owner.
    pub uid: u32,
    /// Group ID of the file.
    pub gid: u32,
    /// Permission bits.
    pub mode: u32,
    /// The contents. Omitted from `Debug` output.
    pub data: Bytes,
}

impl std::fmt::Debug for ContainerFile {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} ({} bytes)", self.target, self.data.len())
    }
}

/// A container as found on this node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Container {
    /// The task or standalone container that this container belongs to.
    pub owner: Owner,
    /// The current lifecycle state.
    pub state: ContainerState,
    /// The stop grace period that the container was created with, or the default if none was saved
    /// on disk.
    pub stop_grace: Duration,
}

/// The lifecycle state of a container.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ContainerState {
    /// Created but not started.
    Created,
    /// The container's init process is running.
    Running {
        /// PID of the init process in the host's PID namespace.
        pid: i32,
    },
    /// The container has exited.
    Exited(Exit),
}

/// The exit status of a container.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Exit {
    /// The exit code; 128 plus the signal number if a signal killed the container.
    pub code: i32,
    /// Whether the kernel's OOM killer killed a process of the container.
    pub oom_killed: bool,
}

/// An error from a container or image operation.
#[derive(Debug, thiserror::Error)]
pub enum RuntimeError {
    /// The image does not exist. Retrying on this node cannot succeed.
    #[error("no such image: {image}")]
    NoSuchImage {
        /// The image reference as the user wrote it.
        image: String,
    },
    /// The pull failed for another reason and may be retried.
    #[error("cannot pull {image}: {reason}")]
    Pull {
        /// The image reference as the user wrote it.
        image: String,
        /// The registry or network error.
        reason: String,
    },
    /// The container's configuration cannot work on this node.
    #[error("{0}")]
    InvalidConfig(String),
    /// The container does not exist on this node.
    #[error("no container for {}", .0.describe())]
    NotFound(Owner),
    /// The operation conflicts with the current state: for example, an image is in use or a
    /// container is not running.
    #[error("{0}")]
    Conflict(String),
    /// The path does not exist in the container.
    #[error("{0}")]
    NoSuchPath(String),
    /// Any other failure.
    #[error("{step}: {reason}")]
    Failed {
        /// The step that failed, such as "mount overlay".
        step: &'static str,
        /// The cause of the failure.
        reason: String,
    },
}

impl RuntimeError {
    /// Returns whether the error is permanent on this node, so that the task must be rejected.
    #[must_use]
    pub fn is_fatal(&self) -> bool {
        matches!(self, Self::NoSuchImage { .. } | Self::InvalidConfig(_))
    }
}

/// One line, or partial line, of a container's output.
#[derive(Clone, Debug)]
pub struct LogLine {
    /// Whether the line came from standard error rather than standard output.
    pub stderr: bool,
    /// The time the line was read from the container, in nanoseconds since the Unix epoch.
    pub time_nanos: i128,
    /// A line with its newline, or a fragment of a longer line (at most 16 KiB).
    pub data: Bytes,
}

/// Options that select which lines of a log to read.
#[derive(Clone, Copy, Debug, Default)]
pub struct LogOptions {
    /// Whether to keep streaming new lines until the container exits.
    pub follow: bool,
    /// The number of lines to return from the end of the log; `None` returns all.
    pub tail: Option<u64>,
    /// Inclusive start time, in nanoseconds since the Unix epoch.
    pub since_nanos: Option<i128>,
    /// Exclusive end time, in nanoseconds since the Unix epoch. The stream ends there.
    pub until_nanos: Option<i128>,
}

/// A stream of log lines.
pub type LogStream = Pin<Box<dyn Stream<Item = Result<LogLine, RuntimeError>> + Send>>;

/// A process to start inside a container.
#[derive(Clone, Debug, Default)]
pub struct ExecConfig {
    /// Program and arguments.
    pub command: Vec<String>,
    /// Environment variables, added to those of the container.
    pub env: Vec<String>,
    /// The user to run as; empty uses the container's user.
    pub user: String,
    /// The working directory; empty uses the container's.
    pub dir: String,
    /// The terminal size as (rows, columns); `None` allocates no terminal.
    pub tty: Option<(u16, u16)>,
    /// Whether the process gets all capabilities and runs unconfined.
    pub privileged: bool,
    /// Whether the process is detached: it has no input, its output is discarded, and it keeps
    /// running after its session is dropped or the agent exits.
    pub detached: bool,
}

/// A message to a process in a container.
#[derive(Clone, Debug)]
pub enum ExecInput {
    /// Bytes for standard input.
    Stdin(Bytes),
    /// End of standard input.
    Close,
    /// The new terminal size as (rows, columns).
    Resize(u16, u16),
}

/// A message from a process in a container.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ExecOutput {
    /// Bytes from standard output, or from the terminal.
    Stdout(Bytes),
    /// Bytes from standard error.
    Stderr(Bytes),
    /// The exit code. Always the last message.
    Exit(i32),
}

/// The streams of a process in a container. Dropping the session kills the process, unless the
/// process is detached or is the container's init process.
pub struct ExecSession {
    /// PID in the host's PID namespace; 0 if the process is not running (yet).
    pub pid: i32,
    /// Bounded channel for the process's input.
    pub input: tokio::sync::mpsc::Sender<ExecInput>,
    /// Bounded channel for the process's output.
    pub output: tokio::sync::mpsc::Receiver<ExecOutput>,
}

/// A container runtime: pulls images, and creates and runs containers.
#[async_trait::async_trait]
pub trait Runtime: Send + Sync + 'static {
    /// Resolves `image` at its registry. Returns the reference pinned to its current digest
    /// ("host/name:tag@sha256:…") and the platforms that the image supports.
    async fn resolve(
        &self,
        image: &str,
        auth: Option<&RegistryAuth>,
    ) -> Result<(String, Vec<Platform>), RuntimeError>;

    /// Pulls the image to this node. Returns its config digest.
    async fn pull(&self, image: &str, auth: Option<&RegistryAuth>) -> Result<String, RuntimeError>;

    /// Returns the health check defined by an image that is already on this node.
    async fn image_health(&self, image: &str) -> Result<Option<HealthConfig>, RuntimeError>;

    /// Creates the container, ready to start. The image must already be on this node.
    async fn create(&self, config: &ContainerConfig) -> Result<(), RuntimeError>;

    /// Starts the container. Returns the PID of its init process.
    async fn start(&self, owner: &Owner) -> Result<i32, RuntimeError>;

    /// Waits for the container to exit. Returns immediately if it already has.
    async fn wait(&self, owner: &Owner) -> Result<Exit, RuntimeError>;

    /// Stops the container and waits for it to exit.
    ///
    /// Sends the stop signal (from the spec, else from the image, else SIGTERM) once the container
    /// is ready to handle it. Sends SIGKILL if the container is still running `grace` after the
    /// call.
    async fn stop(&self, owner: &Owner, grace: Duration) -> Result<Exit, RuntimeError>;

    /// Removes the container with its files and cgroup. Kills it first if it is running.
    async fn remove(&self, owner: &Owner) -> Result<(), RuntimeError>;

    /// Lists all containers of this runtime on this node.
    async fn list(&self) -> Result<Vec<Container>, RuntimeError>;

    /// Starts a process inside a running container.
    async fn exec(&self, owner: &Owner, config: ExecConfig) -> Result<ExecSession, RuntimeError>;

    /// Streams the container's log. Works until the container is removed, and afterwards if its log
    /// was retained.
    async fn logs(&self, owner: &Owner, options: LogOptions) -> Result<LogStream, RuntimeError>;

    /// Keeps the log of a task's exited container available after the container is removed. The
    /// number and total size of retained logs are limited.
    async fn retain_log(&self, task: &Task) -> Result<(), RuntimeError> {
        let _ = task;
        Ok(())
    }

    /// Returns the tasks whose logs are retained.
    fn retained_logs(&self) -> Vec<Task> {
        Vec::new()
    }

    /// Deletes the retained logs of these tasks.
    async fn drop_logs(&self, tasks: &[String]) -> Result<(), RuntimeError> {
        let _ = tasks;
        Ok(())
    }

    /// Deletes unfinished downloads and expired images. An image expires when its retention period
    /// has passed, unless a container uses it or it is in `keep`. Returns the time until the next
    /// unused image expires.
    async fn collect_garbage(&self, keep: &[String]) -> Result<Option<Duration>, RuntimeError>;
}
