//! Containers, volumes and networks as people ask for them.

use std::path::PathBuf;
use std::sync::Arc;

use swarm_proto::ContainerId;
use swarm_proto::v1::{BridgeNetwork, Container, ContainerPhase, Task, Volume};

use crate::owner::Owner;
use crate::tasks::expanded::EnvTemplate;

/// A container as it is now.
#[derive(Clone, Debug)]
pub struct ContainerView {
    /// Whose it is: what the runtime knows it by.
    pub owner: Owner,
    /// 64 hex digits.
    pub docker_id: String,
    /// All that is kept of it. In its spec, each volume and each mount of other containers is a mount.
    pub container: Arc<Container>,
    /// The task that it is of, if it is no person's own: the managers decide on it.
    pub task: Option<Arc<Task>>,
    /// The task's environment, if the one in the spec has placeholders: see [`Self::env`].
    pub env_template: Option<Arc<EnvTemplate>>,
}

impl ContainerView {
    /// Returns its environment variables. Expands those of a task, to at most 2 MiB.
    #[must_use]
    pub fn env(&self) -> Vec<String> {
        let expanded = self.env_template.as_ref().and_then(|env| env.expand().ok());
        let stored = || self.container.spec.as_ref().map(|spec| spec.env.clone());
        expanded.or_else(stored).unwrap_or_default()
    }

    /// How far it is.
    #[must_use]
    pub fn phase(&self) -> ContainerPhase {
        self.container
            .progress
            .as_ref()
            .map_or(ContainerPhase::Created, |progress| progress.phase())
    }

    /// Its first process is there: it runs, or is paused.
    #[must_use]
    pub fn is_running(&self) -> bool {
        matches!(
            self.phase(),
            ContainerPhase::Running | ContainerPhase::Paused
        )
    }
}

/// How a container ended.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Ended {
    /// Its exit code.
    pub code: i32,
    /// Why it could not be waited for any longer; empty if it ended.
    pub error: String,
}

/// A process in a container: also after its end, for a while.
#[derive(Clone, Debug, PartialEq)]
pub struct ExecView {
    /// 64 hex digits.
    pub id: String,
    /// `docker_id` of its container.
    pub container: String,
    /// As given.
    pub docker_config: String,
    /// Program and arguments.
    pub command: Vec<String>,
    /// It has a terminal.
    pub tty: bool,
    /// Other than the container's.
    pub user: String,
    /// It was started and has not ended.
    pub running: bool,
    /// `None` until it has ended.
    pub exit_code: Option<i32>,
    /// 0 until it is known.
    pub pid: i32,
}

/// A volume.
#[derive(Clone, Debug, PartialEq)]
pub struct VolumeView {
    /// As kept.
    pub volume: Volume,
    /// Where its files are on this node.
    pub path: PathBuf,
    /// Containers that name it, whether they run or not.
    pub used_by: Vec<ContainerId>,
}

/// What a network of this node's own is made with.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NetworkDriver {
    /// "bridge"
    Bridge,
    /// The node's own network: "host".
    Host,
    /// No network at all: "none", of driver "null".
    Null,
}

/// A network of this node's own.
#[derive(Clone, Debug)]
pub struct NetworkView {
    /// What it is.
    pub driver: NetworkDriver,
    /// 64 hex digits.
    pub docker_id: String,
    /// As kept, with the pool that it has.
    pub network: BridgeNetwork,
    /// Containers on it that run now.
    pub containers: Vec<ContainerView>,
}

/// What was removed because nobody used it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Pruned {
    /// `docker_id`s or names.
    pub removed: Vec<String>,
    /// Bytes.
    pub reclaimed: u64,
}
