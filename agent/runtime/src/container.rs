//! The configuration and state of a container.

use std::path::PathBuf;
use std::time::Duration;

use bytes::Bytes;
use swarm_proto::v1::{ContainerSpec, HostOptions, LogDriver, Mount, ResourceRequirements};
use swarm_sys::owner::Owner;

/// The configuration of one runtime container. Its ID is that of its owner, which is a swarm task
/// or a standalone (`docker run`) container.
#[derive(Clone, Debug)]
pub struct ContainerConfig {
    /// The owner: a swarm task or a standalone (`docker run`) container.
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
    /// Volumes to populate from the image if they are empty.
    pub filled: Vec<Fill>,
    /// The generic resources, as (kind, name), whose CDI devices the container gets if the node has
    /// them.
    pub reserved: Vec<(String, String)>,
}

/// A request to copy the image's files into a volume, if the mounted directory is empty.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Fill {
    /// The directory in the image.
    pub target: String,
    /// The volume's name, for messages.
    pub name: String,
    /// The volume's directory on this node. Its sibling with the extension `fill` is used for
    /// temporary files.
    pub volume: PathBuf,
    /// The mounted directory within the volume; empty for the whole volume.
    pub sub_path: String,
}

impl Fill {
    /// Returns the request for `mount`, whose volume `name` is at `volume`.
    #[must_use]
    pub fn new(mount: &Mount, name: &str, volume: PathBuf) -> Self {
        Self {
            target: mount.target.clone(),
            name: name.to_owned(),
            volume,
            sub_path: mount.sub_path.clone(),
        }
    }
}

/// A read-only, in-memory file of a container: a secret or a config.
#[derive(Clone)]
pub struct ContainerFile {
    /// Absolute path in the container, or a [variable](swarm_proto::secret_env::target).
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

/// A container that exists on this node, with its current state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Container {
    /// The owner: a swarm task or a standalone (`docker run`) container.
    pub owner: Owner,
    /// The current lifecycle state.
    pub state: ContainerState,
    /// The stop grace period that the container was created with, or the default if none was saved
    /// on disk.
    pub stop_grace: Duration,
    /// Whether the host went down while the container may have been running. Its exit status then
    /// says nothing about its program.
    pub interrupted: bool,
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
