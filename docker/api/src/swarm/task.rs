//! Tasks.

use std::collections::BTreeMap;

use serde::Serialize;
use swarm_proto::id::docker_id;
use swarm_proto::task_state;
use swarm_proto::v1::{self, TaskState};
use swarm_text::escape;

use super::endpoint::PortConfig;
use super::meta::{DriverName, Meta, Version};
use super::network::{IpamConfig, driver_options, subnets};
use super::resources::{DiscreteResource, GenericResource, NamedResource};
use super::shown;
use super::task_spec::TaskSpec;
use crate::serialize::is_default;
use crate::time::time;

/// A task.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct Task {
    #[serde(flatten)]
    pub meta: Meta,
    pub labels: BTreeMap<String, String>,
    pub spec: TaskSpec,
    #[serde(rename = "ServiceID", skip_serializing_if = "is_default")]
    pub service_id: String,
    #[serde(skip_serializing_if = "is_default")]
    pub slot: u64,
    #[serde(rename = "NodeID", skip_serializing_if = "is_default")]
    pub node_id: String,
    pub status: TaskStatus,
    pub desired_state: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub job_iteration: Option<Version>,
    #[serde(skip_serializing_if = "is_default")]
    pub networks_attachments: Vec<NetworkAttachment>,
    #[serde(skip_serializing_if = "is_default")]
    pub generic_resources: Vec<GenericResource>,
}

impl Task {
    /// Converts a task. `networks` holds the networks that it may be attached to, by ID.
    #[must_use]
    pub fn new(task: &v1::Task, networks: &BTreeMap<String, v1::Network>) -> Self {
        let attachments = task.networks.iter().map(|attachment| NetworkAttachment {
            network: match networks.get(&attachment.network_id) {
                Some(network) => AttachedNetwork::Known(Box::new(network.into())),
                None => AttachedNetwork::Unknown {
                    id: attachment.network_id.clone(),
                },
            },
            addresses: attachment.addresses.clone(),
        });
        Self {
            meta: Meta::new(&task.id, task.meta.as_ref()),
            labels: BTreeMap::new(),
            spec: shown::task_spec(task),
            service_id: task.service_id.clone(),
            // Docker clients number a job's slots from 0, whereas the store numbers them from 1.
            slot: task.slot.saturating_sub(u64::from(task.run > 0)),
            node_id: task.node_id.clone(),
            status: TaskStatus::new(&task.id, &task.status.clone().unwrap_or_default()),
            desired_state: task_state::name(match task.shown_desired_state() {
                // Docker has one desired state for all tasks that wait to start.
                TaskState::Pending => TaskState::Ready,
                other => other,
            }),
            job_iteration: (task.run > 0).then_some(Version { index: task.run }),
            networks_attachments: attachments.collect(),
            generic_resources: generic_resources(task),
        }
    }
}

/// Returns the generic resources that are reserved for a task.
fn generic_resources(task: &v1::Task) -> Vec<GenericResource> {
    let units = task.reserved_resources().flat_map(|(kind, reserved)| {
        let units = reserved.split(',').filter(|unit| !unit.is_empty());
        units.map(move |unit| (kind.clone(), unit))
    });
    let resources = units.map(|(kind, unit)| match unit.parse() {
        Ok(value) => GenericResource {
            discrete_resource_spec: Some(DiscreteResource { kind, value }),
            ..GenericResource::default()
        },
        Err(_) => GenericResource {
            named_resource_spec: Some(NamedResource {
                kind,
                value: unit.to_owned(),
            }),
            ..GenericResource::default()
        },
    });
    resources.collect()
}

/// A task's observed state.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct TaskStatus {
    pub timestamp: String,
    pub state: &'static str,
    #[serde(skip_serializing_if = "is_default")]
    pub message: String,
    #[serde(skip_serializing_if = "is_default")]
    pub err: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub container_status: Option<ContainerStatus>,
    pub port_status: PortStatus,
}

/// The state of a task's container.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct ContainerStatus {
    #[serde(rename = "ContainerID")]
    pub container_id: String,
    #[serde(rename = "PID")]
    pub pid: i32,
    pub exit_code: i32,
}

/// The ports that a task publishes on its node.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct PortStatus {
    #[serde(skip_serializing_if = "is_default")]
    pub ports: Vec<PortConfig>,
}

impl TaskStatus {
    fn new(task_id: &str, status: &v1::TaskStatus) -> Self {
        // A task has no container before the preparing state.
        let container = status
            .container
            .as_ref()
            .filter(|_| status.state() >= TaskState::Preparing);
        Self {
            timestamp: time(status.timestamp.as_ref()),
            state: task_state::name(status.state()),
            message: escape(&status.message).into_owned(),
            err: escape(error(status)).into_owned(),
            container_status: container.map(|container| ContainerStatus {
                container_id: docker_id(task_id),
                pid: container.pid,
                exit_code: container.exit_code,
            }),
            port_status: PortStatus {
                ports: status.ports.iter().map(Into::into).collect(),
            },
        }
    }
}

/// Returns why a task failed or why it is waiting, or else a warning about its volumes.
fn error(status: &v1::TaskStatus) -> &str {
    match &status.reason {
        Some(reason) if status.err.is_empty() && status.state() < TaskState::Running => {
            &reason.message
        }
        _ if status.err.is_empty() => status.volume_warning().unwrap_or_default(),
        _ => &status.err,
    }
}

/// A task's addresses on one network.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct NetworkAttachment {
    pub network: AttachedNetwork,
    pub addresses: Vec<String>,
}

/// The network of an attachment.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[serde(untagged)]
pub enum AttachedNetwork {
    Known(Box<TaskNetwork>),
    /// The network was removed, or the user may not see it.
    Unknown {
        #[serde(rename = "ID")]
        id: String,
    },
}

/// A network in the form that Docker embeds in tasks, which differs from `network inspect`.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct TaskNetwork {
    #[serde(flatten)]
    pub meta: Meta,
    pub spec: TaskNetworkSpec,
    pub driver_state: DriverState,
    #[serde(rename = "IPAMOptions")]
    pub ipam_options: IpamOptions,
}

/// The spec of a [`TaskNetwork`].
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct TaskNetworkSpec {
    pub name: String,
    pub labels: BTreeMap<String, String>,
    pub driver_configuration: DriverName,
    #[serde(rename = "IPv6Enabled", skip_serializing_if = "is_default")]
    pub ipv6_enabled: bool,
    #[serde(skip_serializing_if = "is_default")]
    pub internal: bool,
    #[serde(skip_serializing_if = "is_default")]
    pub attachable: bool,
    #[serde(skip_serializing_if = "is_default")]
    pub ingress: bool,
    pub scope: &'static str,
}

/// The driver of a [`TaskNetwork`], with the options that the managers allocated.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct DriverState {
    pub name: String,
    pub options: BTreeMap<String, String>,
}

/// The subnets of a [`TaskNetwork`].
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct IpamOptions {
    pub driver: DriverName,
    pub configs: Vec<IpamConfig>,
}

impl From<&v1::Network> for TaskNetwork {
    fn from(network: &v1::Network) -> Self {
        let spec = network.spec.clone().unwrap_or_default();
        let v1::Annotations { name, labels } = spec.annotations.unwrap_or_default();
        Self {
            meta: Meta::new(&network.id, network.meta.as_ref()),
            spec: TaskNetworkSpec {
                name,
                labels,
                driver_configuration: DriverName {
                    name: spec.driver.clone(),
                },
                ipv6_enabled: spec.ipv6,
                internal: spec.internal,
                attachable: spec.attachable,
                ingress: spec.ingress,
                scope: "swarm",
            },
            driver_state: DriverState {
                name: spec.driver,
                options: driver_options(network),
            },
            ipam_options: IpamOptions {
                driver: DriverName {
                    name: "default".to_owned(),
                },
                configs: subnets(network),
            },
        }
    }
}
