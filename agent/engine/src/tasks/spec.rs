//! The container spec, labels and volume names of a task. Pure.

use sha2::{Digest as _, Sha256};
use swarm_proto::names::task_name;
use swarm_proto::v1::{ContainerSpec, Mount, MountType, Task};
use swarm_proto::validate::Invalid;

use crate::etc_files::HostEntryError;

/// Why a task's spec does not describe a container that this node can create.
#[derive(Clone, Debug, thiserror::Error)]
pub enum SpecError {
    /// The task with this ID runs no container.
    #[error("task {0} has no container spec")]
    NoContainer(String),
    /// A template is invalid, or too large once it is expanded.
    #[error(transparent)]
    Template(#[from] Invalid),
    /// The managers have allocated no address.
    #[error("task {task} has no address on network {network}")]
    NoAddress {
        /// The task's ID.
        task: String,
        /// The network's ID.
        network: String,
    },
    /// A DNS server is not given by its address.
    #[error("DNS server {0:?} is not an IP address")]
    DnsServer(String),
    /// An entry for /etc/hosts cannot be used.
    #[error(transparent)]
    HostEntry(#[from] HostEntryError),
    /// The task would reach out of a rehearsal in this way.
    #[error("a rehearsal runs no task that {0}")]
    NotIsolated(String),
}

/// The part of the spec that describes the container.
///
/// # Errors
/// Fails if the task has no container spec.
pub fn container_spec(task: &Task) -> Result<&ContainerSpec, SpecError> {
    task.container()
        .ok_or_else(|| SpecError::NoContainer(task.id.clone()))
}

/// Returns the labels by which Docker clients find a service's containers.
pub fn labels(task: &Task) -> [(String, String); 6] {
    let service = task.service_annotations.as_ref();
    let service = service.map_or_else(String::new, |service| service.name.clone());
    [
        ("node.id", task.node_id.clone()),
        ("service.id", task.service_id.clone()),
        ("service.name", service),
        ("task", String::new()),
        ("task.id", task.id.clone()),
        ("task.name", task_name(task)),
    ]
    .map(|(key, value)| (format!("com.docker.swarm.{key}"), value))
}

/// Returns the mount of an anonymous volume at a path that the image declares with `VOLUME`.
#[must_use]
pub fn image_volume_mount(path: &str) -> Mount {
    Mount {
        r#type: MountType::Volume.into(),
        target: path.to_owned(),
        ..Mount::default()
    }
}

/// Returns the name of the anonymous volume that the task with this ID has at `target`.
#[must_use]
pub fn anonymous_name(task_id: &str, target: &str) -> String {
    hex::encode(Sha256::digest(format!("{task_id} {target}")))
}

/// Returns the name of a mount's volume. An anonymous volume gets a name unique to the task.
pub(crate) fn volume_name(task: &Task, mount: &Mount) -> String {
    match mount.source.as_str() {
        "" => anonymous_name(&task.id, &mount.target),
        name => name.to_owned(),
    }
}
