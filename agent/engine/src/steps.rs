//! The lifecycle steps of a standalone container that touch volumes, data plane and runtime.

use std::collections::BTreeSet;

use swarm_network::{NetworkError, Sandbox};
use swarm_proto::ContainerId;
use swarm_proto::cause::of_start_error;
use swarm_proto::id::docker_id;
use swarm_proto::v1::{Container, ContainerNetworking, Mount, MountType};
use swarm_runtime::RuntimeError;
use swarm_runtime::timing::KILL_TIMEOUT;
use swarm_sys::owner::Owner;
use swarm_sys::retry::pause;
use tokio_util::sync::CancellationToken;

use crate::connect::{attach, find_networks};
use crate::error::ContainerError;
use crate::host_files::HostFiles;
use crate::links::linked;
use crate::machine::StopParams;
use crate::networks::network_error;
use crate::sandbox::{
    Mode, container_config, mode, owner, record_sandbox, sandbox_spec, stop_grace,
};
use crate::shared::Shared;
use crate::tasks::volumes::make_source;
use crate::{namespaces, port_ranges, volume_removal};

/// Number of attempts to remove a sandbox or container.
const ATTEMPTS: u32 = 4;

/// Converts a runtime error to the matching Docker API error.
pub(crate) fn runtime_error(error: RuntimeError) -> ContainerError {
    let (text, cause) = (error.to_string(), error.cause());
    let error = match error {
        RuntimeError::NoSuchImage { image } => {
            ContainerError::not_found(format!("No such image: {image}"))
        }
        RuntimeError::InvalidConfig(_) => ContainerError::invalid(text),
        RuntimeError::ServiceDown(_) => ContainerError::invalid(text).temporary(),
        RuntimeError::NotFound(_) | RuntimeError::NoSuchPath(_) => ContainerError::not_found(text),
        RuntimeError::Conflict(_) => ContainerError::conflict(text),
        RuntimeError::Pull { .. } | RuntimeError::Create(..) | RuntimeError::Failed { .. } => {
            ContainerError::failed(text)
        }
    };
    error.with_cause(cause)
}

/// Prepares and starts a container. Returns its networking state and PID.
///
/// # Errors
/// On failure, releases all resources and returns the error with Docker's exit code (0 if none).
pub(crate) async fn launch(
    shared: &Shared,
    container: &Container,
) -> Result<(ContainerNetworking, i32), (i32, ContainerError)> {
    let launched = try_launch(shared, container).await;
    if launched.is_err() {
        let id = ContainerId::from(&container.id);
        release(shared, &owner(container), &id).await;
    }
    launched
}

async fn try_launch(
    shared: &Shared,
    container: &Container,
) -> Result<(ContainerNetworking, i32), (i32, ContainerError)> {
    let own = |error| (0, error);
    namespaces::check(&shared.registry, container).map_err(own)?;
    let mounts = ready_mounts(shared, container).await.map_err(own)?;
    let mut networking = container.networking.clone().unwrap_or_default();
    shared.host_resolver_used.notify_one();
    let config = match mode(Some(&networking)) {
        Mode::Own => {
            let mut placed = container.clone();
            find_networks(shared, &mut placed).await.map_err(own)?;
            attach(shared, &mut placed).await.map_err(own)?;
            let sandbox = sandbox_of(shared, &placed).await.map_err(own)?;
            networking = placed.networking.clone().unwrap_or_default();
            record_sandbox(&mut networking, &sandbox);
            let linked = linked(&shared.registry, &placed, true).map_err(own)?;
            container_config(&linked, mounts, Ok((&linked, &sandbox)))
        }
        Mode::Host => container_config(container, mounts, Err(&HostFiles::read().await)),
        Mode::Of(other) => {
            let (other, sandbox) = sandbox_of_other(shared, &other).await.map_err(own)?;
            match &sandbox {
                Some(sandbox) => container_config(container, mounts, Ok((&other, sandbox))),
                None => container_config(container, mounts, Err(&HostFiles::read().await)),
            }
        }
    };
    let config = config.map_err(own)?;
    shared
        .runtime
        .prepare_start(&config)
        .await
        .map_err(start_error)?;
    let pid = shared
        .runtime
        .start(&config.owner)
        .await
        .map_err(start_error)?;
    let id = ContainerId::from(&container.id);
    shared.attachments.report_running(&id, pid);
    Ok((networking, pid))
}

/// Returns the container's own sandbox, creating or updating it if necessary. For a binding with a
/// range of host ports, tries one port after another.
pub(crate) async fn sandbox_of(
    shared: &Shared,
    container: &Container,
) -> Result<Sandbox, ContainerError> {
    let failed = |message: &str| format!("failed to set up container networking: {message}");
    let wanted = container
        .networking
        .as_ref()
        .map_or(&[][..], |one| &one.ports);
    let mut others = Vec::new();
    if wanted.iter().any(port_ranges::needs_choice) {
        for view in shared
            .registry
            .all()
            .iter()
            .filter(|view| view.is_running())
        {
            others.extend(
                view.container
                    .networking
                    .iter()
                    .flat_map(|one| one.ports.clone()),
            );
        }
    }
    let mut refused = BTreeSet::new();
    loop {
        let mut attempt = container.clone();
        let ports = &mut attempt.networking.get_or_insert_default().ports;
        port_ranges::choose(ports, &others, &refused).map_err(|port| {
            let (first, last) = (port.host_port, port.host_port_end);
            let text = format!("all ports are allocated in the range {first}-{last}");
            ContainerError::failed(failed(&text)).temporary()
        })?;
        let pairs = wanted.iter().zip(&*ports);
        let chosen = pairs.filter(|(wanted, _)| port_ranges::needs_choice(wanted));
        let chosen: Vec<u32> = chosen.map(|(_, port)| port.bound_port).collect();
        let spec = sandbox_spec(&attempt)?.ok_or_else(|| {
            ContainerError::failed("the container has no network namespace of its own")
        })?;
        match shared.dataplane.ensure_sandbox(&spec).await {
            Ok(sandbox) => return Ok(sandbox),
            Err(NetworkError::PortTaken { port, .. }) if chosen.contains(&port) => {
                refused.insert(port);
            }
            Err(NetworkError::PortTaken { port, program }) => {
                return Err(port_taken(container, port, &program));
            }
            Err(error) => return Err(network_error(error).map_message(failed)),
        }
    }
}

/// Returns the port conflict error in Docker's wording, because clients look for "port is already
/// allocated". Appends the program that holds the port, if known.
fn port_taken(container: &Container, port: u32, program: &str) -> ContainerError {
    let ports = container
        .networking
        .iter()
        .flat_map(|networking| &networking.ports);
    let address = ports
        .filter(|one| one.host_port == port)
        .map(|one| one.host_address.as_str())
        .find(|address| !address.is_empty());
    let address = match address.unwrap_or("0.0.0.0") {
        ipv6 if ipv6.contains(':') => format!("[{ipv6}]"),
        ipv4 => ipv4.to_owned(),
    };
    let owner = match program {
        "" => String::new(),
        program => format!(" to {program}"),
    };
    ContainerError::failed(format!(
        "failed to set up container networking: driver failed programming external connectivity on endpoint {} ({}): Bind for {address}:{port} failed: port is already allocated{owner}",
        container.name,
        docker_id(&container.id),
    ))
    .temporary()
}

/// Looks up the target of `--network container:NAME`. Returns that container and its sandbox, which
/// is `None` if the container uses host networking.
async fn sandbox_of_other(
    shared: &Shared,
    other: &ContainerId,
) -> Result<(Container, Option<Sandbox>), ContainerError> {
    let found = shared.registry.find(other).map_err(|error| {
        ContainerError::failed(format!("joining network namespace of container: {error}"))
    })?;
    let not_running = || {
        let id = &found.docker_id;
        let text = format!("cannot join network of a non running container: {id}");
        ContainerError::conflict(text).temporary()
    };
    if !found.is_running() {
        return Err(not_running());
    }
    let mut other = (*found.container).clone();
    if let Some(spec) = other.spec.as_mut().filter(|it| it.hostname.is_empty()) {
        spec.hostname = found.default_hostname().into_owned();
    }
    let sandbox = match mode(other.networking.as_ref()) {
        // A task's sandbox is the agent's: setting it up as a container's would cut it off.
        Mode::Own if found.task.is_some() => {
            let sandbox = shared.dataplane.sandbox(&found.owner).await;
            Some(sandbox.ok_or_else(not_running)?)
        }
        Mode::Own => Some(sandbox_of(shared, &other).await?),
        Mode::Host => None,
        Mode::Of(_) => {
            let text = "cannot join the network of a container that itself uses another container's network";
            return Err(ContainerError::invalid(text));
        }
    };
    Ok((other, sandbox))
}

/// Prepares all mounts for the runtime, turning volumes into bind mounts.
async fn ready_mounts(
    shared: &Shared,
    container: &Container,
) -> Result<Vec<Mount>, ContainerError> {
    let id = ContainerId::from(&container.id);
    let mut mounts = container.spec.clone().unwrap_or_default().mounts;
    for mount in &mut mounts {
        match mount.r#type() {
            MountType::Volume => {
                let path = shared.volumes.acquire_standalone(mount, &id).await?;
                mount.source = path.to_string_lossy().into_owned();
                mount.set_type(MountType::Bind);
            }
            MountType::Bind => make_source(mount).await?,
            MountType::Tmpfs => {}
        }
    }
    Ok(mounts)
}

/// Maps a start failure to the exit code and message that Docker clients expect.
fn start_error(error: RuntimeError) -> (i32, ContainerError) {
    let error = runtime_error(error);
    // Docker also has these codes for system errors of other steps, which Go prints in lower case.
    let of_system = || of_start_error(&error.message.to_lowercase()).exit_code();
    let code = error.cause.exit_code().or_else(of_system);
    let error = error.map_message(|cause| format!("failed to create task for container: {cause}"));
    match code {
        None => (0, error),
        Some(code) => (
            code.into(),
            ContainerError::invalid(error.message).with_cause(error.cause),
        ),
    }
}

/// Stops a container. Returns only on failure: when the container exits, the driver drops this
/// future.
pub(crate) async fn stop(
    shared: &Shared,
    container: &Container,
    how: StopParams,
    paused: bool,
) -> ContainerError {
    let owner = owner(container);
    let grace = how.grace.unwrap_or_else(|| stop_grace(container));
    if how.signal.is_none() && !paused {
        match shared.runtime.stop(&owner, grace).await {
            // Never return: `Action::Watch` reports the exit.
            Ok(_) => return std::future::pending().await,
            Err(error) => tracing::warn!(%error, "cannot stop the container gracefully"),
        }
    } else {
        let spec = container.spec.as_ref();
        let own = spec.and_then(|spec| swarm_proto::signal::parse(&spec.stop_signal));
        let signal = how.signal.or(own).unwrap_or(libc::SIGTERM);
        let sent = shared.runtime.kill(&owner, signal).await;
        if paused && let Err(error) = shared.runtime.unpause(&owner).await {
            tracing::warn!(%error, "cannot unpause the container to stop it");
        }
        match sent {
            // A duration beyond the timer's range sleeps forever.
            Ok(()) => tokio::time::sleep(grace).await,
            Err(error) => tracing::debug!(%error, "cannot send the stop signal to the container"),
        }
    }
    let killed = shared.runtime.kill(&owner, libc::SIGKILL).await;
    tokio::time::sleep(KILL_TIMEOUT).await;
    let why = killed
        .err()
        .map_or_else(String::new, |error| format!(": {error}"));
    ContainerError::failed(format!(
        "tried to kill container, but did not receive an exit event within {} seconds{why}",
        KILL_TIMEOUT.as_secs()
    ))
}

/// Releases the resources of a running container: sandbox, attachments and volume mounts.
pub(crate) async fn release(shared: &Shared, owner: &Owner, id: &ContainerId) {
    if let Err(error) = remove_sandbox(shared, owner).await {
        tracing::warn!(%error, "cannot remove the sandbox of an exited container");
    }
    shared.attachments.keep(id, &BTreeSet::new());
    shared.volumes.release(id).await;
}

async fn remove_sandbox(shared: &Shared, owner: &Owner) -> Result<(), ContainerError> {
    let never = CancellationToken::new();
    let mut attempt = 0;
    loop {
        let removed = shared.dataplane.remove_sandbox(owner).await;
        attempt += 1;
        match removed {
            Err(error) if attempt < ATTEMPTS => {
                tracing::info!(%error, "cannot remove the network sandbox; retrying")
            }
            removed => return removed.map_err(network_error),
        }
        pause(attempt, &never).await;
    }
}

/// Removes a container with its files and record, and its anonymous volumes if `volumes` is set.
pub(crate) async fn remove(
    shared: &Shared,
    container: &Container,
    volumes: bool,
) -> Result<(), ContainerError> {
    let owner = owner(container);
    remove_sandbox(shared, &owner).await?;
    let id = ContainerId::from(&container.id);
    let never = CancellationToken::new();
    let mut attempt = 0;
    loop {
        attempt += 1;
        match shared.runtime.remove(&owner).await {
            Ok(()) | Err(RuntimeError::NotFound(_)) => break,
            Err(error) if attempt < ATTEMPTS => {
                tracing::info!(%error, "cannot remove the container; retrying")
            }
            Err(error) => return Err(runtime_error(error)),
        }
        pause(attempt, &never).await;
    }
    volume_removal::release(shared, &id).await;
    if volumes {
        let unnamed = volume_removal::unnamed_volumes(container);
        volume_removal::remove_anonymous(shared, &unnamed, &id).await;
    }
    shared.store.remove(&id).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stopped_host_service_is_a_temporary_cause() {
        let is_temporary = |error| start_error(error).1.is_temporary;
        assert!(is_temporary(RuntimeError::ServiceDown("journald".into())));
        assert!(!is_temporary(RuntimeError::InvalidConfig("option".into())));
    }
}
