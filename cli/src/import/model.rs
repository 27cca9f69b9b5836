//! The fields that an import reads from Docker's swarm objects. Volumes, containers and images are
//! in [`swarm_docker_api::import`].

use std::collections::BTreeMap;

use serde::Deserialize;
use serde_json::Value;
use swarm_docker_api::swarm::file::FileSpec;

/// The networks that Docker creates by itself.
pub const BUILT_IN: [&str; 4] = ["bridge", "host", "none", "docker_gwbridge"];
/// The label of a Docker node that the way back has paused.
pub const PAUSED: &str = "swarm.import.paused";

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Node {
    #[serde(rename = "ID")]
    pub id: String,
    pub spec: NodeSpec,
    pub description: Value,
    pub status: NodeStatus,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct NodeSpec {
    pub labels: BTreeMap<String, String>,
    pub role: String,
    pub availability: String,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct NodeStatus {
    pub state: String,
    pub addr: String,
}

impl Node {
    pub fn hostname(&self) -> &str {
        self.description["Hostname"].as_str().unwrap_or(&self.id)
    }

    pub fn is_ready(&self) -> bool {
        self.status.state == "ready"
    }

    /// Whether Docker may start tasks on the node.
    pub fn takes_tasks(&self) -> bool {
        self.is_ready() && !matches!(self.spec.availability.as_str(), "pause" | "drain")
    }

    /// Returns the node as it is without a pause that an interrupted way back has left.
    pub fn unpaused(mut self) -> Self {
        if self.spec.labels.remove(PAUSED).is_some() && self.spec.availability == "pause" {
            "active".clone_into(&mut self.spec.availability);
        }
        self
    }
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Service {
    #[serde(rename = "ID")]
    pub id: String,
    /// Kept as JSON, so that fields unknown to us survive an update.
    pub spec: Value,
    pub endpoint: Value,
    pub update_status: Value,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Task {
    #[serde(rename = "ID")]
    pub id: String,
    #[serde(rename = "ServiceID")]
    pub service_id: String,
    #[serde(rename = "NodeID")]
    pub node_id: String,
    pub slot: u64,
    pub spec: Value,
    pub created_at: String,
    pub desired_state: String,
    pub status: Value,
    pub networks_attachments: Vec<Value>,
}

impl Task {
    pub fn state(&self) -> &str {
        self.status["State"].as_str().unwrap_or_default()
    }

    /// Whether the task has not ended yet.
    pub fn is_live(&self) -> bool {
        !matches!(
            self.state(),
            "complete" | "shutdown" | "failed" | "rejected" | "remove" | "orphaned"
        )
    }

    /// Whether the task runs, and Docker does not mean to stop it.
    pub fn is_serving(&self) -> bool {
        self.state() == "running" && self.desired_state == "running"
    }

    /// Returns the ID of the task's container, if its node has created one.
    pub fn container_id(&self) -> Option<&str> {
        self.status["ContainerStatus"]["ContainerID"]
            .as_str()
            .filter(|id| !id.is_empty())
    }

    /// Whether the task's container was started, and so may have written to its volumes.
    pub fn has_run(&self) -> bool {
        let has_started = matches!(
            self.state(),
            "starting" | "running" | "complete" | "shutdown" | "failed" | "orphaned"
        );
        has_started && self.container_id().is_some()
    }

    pub fn created(&self) -> jiff::Timestamp {
        self.created_at.parse().unwrap_or_default()
    }
}

/// A secret or a config.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct File {
    #[serde(rename = "ID")]
    pub id: String,
    pub created_at: String,
    pub spec: FileSpec,
}
