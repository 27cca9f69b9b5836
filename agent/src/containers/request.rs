//! What people ask of their containers.

use std::time::Duration;

use swarm_proto::v1::{
    Container, ContainerEndpoint, CpuMemoryOptions, ResourceRequirements, RestartRule,
};

use crate::runtime::ExecConfig;

/// A container to make.
#[derive(Clone, Debug, Default)]
pub struct NewContainer {
    /// `id`, `created_at`, `image_id` and `progress` are filled in here; so is `name`, if it is empty. Networks, volumes and
    /// other containers may be given by name.
    pub container: Container,
    /// Containers whose mounts it gets, too: "NAME", "NAME:ro", "NAME:rw".
    pub volumes_from: Vec<String>,
}

/// How to stop a container.
#[derive(Clone, Debug, Default)]
pub struct StopOptions {
    /// "SIGINT", "INT", "2"; none = the container's own.
    pub signal: Option<String>,
    /// From the signal to SIGKILL; none = the container's own. [`Duration::MAX`] = never.
    pub grace: Option<Duration>,
}

/// How to remove a container.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Remove {
    /// Also if it runs: it is killed.
    pub force: bool,
    /// Its anonymous volumes go with it.
    pub volumes: bool,
}

/// What is to be different. `None` = as it is; so are fields that are 0.
#[derive(Clone, Debug, Default)]
pub struct UpdateContainer {
    /// Memory, processors and processes.
    pub resources: Option<ResourceRequirements>,
    /// The finer limits.
    pub limits: Option<CpuMemoryOptions>,
    /// The new rule.
    pub restart: Option<RestartRule>,
    /// The new `docker_config`.
    pub docker_config: Option<String>,
}

/// What a client waits for.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum WaitUntil {
    /// It does not run: at once, if it does not run now.
    #[default]
    NotRunning,
    /// It ends the next time.
    NextExit,
    /// It is gone.
    Removed,
}

/// A process to run in a container.
#[derive(Clone, Debug, Default)]
pub struct NewExec {
    /// The process.
    pub config: ExecConfig,
    /// As the client has asked, as JSON: told back when it asks.
    pub docker_config: String,
}

/// A change of a container that is not its life.
pub(crate) enum Change {
    /// The name is reserved.
    Rename(String),
    Update(UpdateContainer),
    /// With the network's ID.
    Connect(ContainerEndpoint),
    Disconnect {
        network: String,
        force: bool,
    },
    /// The managers have lost these attachments. If `may_move`, it may get other addresses or leave their networks.
    Reattach {
        lost: Vec<swarm_proto::TaskId>,
        may_move: bool,
    },
    /// Leaves all networks of the cluster in one step, since the node knows none of them any more.
    LeaveSwarm,
    /// By the name that the container has for the other one.
    Unlink(String),
}
