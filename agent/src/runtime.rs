//! The seam to containers.
//!
//! Small idempotent steps; "already done" is success. Containers outlive the
//! agent: [`Runtime::list`] finds them again after a restart.

mod attach;
mod cgroup;
pub(crate) mod deletion;
mod exec;
#[cfg(any(test, feature = "testing"))]
pub mod fake;
mod files;
#[cfg(feature = "fuzzing")]
pub mod fuzzing;
mod http;
mod images;
mod limits;
mod listens;
mod logs;
mod oci;
pub mod personal;
mod shim;
mod spec;
mod stats;
pub(crate) mod tree;

pub use images::people;
pub use images::pull::ImageLimits;
pub use logs::file::LogLimits;
pub use oci::{OciEngine, OciRuntime, RuntimeConfig};
pub use shim::container::reexec;
pub(crate) use spec::bundle::parse_signal;
pub use spec::bundle::{MASKED_PATHS, READONLY_PATHS};

use std::path::PathBuf;
use std::pin::Pin;
use std::time::Duration;

use bytes::Bytes;
use futures::Stream;
use swarm_proto::defaults::STOP_GRACE;
use swarm_proto::v1::{
    ContainerSpec, HealthConfig, HostOptions, LogDriver, Platform, RegistryAuth,
    ResourceRequirements, Task,
};

use crate::owner::Owner;

/// Everything needed to make one container. Its ID is its owner's.
#[derive(Clone, Debug)]
pub struct ContainerConfig {
    /// Whose it is.
    pub owner: Owner,
    /// "web.1.<task id>"
    pub name: String,
    /// What the user asked for.
    pub spec: ContainerSpec,
    /// Limits (reservations only matter to the scheduler).
    pub resources: ResourceRequirements,
    /// What it has of its host beyond that.
    pub host: HostOptions,
    /// What becomes of its output; absent = as on this node.
    pub log: Option<LogDriver>,
    /// Host name inside, if the spec has none: the first 12 characters of its ID.
    pub hostname: String,
    /// Namespace file that the container joins; empty for the host's network.
    pub netns: PathBuf,
    /// Complete contents of /etc/hosts.
    pub etc_hosts: String,
    /// Complete contents of /etc/resolv.conf.
    pub resolv_conf: String,
    /// Files that no disk keeps.
    pub files: Vec<ContainerFile>,
    /// Paths in the image, and directories of this node that get what is there if they are empty.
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

/// A file of a container that is in memory only. It cannot be written to.
#[derive(Clone)]
pub struct ContainerFile {
    /// Absolute path in the container.
    pub target: String,
    /// Its owner.
    pub uid: u32,
    /// Its group.
    pub gid: u32,
    /// Its permissions.
    pub mode: u32,
    /// What is in it. Never shown.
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
    /// Whose it is.
    pub owner: Owner,
    /// How far it is.
    pub state: ContainerState,
    /// The stop grace period that it was created with; the default if its record has none.
    pub stop_grace: Duration,
}

/// The life of a container.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ContainerState {
    /// Made, not started.
    Created,
    /// Its first process runs.
    Running {
        /// In the host's PID namespace.
        pid: i32,
    },
    /// It has ended.
    Exited(Exit),
}

/// How a container ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Exit {
    /// 128 + signal when a signal ended it.
    pub code: i32,
    /// The kernel ended it for its memory limit.
    pub oom_killed: bool,
}

/// What went wrong with a container or an image.
#[derive(Debug, thiserror::Error)]
pub enum RuntimeError {
    /// The registry answers that there is no such image. Trying again on this node is useless.
    #[error("no such image: {image}")]
    NoSuchImage {
        /// As the user wrote it.
        image: String,
    },
    /// Pulling failed for another reason; may be tried again.
    #[error("cannot pull {image}: {reason}")]
    Pull {
        /// As the user wrote it.
        image: String,
        /// What the registry or the network said.
        reason: String,
    },
    /// The container's configuration cannot work on this node.
    #[error("{0}")]
    InvalidConfig(String),
    /// There is no such container here.
    #[error("no container for {}", .0.in_words())]
    NotFound(Owner),
    /// It cannot be done while things are as they are: an image is in use, a container does not run.
    #[error("{0}")]
    Conflict(String),
    /// There is nothing at this path in the container.
    #[error("{0}")]
    NoSuchPath(String),
    /// Anything else, with the step that failed.
    #[error("{step}: {reason}")]
    Failed {
        /// What was tried: "mount overlay".
        step: &'static str,
        /// What happened.
        reason: String,
    },
}

impl RuntimeError {
    /// Whether the task must be rejected: no attempt on this node can succeed.
    #[must_use]
    pub fn is_fatal(&self) -> bool {
        matches!(self, Self::NoSuchImage { .. } | Self::InvalidConfig(_))
    }
}

/// One piece of a container's output.
#[derive(Clone, Debug)]
pub struct LogLine {
    /// Standard error instead of standard output.
    pub stderr: bool,
    /// When it was read from the container, nanoseconds since 1970.
    pub time_nanos: i128,
    /// A line with its newline, or a piece of a longer one (at most 16 KiB).
    pub data: Bytes,
}

/// Which lines of a log to read.
#[derive(Clone, Copy, Debug, Default)]
pub struct LogOptions {
    /// Go on with new lines until the container has ended.
    pub follow: bool,
    /// The last lines only.
    pub tail: Option<u64>,
    /// Nothing before this, nanoseconds since 1970.
    pub since_nanos: Option<i128>,
    /// Nothing from this time on, nanoseconds since 1970; the stream ends there.
    pub until_nanos: Option<i128>,
}

/// A stream of log lines.
pub type LogStream = Pin<Box<dyn Stream<Item = Result<LogLine, RuntimeError>> + Send>>;

/// A process to start inside a container.
#[derive(Clone, Debug, Default)]
pub struct ExecConfig {
    /// Program and arguments.
    pub command: Vec<String>,
    /// Added to the container's.
    pub env: Vec<String>,
    /// Other than the container's.
    pub user: String,
    /// Other than the container's.
    pub dir: String,
    /// With a terminal of this size (rows, columns).
    pub tty: Option<(u16, u16)>,
    /// It may do what root of the host may.
    pub privileged: bool,
    /// It has no input, nobody sees its output, and it goes on when its session is dropped or the agent ends.
    pub detached: bool,
}

/// To a process that runs in a container.
#[derive(Clone, Debug)]
pub enum ExecInput {
    /// Bytes for its standard input.
    Stdin(Bytes),
    /// No more input.
    Close,
    /// New size of its terminal (rows, columns).
    Resize(u16, u16),
}

/// From a process that runs in a container.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ExecOutput {
    /// From its standard output (or its terminal).
    Stdout(Bytes),
    /// From its standard error.
    Stderr(Bytes),
    /// It has ended; nothing follows.
    Exit(i32),
}

/// A process that runs in a container. Dropping it kills the process, unless that is detached or the container's first.
pub struct ExecSession {
    /// In the host's PID namespace; 0 if it does not run (yet).
    pub pid: i32,
    /// Bounded.
    pub input: tokio::sync::mpsc::Sender<ExecInput>,
    /// Bounded.
    pub output: tokio::sync::mpsc::Receiver<ExecOutput>,
}

/// Makes and runs containers.
#[async_trait::async_trait]
pub trait Runtime: Send + Sync + 'static {
    /// What the registry says `image` is now: the reference with its digest ("host/name:tag@sha256:…")
    /// and the platforms it is made for.
    async fn resolve(
        &self,
        image: &str,
        auth: Option<&RegistryAuth>,
    ) -> Result<(String, Vec<Platform>), RuntimeError>;

    /// Makes the image present on this node. Returns its config digest.
    async fn pull(&self, image: &str, auth: Option<&RegistryAuth>) -> Result<String, RuntimeError>;

    /// The health check that a present image comes with.
    async fn image_health(&self, image: &str) -> Result<Option<HealthConfig>, RuntimeError>;

    /// Makes the container, ready to start. The image is present.
    async fn create(&self, config: &ContainerConfig) -> Result<(), RuntimeError>;

    /// Starts it. Returns the PID of its first process.
    async fn start(&self, owner: &Owner) -> Result<i32, RuntimeError>;

    /// Returns when it has ended (at once if it has).
    async fn wait(&self, owner: &Owner) -> Result<Exit, RuntimeError>;

    /// Sends the stop signal (the spec's, the image's, or SIGTERM) once the container can hear it, and SIGKILL
    /// when `grace` has passed since the call.
    /// Returns when the container has ended.
    async fn stop(&self, owner: &Owner, grace: Duration) -> Result<Exit, RuntimeError>;

    /// Removes an ended or never started container with its files and cgroup; kills it if it runs.
    async fn remove(&self, owner: &Owner) -> Result<(), RuntimeError>;

    /// All containers of this runtime on this node.
    async fn list(&self) -> Result<Vec<Container>, RuntimeError>;

    /// Starts a process inside a running container.
    async fn exec(&self, owner: &Owner, config: ExecConfig) -> Result<ExecSession, RuntimeError>;

    /// The container's output; works after its end until it is removed, and afterwards if its log is kept.
    async fn logs(&self, owner: &Owner, options: LogOptions) -> Result<LogStream, RuntimeError>;

    /// Keeps the log of a container that has ended beyond its removal, as that of this task, within bounds.
    async fn keep_log(&self, task: &Task) -> Result<(), RuntimeError> {
        let _ = task;
        Ok(())
    }

    /// The tasks of which only the log is left.
    fn kept_logs(&self) -> Vec<Task> {
        Vec::new()
    }

    /// Drops the kept logs of these tasks.
    async fn drop_logs(&self, tasks: &[String]) -> Result<(), RuntimeError> {
        let _ = tasks;
        Ok(())
    }

    /// Drops images that no container uses, `keep` does not name and that were not used for a
    /// while, and unfinished downloads. Returns when the next image has been unused for so long.
    async fn collect_garbage(&self, keep: &[String]) -> Result<Option<Duration>, RuntimeError>;
}
