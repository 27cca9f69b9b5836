//! Read-only views of containers, exec instances, volumes and networks, for API responses.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use swarm_proto::ContainerId;
use swarm_proto::v1::{BridgeNetwork, Container, ContainerPhase, Task, Volume};
use swarm_sys::owner::Owner;

use crate::tasks::expanded::EnvTemplate;

/// A snapshot of a container.
#[derive(Clone, Debug)]
pub struct ContainerView {
    /// The key that identifies the container in the runtime: a task ID or a standalone container
    /// ID.
    pub owner: Owner,
    /// Docker ID: 64 hex digits.
    pub docker_id: String,
    /// The container's record. Its mounts include anonymous volumes and those from
    /// `--volumes-from`.
    pub container: Arc<Container>,
    /// The container's task; `None` for a standalone container.
    pub task: Option<Arc<Task>>,
    /// The task's environment template, if its variables have placeholders: see [`Self::env`].
    pub env_template: Option<Arc<EnvTemplate>>,
    /// Whether the container's task has passed its health check, or has none.
    pub is_task_healthy: bool,
}

impl ContainerView {
    /// Returns the environment variables, with a task's templates expanded (2 MiB at most).
    #[must_use]
    pub fn env(&self) -> Vec<String> {
        let expanded = self.env_template.as_ref().and_then(|env| env.expand().ok());
        let stored = || self.container.spec.as_ref().map(|spec| spec.env.clone());
        expanded.or_else(stored).unwrap_or_default()
    }

    /// Returns the hostname that the container has unless its spec sets one.
    #[must_use]
    pub fn default_hostname(&self) -> Cow<'_, str> {
        match &self.task {
            Some(task) => task.default_hostname(),
            None => self.docker_id.get(..12).unwrap_or_default().into(),
        }
    }

    /// Whether the container runs, or has run, under this default hostname.
    #[must_use]
    pub fn has_default_hostname(&self, hostname: &str) -> bool {
        self.container.spec.iter().all(|it| it.hostname.is_empty())
            && self.default_hostname() == hostname
    }

    /// Returns the lifecycle phase.
    #[must_use]
    pub fn phase(&self) -> ContainerPhase {
        self.container
            .progress
            .as_ref()
            .map_or(ContainerPhase::Created, |progress| progress.phase())
    }

    /// Whether the main process exists: the container is running or paused.
    #[must_use]
    pub fn is_running(&self) -> bool {
        matches!(
            self.phase(),
            ContainerPhase::Running | ContainerPhase::Paused
        )
    }
}

/// A link (`--link`) on the default bridge, between two containers that exist.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LinkView {
    /// The name of the container that has the link.
    pub parent: String,
    /// The name of the linked container.
    pub child: String,
    /// The name by which the parent knows the child.
    pub alias: String,
}

/// How a container ended.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Ended {
    /// Its exit code.
    pub code: i32,
    /// The reason why the wait was aborted; empty if the container exited.
    pub error: String,
}

/// A snapshot of an exec instance, which may have ended.
#[derive(Clone, Debug, PartialEq)]
pub struct ExecView {
    /// Exec ID: 64 hex digits.
    pub id: String,
    /// `docker_id` of its container.
    pub container: String,
    /// The client's request as JSON.
    pub docker_config: String,
    /// Program and arguments.
    pub command: Vec<String>,
    /// Whether the process has a terminal.
    pub tty: bool,
    /// The user to run as; empty = the container's user.
    pub user: String,
    /// Whether the process is running.
    pub running: bool,
    /// Exit code; `None` until the process has ended.
    pub exit_code: Option<i32>,
    /// PID; 0 until known.
    pub pid: i32,
}

/// A volume.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct VolumeView {
    /// The stored record, without the secret identity.
    pub volume: Volume,
    /// Path of its data on this node; empty if its plugin does not tell.
    pub path: PathBuf,
    /// Whether its directory has vanished.
    pub missing: bool,
    /// Its state if that is not the ordinary one, and the details from its plugin.
    pub status: BTreeMap<String, serde_json::Value>,
    /// Containers that use it, running or not.
    pub used_by: Vec<ContainerId>,
}

/// The driver of a node-local network.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NetworkDriver {
    /// A Linux bridge: "bridge".
    Bridge,
    /// Host networking: "host".
    Host,
    /// No networking: "null", the driver of the network "none".
    Null,
}

/// A node-local network.
#[derive(Clone, Debug)]
pub struct NetworkView {
    /// The driver.
    pub driver: NetworkDriver,
    /// Docker ID: 64 hex digits.
    pub docker_id: String,
    /// The stored record, including its address pool.
    pub network: BridgeNetwork,
    /// The running containers that are connected to it.
    pub containers: Vec<ContainerView>,
}

/// The result of a prune request.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Pruned {
    /// The `docker_id`s or names of the removed objects.
    pub removed: Vec<String>,
    /// Disk space reclaimed, in bytes.
    pub reclaimed: u64,
}
