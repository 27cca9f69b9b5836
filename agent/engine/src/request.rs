//! Parameters of requests about standalone containers.

use std::time::Duration;

use swarm_proto::v1::{
    Container, ContainerEndpoint, CpuMemoryOptions, ResourceRequirements, RestartRule,
};
use swarm_runtime::ExecConfig;

/// A container to create.
#[derive(Clone, Debug, Default)]
pub struct NewContainer {
    /// The container's record. Creation fills in `id`, `created_at`, `image_id`, `progress` and,
    /// if it is empty, `name`. Networks, volumes and other containers may be given by name.
    pub container: Container,
    /// Containers whose mounts the new container inherits: "NAME", "NAME:ro" or "NAME:rw".
    pub volumes_from: Vec<String>,
    /// The driver of the volumes for the image's `VOLUME`s; empty = local.
    pub volume_driver: String,
}

/// How to stop a container.
#[derive(Clone, Debug, Default)]
pub struct StopOptions {
    /// The signal to send, such as "SIGINT", "INT" or "2"; `None` = the container's stop signal.
    pub signal: Option<String>,
    /// Time until SIGKILL; `None` = the container's grace period, [`Duration::MAX`] = never.
    pub grace: Option<Duration>,
}

/// How to remove a container.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Remove {
    /// Kill the container if it is running.
    pub force: bool,
    /// Also remove its anonymous volumes.
    pub volumes: bool,
}

/// Changes to a container. A field that is `None` or zero keeps its current value. A PID limit or
/// CPU quota of -1 removes that limit.
#[derive(Clone, Debug, Default)]
pub struct UpdateContainer {
    /// Memory, CPU and PID limits.
    pub resources: Option<ResourceRequirements>,
    /// Further cgroup limits, such as CPU shares and swap.
    pub limits: Option<CpuMemoryOptions>,
    /// The new restart policy.
    pub restart: Option<RestartRule>,
    /// The new Docker API configuration, as JSON.
    pub docker_config: Option<String>,
}

/// The condition of a wait request.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum WaitUntil {
    /// The container is not running, which may already be true.
    #[default]
    NotRunning,
    /// The container exits, after the wait has begun.
    NextExit,
    /// The container is removed.
    Removed,
}

/// A process to run in a container.
#[derive(Clone, Debug, Default)]
pub struct NewExec {
    /// The process.
    pub config: ExecConfig,
    /// The client's request as JSON, which the exec inspect endpoint returns.
    pub docker_config: String,
}

/// A change to a container's configuration.
pub(crate) enum Change {
    /// The new name, which the caller has reserved.
    Rename(String),
    Update(UpdateContainer),
    /// The endpoint, with its network resolved to an ID.
    Connect(ContainerEndpoint),
    Disconnect {
        network: String,
        force: bool,
    },
    /// Request the attachments that the managers have lost. If `may_move` is set, the container may
    /// get new addresses or be disconnected from those networks.
    Reattach {
        lost: Vec<swarm_proto::TaskId>,
        may_move: bool,
    },
    /// Refer to this bridge by its name, because it is about to be removed.
    RememberBridge {
        id: String,
        name: String,
    },
    /// Leave all cluster networks in one step, because the node has left the swarm.
    LeaveSwarm,
    /// Remove the link with this alias.
    Unlink(String),
}
