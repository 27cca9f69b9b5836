//! Reattaches a container to cluster networks after the managers have lost its attachments, for
//! example in a restore from backup.
//!
//! The container keeps its addresses if they are still free. Otherwise it gets new ones or leaves
//! the network, so that no two containers have the same address.

use swarm_proto::id::random_id;
use swarm_proto::v1::{AttachRequest, Container, ContainerEndpoint};
use swarm_proto::{ContainerId, TaskId};
use tonic::{Code, Status};

use crate::attachments::Attached;
use crate::error::ContainerError;
use crate::sandbox::{attach_request, attachments_of};
use crate::shared::Shared;

/// Requests the attachments in `lost` again. If `may_move` is set, the container may get new
/// addresses or leave networks. Returns true if its addresses or networks have changed.
///
/// # Errors
/// Fails if no manager responds, or if unused attachments of this node are not released yet.
pub(crate) async fn reattach(
    shared: &Shared,
    container: &mut Container,
    lost: &[TaskId],
    may_move: bool,
) -> Result<bool, ContainerError> {
    let id = ContainerId::from(&container.id);
    // Release unused attachments first: one left by a failed change may hold an address we need.
    shared.attachments.keep(&id, &attachments_of(container));
    if shared.attachments.has_surplus() {
        return Err(ContainerError::unavailable(
            "cannot reattach the container until this node's unused network attachments are released",
        ));
    }
    let before = container.networking.clone().unwrap_or_default().endpoints;
    let mut after = Vec::new();
    for endpoint in &before {
        let mut stays = !lost.contains(&TaskId::from(&endpoint.attachment));
        if !stays {
            let asked = shared
                .attachments
                .request(as_before(container, endpoint))
                .await;
            stays = granted(asked)?.is_some() || !may_move;
        }
        if stays {
            after.push(endpoint.clone())
        } else {
            after.extend(moved(shared, container, endpoint).await?)
        }
    }
    let pid = container
        .progress
        .as_ref()
        .map_or(0, |progress| progress.pid);
    shared.attachments.report_running(&id, pid);
    let has_moved = after != before;
    container.networking.get_or_insert_default().endpoints = after;
    Ok(has_moved)
}

/// Builds a request for the existing attachment with its current addresses.
fn as_before(container: &Container, endpoint: &ContainerEndpoint) -> AttachRequest {
    let address = |is_ipv6: bool| {
        let both = [&endpoint.address, &endpoint.address6].into_iter();
        let mut both = both.filter_map(|addr| Some(addr.split_once('/')?.0));
        let found = both.find(|addr| addr.contains(':') == is_ipv6);
        found.unwrap_or_default().to_owned()
    };
    AttachRequest {
        address: address(false),
        address6: address(true),
        ..attach_request(container, endpoint)
    }
}

/// Requests a new attachment, keeping the address of one IP family if possible. Returns `None` if
/// the network is gone or has no free address.
async fn moved(
    shared: &Shared,
    container: &Container,
    endpoint: &ContainerEndpoint,
) -> Result<Option<ContainerEndpoint>, ContainerError> {
    let id = ContainerId::from(&container.id);
    let (old, wanted) = (
        as_before(container, endpoint),
        attach_request(container, endpoint),
    );
    let (name, network) = (&container.name, &endpoint.network_name);
    for (address, address6) in [
        (&old.address, &wanted.address6),
        (&wanted.address, &old.address6),
        (&wanted.address, &wanted.address6),
    ] {
        let attachment = random_id();
        let request = AttachRequest {
            id: attachment.clone(),
            address: address.clone(),
            address6: address6.clone(),
            ..wanted.clone()
        };
        if let Some(Attached {
            address, address6, ..
        }) = granted(shared.attachments.attach(&id, request).await)?
        {
            tracing::warn!(
                container = name,
                network,
                address,
                address6,
                "assigned new IP addresses to a container because its previous address is no longer available"
            );
            return Ok(Some(ContainerEndpoint {
                attachment,
                address,
                address6,
                ..endpoint.clone()
            }));
        }
    }
    tracing::warn!(
        container = name,
        network,
        "disconnecting a container from a network that no longer exists or has no free IP address"
    );
    Ok(None)
}

/// Maps a permanent rejection to `Ok(None)` and a transient failure to an error.
fn granted(response: Result<Attached, Status>) -> Result<Option<Attached>, ContainerError> {
    let status = match response {
        Ok(attached) => return Ok(Some(attached)),
        Err(status) => status,
    };
    match status.code() {
        Code::AlreadyExists
        | Code::FailedPrecondition
        | Code::InvalidArgument
        | Code::NotFound
        | Code::PermissionDenied
        | Code::ResourceExhausted => Ok(None),
        _ => Err(ContainerError::unavailable(status.message())),
    }
}
