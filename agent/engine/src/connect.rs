//! Connects a starting container to its networks, and finds a network again by name if it was
//! removed and created again while the container was stopped.
//!
//! An endpoint on a cluster network records the network's name beside its ID. An endpoint on a
//! bridge has only the ID, so removing the bridge replaces that ID with the name. An endpoint on a
//! network that does not exist yet also has the name in place of the ID.

use swarm_proto::ContainerId;
use swarm_proto::id::random_id;
use swarm_proto::v1::{Container, ContainerEndpoint, ContainerNetworking};
use tonic::{Code, Status};

use crate::endpoints::{not_attached, resolve_network};
use crate::error::{ContainerError, ErrorKind};
use crate::sandbox::attach_request;
use crate::shared::Shared;

/// Returns the error that a start would run into because no manager can attach the container to its
/// cluster networks now. Returns `None` if one can, or the container has no such network.
pub(crate) fn missing_manager(shared: &Shared, container: &Container) -> Option<ContainerError> {
    let endpoint = endpoints(container).find(|one| is_on_cluster_network(one))?;
    let status = shared.attachments.check_leader().err()?;
    Some(attach_error(endpoint, &status))
}

/// Whether the container has an endpoint on a cluster network, attached or not.
pub(crate) fn uses_cluster_networks(container: &Container) -> bool {
    endpoints(container).any(is_on_cluster_network)
}

pub(crate) fn is_on_cluster_network(endpoint: &ContainerEndpoint) -> bool {
    !endpoint.network_name.is_empty()
}

pub(crate) fn endpoints(container: &Container) -> impl Iterator<Item = &ContainerEndpoint> {
    container.networking.iter().flat_map(|one| &one.endpoints)
}

/// Resolves each endpoint that refers to its network by name, because the network did not exist yet
/// or was a bridge that has been removed.
pub(crate) async fn find_networks(
    shared: &Shared,
    container: &mut Container,
) -> Result<(), ContainerError> {
    let local = endpoints(container).filter(|one| !is_on_cluster_network(one));
    let mut pending: Vec<ContainerEndpoint> = local.cloned().collect();
    pending.retain(|one| shared.networks.get(&one.network_id).is_none());
    for mut found in pending {
        let name = found.network_id.clone();
        match resolve_network(shared, &mut found).await {
            // The name must not match as the prefix of another network's ID.
            Ok(()) if shared.networks.name_of(&found) == name => {}
            Err(error) if error.kind != ErrorKind::NotFound => return Err(error),
            _ => {
                return Err(ContainerError::not_found(format!(
                    "failed to set up container networking: network {name} not found: {}",
                    missing_network_advice(&name, container)
                )));
            }
        }
        let networking = container.networking.get_or_insert_default();
        replace_network(networking, &name, &found.network_id);
        let mut all = networking.endpoints.iter_mut();
        if let Some(endpoint) = all.find(|one| one.network_id == found.network_id) {
            endpoint.network_name = found.network_name;
        }
    }
    Ok(())
}

/// Requests an attachment for each of the container's cluster networks that has none.
pub(crate) async fn attach(
    shared: &Shared,
    container: &mut Container,
) -> Result<(), ContainerError> {
    let is_pending =
        |one: &&ContainerEndpoint| is_on_cluster_network(one) && one.attachment.is_empty();
    let mut replaced = Vec::new();
    loop {
        let Some(endpoint) = endpoints(container).find(is_pending).cloned() else {
            return Ok(());
        };
        let (id, name) = (&endpoint.network_id, &endpoint.network_name);
        let is_replaced = replaced.contains(id);
        match request(shared, container, &endpoint).await {
            Ok(attached) => {
                let all = &mut container.networking.get_or_insert_default().endpoints;
                if let Some(one) = all.iter_mut().find(|one| **one == endpoint) {
                    *one = attached;
                }
            }
            Err(status) if status.code() == Code::NotFound && !is_replaced => {
                let new = find_cluster_network(shared, container, &endpoint).await?;
                replace_network(container.networking.get_or_insert_default(), id, &new);
                replaced.push(new);
            }
            Err(status) if status.code() == Code::InvalidArgument && is_replaced => {
                let container = &container.name;
                return Err(attach_error(&endpoint, &status).map_message(|message| {
                    format!(
                        "{message}: the network was created again with other settings; run `docker \
                         network disconnect {name} {container}` and connect the container again"
                    )
                }));
            }
            Err(status) => return Err(attach_error(&endpoint, &status)),
        }
    }
}

/// Requests a new attachment, and returns the endpoint with it and its addresses.
async fn request(
    shared: &Shared,
    container: &Container,
    endpoint: &ContainerEndpoint,
) -> Result<ContainerEndpoint, Status> {
    let id = ContainerId::from(&container.id);
    let mut endpoint = ContainerEndpoint {
        attachment: random_id(),
        ..endpoint.clone()
    };
    let request = attach_request(container, &endpoint);
    let attached = match shared.attachments.attach(&id, request.clone()).await {
        // The attachment of the container's previous run may still hold the requested address.
        Err(status) if status.code() == Code::FailedPrecondition => {
            shared.attachments.release_surplus().await?;
            shared.attachments.attach(&id, request).await?
        }
        attached => attached?,
    };
    endpoint.address = attached.address;
    endpoint.address6 = attached.address6;
    Ok(endpoint)
}

/// Returns the ID of the cluster network that has the name recorded in `endpoint`. The managers
/// check that the network is attachable when they get the request for the attachment.
async fn find_cluster_network(
    shared: &Shared,
    container: &Container,
    endpoint: &ContainerEndpoint,
) -> Result<String, ContainerError> {
    let name = &endpoint.network_name;
    let networks = shared.attachments.networks().await;
    let networks = networks.map_err(|status| attach_error(endpoint, &status))?;
    let found = networks.into_iter().find(|network| network.name() == name);
    found.map(|network| network.id).ok_or_else(|| {
        let advice = missing_network_advice(name, container);
        not_attached(name, &format!("network {name} not found: {advice}"))
    })
}

fn missing_network_advice(network: &str, container: &Container) -> String {
    format!(
        "create the network again, or run `docker network disconnect --force {network} {}`",
        container.name
    )
}

fn attach_error(endpoint: &ContainerEndpoint, status: &Status) -> ContainerError {
    let is_permanent = matches!(
        status.code(),
        Code::InvalidArgument | Code::NotFound | Code::PermissionDenied
    );
    not_attached(&endpoint.network_name, status.message()).temporary_if(!is_permanent)
}

/// Moves the endpoint on the network `old` to `new`. If the container is connected to `new`
/// already, keeps only that connection.
pub(crate) fn replace_network(networking: &mut ContainerNetworking, old: &str, new: &str) {
    if old == new {
        return;
    }
    let endpoints = &mut networking.endpoints;
    if endpoints.iter().any(|one| one.network_id == new) {
        endpoints.retain(|one| one.network_id != old);
    }
    let references = endpoints.iter_mut().map(|one| &mut one.network_id);
    for reference in references.chain([&mut networking.mode]) {
        if reference == old {
            new.clone_into(reference);
        }
    }
}
