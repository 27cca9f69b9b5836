//! Changes to a container's configuration: name, limits and networks.

use swarm_proto::ContainerId;
use swarm_proto::v1::{Container, ContainerEndpoint, ContainerPhase, ContainerProgress};

use crate::connect::{attach, is_on_cluster_network, replace_network};
use crate::endpoints::set_endpoint;
use crate::error::ContainerError;
use crate::link::Link;
use crate::links::linked;
use crate::reattach::reattach;
use crate::request::{Change, UpdateContainer};
use crate::sandbox::{
    Mode, attachments_of, container_config, mode, owner, record_sandbox, resources,
};
use crate::shared::Shared;
use crate::steps::{runtime_error, sandbox_of};

/// Applies a change to the container's record, and to the container itself if it is running.
/// Returns the new record.
pub(crate) async fn change(
    shared: &Shared,
    mut container: Container,
    change: Change,
) -> Result<Container, ContainerError> {
    let progress = container.progress.as_ref();
    let phase = progress.map_or(ContainerPhase::Created, ContainerProgress::phase);
    let runs = matches!(phase, ContainerPhase::Running | ContainerPhase::Paused);
    match change {
        Change::Rename(name) => {
            let before = std::mem::replace(&mut container.name, name);
            if runs {
                renew_sandbox(shared, &mut container).await?;
            }
            shared.emit(&container, "rename", &[("oldName", format!("/{before}"))]);
        }
        Change::Update(update) => {
            apply(&mut container, update)?;
            // The runtime also validates the limits of a container that is not running.
            let host = container.host.clone().unwrap_or_default();
            let limits = host.limits.unwrap_or_default();
            let resources = resources(&container);
            let owner = owner(&container);
            let updated = shared.runtime.update(&owner, &resources, &limits).await;
            updated.map_err(runtime_error)?;
            shared.emit(&container, "update", &[]);
        }
        Change::Connect(endpoint) => {
            connect(shared, &mut container, endpoint, runs)?;
            if runs {
                renew_sandbox(shared, &mut container).await?;
            }
        }
        Change::Reattach { lost, may_move } => {
            if runs && reattach(shared, &mut container, &lost, may_move).await? {
                renew_sandbox(shared, &mut container).await?;
            }
        }
        Change::RememberBridge { id, name } => {
            // A container that has started meanwhile makes the removal fail.
            if !runs {
                replace_network(container.networking.get_or_insert_default(), &id, &name);
            }
        }
        Change::LeaveSwarm => {
            let networking = container.networking.get_or_insert_default();
            networking
                .endpoints
                .retain(|one| !is_on_cluster_network(one));
            if runs {
                renew_sandbox(shared, &mut container).await?;
            }
        }
        Change::Unlink(alias) => {
            unlink(&mut container, &alias)?;
            if runs {
                renew_sandbox(shared, &mut container).await?;
            }
        }
        Change::Disconnect { network, force } => {
            if disconnect(shared, &mut container, &network, force, runs)? && runs {
                renew_sandbox(shared, &mut container).await?;
            }
        }
    }
    Ok(container)
}

/// Removes the links with this alias from the container's record.
fn unlink(container: &mut Container, alias: &str) -> Result<(), ContainerError> {
    let networking = container.networking.get_or_insert_default();
    let all = networking.endpoints.iter_mut().map(|one| &mut one.links);
    let gone = all.flat_map(|links| links.extract_if(.., |link| Link::parse(link).alias == alias));
    if gone.count() == 0 {
        return Err(ContainerError::not_found(format!(
            "No such link: /{}/{alias}",
            container.name
        )));
    }
    Ok(())
}

/// Removes a network from the container's record. Returns whether the record has changed.
fn disconnect(
    shared: &Shared,
    container: &mut Container,
    network: &str,
    force: bool,
    runs: bool,
) -> Result<bool, ContainerError> {
    require_own_sandbox(container)?;
    let id = owner(container).to_string();
    let endpoints = &mut container.networking.get_or_insert_default().endpoints;
    if let Some(place) = endpoints.iter().position(|one| one.network_id == network) {
        endpoints.remove(place);
        return Ok(true);
    }
    let network = shared.networks.get(network);
    // With `force`, disconnecting from a network that no longer exists succeeds.
    if force && network.is_none() {
        return Ok(false);
    }
    // Clients match both of Docker's texts.
    let the = if runs { "" } else { "the " };
    Err(ContainerError::forbidden(format!(
        "container {} is not connected to {the}network {}",
        swarm_proto::id::docker_id(&id),
        network.unwrap_or_default().name
    )))
}

/// Adds an endpoint to the record. Only a container that is not running can replace one.
fn connect(
    shared: &Shared,
    container: &mut Container,
    endpoint: ContainerEndpoint,
    runs: bool,
) -> Result<(), ContainerError> {
    require_own_sandbox(container)?;
    let name = &container.name;
    let networking = container.networking.get_or_insert_default();
    let network = &shared.networks.name_of(&endpoint);
    let mut endpoints = networking.endpoints.iter();
    if runs && endpoints.any(|one| one.network_id == endpoint.network_id) {
        return Err(if is_on_cluster_network(&endpoint) {
            ContainerError::conflict(format!("{name} is already attached to network {network}"))
        } else {
            ContainerError::forbidden(format!(
                "endpoint with name {name} already exists in network {network}"
            ))
        });
    }
    if !runs && !network.is_empty() {
        // An endpoint from before the network existed refers to it by name.
        replace_network(networking, network, &endpoint.network_id);
    }
    set_endpoint(networking, endpoint);
    Ok(())
}

/// Fails unless the container has its own network namespace, as `docker network connect` and
/// `disconnect` require.
fn require_own_sandbox(container: &Container) -> Result<(), ContainerError> {
    let text = match mode(container.networking.as_ref()) {
        Mode::Own => return Ok(()),
        Mode::Host => {
            "container cannot be disconnected from host network or connected to another network"
        }
        Mode::Of(_) => {
            "container sharing network namespace with another container or host cannot be connected to any other network"
        }
    };
    Err(ContainerError::invalid(text))
}

async fn renew_sandbox(shared: &Shared, container: &mut Container) -> Result<(), ContainerError> {
    let known = linked(&shared.registry, container, false)?.spec;
    attach(shared, container).await?;
    if mode(container.networking.as_ref()) != Mode::Own {
        return Ok(());
    }
    let sandbox = sandbox_of(shared, container).await?;
    let networking = container.networking.get_or_insert_default();
    record_sandbox(networking, &sandbox);
    let id = ContainerId::from(&container.id);
    shared.attachments.keep(&id, &attachments_of(container));
    let progress = container.progress.as_ref();
    shared
        .attachments
        .report_running(&id, progress.map_or(0, |progress| progress.pid));
    let linked = Container {
        spec: known,
        ..container.clone()
    };
    let config = container_config(&linked, Vec::new(), Ok((&linked, &sandbox)))?;
    let renewed =
        shared
            .runtime
            .update_dns_files(&config.owner, Some(config.etc_hosts), config.resolv_conf);
    renewed.await.map_err(runtime_error)
}

/// Rejects new limits that contradict those that the container has already.
fn check_conflicts(container: &Container, update: &UpdateContainer) -> Result<(), ContainerError> {
    let old = container.resources.and_then(|old| old.limits);
    let new = update.resources.and_then(|new| new.limits);
    let (old, new) = (old.unwrap_or_default(), new.unwrap_or_default());
    let old_more = container.host.as_ref().and_then(|host| host.limits.clone());
    let old_more = old_more.unwrap_or_default();
    let new_more = update.limits.clone().unwrap_or_default();
    for (new, name, old, other) in [
        (
            new.nano_cpus,
            "Nano CPUs",
            old_more.cpu_period,
            "CPU Period",
        ),
        (new.nano_cpus, "Nano CPUs", old_more.cpu_quota, "CPU Quota"),
        (new_more.cpu_period, "CPU Period", old.nano_cpus, "NanoCPUs"),
        (new_more.cpu_quota, "CPU Quota", old.nano_cpus, "NanoCPUs"),
    ] {
        if new > 0 && old > 0 {
            return Err(ContainerError::conflict(format!(
                "Conflicting options: {name} cannot be updated as {other} has already been set"
            )));
        }
    }
    if new_more.memory_swap == 0 && (1..new.memory_bytes).contains(&old_more.memory_swap) {
        return Err(ContainerError::conflict(
            "Memory limit should be smaller than already set memoryswap limit, update the memoryswap at the same time",
        ));
    }
    Ok(())
}

/// Copies the non-zero fields of `update` into the record.
fn apply(container: &mut Container, update: UpdateContainer) -> Result<(), ContainerError> {
    fn set(old: &mut i64, new: i64) {
        if new != 0 {
            *old = new;
        }
    }
    if let Some(rule) = update.restart {
        if container.auto_remove && rule.when != 0 {
            let text =
                "Restart policy cannot be updated because AutoRemove is enabled for the container";
            return Err(ContainerError::conflict(text));
        }
        container.restart = Some(rule);
    }
    check_conflicts(container, &update)?;
    if let Some(new) = update.resources {
        let resources = container.resources.get_or_insert_default();
        set(&mut resources.pids_limit, new.pids_limit);
        for (old, new) in [
            (&mut resources.limits, new.limits),
            (&mut resources.reservations, new.reservations),
        ] {
            if let Some(new) = new {
                let old = old.get_or_insert_default();
                set(&mut old.nano_cpus, new.nano_cpus);
                set(&mut old.memory_bytes, new.memory_bytes);
            }
        }
    }
    if let Some(new) = update.limits {
        let host = container.host.get_or_insert_default();
        let limits = host.limits.get_or_insert_default();
        set(&mut limits.cpu_shares, new.cpu_shares);
        set(&mut limits.cpu_period, new.cpu_period);
        set(&mut limits.cpu_quota, new.cpu_quota);
        set(&mut limits.memory_swap, new.memory_swap);
        set(&mut limits.memory_reservation, new.memory_reservation);
        set(&mut limits.blkio_weight, new.blkio_weight);
        for (old, new) in [
            (&mut limits.cpuset_cpus, new.cpuset_cpus),
            (&mut limits.cpuset_mems, new.cpuset_mems),
        ] {
            if !new.is_empty() {
                *old = new;
            }
        }
    }
    if let Some(config) = update.docker_config {
        container.docker_config = config;
    }
    Ok(())
}
