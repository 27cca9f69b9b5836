//! PID and IPC namespaces that a container shares with another one (`--pid container:NAME`).

use swarm_proto::id::docker_id;
use swarm_proto::v1::{Container, HostOptions};

use crate::error::ContainerError;
use crate::registry::Registry;
use crate::view::ContainerView;

/// The prefix of a mode that refers to another container.
const PREFIX: &str = "container:";

/// Replaces the references to other containers with their IDs. They need not be running yet.
pub(crate) fn resolve(registry: &Registry, host: &mut HostOptions) -> Result<(), ContainerError> {
    for mode in [&mut host.pid_mode, &mut host.ipc_mode] {
        if let Some(other) = mode.strip_prefix(PREFIX).filter(|other| !other.is_empty()) {
            let other = registry.find(other);
            let other = other.map_err(|error| ContainerError::invalid(error.message))?;
            *mode = format!("{PREFIX}{}", other.container.id);
        }
    }
    Ok(())
}

/// Removes the references to other containers, for a configuration that starts no process.
pub(crate) fn unshare(host: &mut HostOptions) {
    for mode in [&mut host.pid_mode, &mut host.ipc_mode] {
        if mode.strip_prefix(PREFIX).is_some_and(|id| !id.is_empty()) {
            mode.clear();
        }
    }
}

/// Checks that the container can join the namespaces of the other containers now.
pub(crate) fn check(registry: &Registry, container: &Container) -> Result<(), ContainerError> {
    let Some(host) = &container.host else {
        return Ok(());
    };
    if let Some(id) = host.pid_mode.strip_prefix(PREFIX) {
        running_donor(registry, "PID", id)?;
    }
    if let Some(id) = host.ipc_mode.strip_prefix(PREFIX) {
        let donor = running_donor(registry, "IPC", id)?;
        let donor_host = donor.container.host.as_ref();
        if donor_host.is_none_or(|host| matches!(host.ipc_mode.as_str(), "" | "private" | "none")) {
            return Err(ContainerError::failed(format!(
                "failed to join IPC namespace: container {}: non-shareable IPC (hint: use IpcMode:shareable for the donor container)",
                donor.docker_id
            )));
        }
    }
    Ok(())
}

/// Finds the container whose namespace is to be joined, and fails unless it is running.
fn running_donor(
    registry: &Registry,
    namespace: &str,
    id: &str,
) -> Result<ContainerView, ContainerError> {
    let failed = |reason: String| {
        ContainerError::failed(format!("failed to join {namespace} namespace: {reason}"))
    };
    let shown = docker_id(id);
    match registry.find(id) {
        Ok(donor) if donor.is_running() => Ok(donor),
        Ok(_) => Err(failed(format!("container {shown} is not running")).temporary()),
        Err(_) => Err(failed(format!("No such container: {shown}"))),
    }
}
