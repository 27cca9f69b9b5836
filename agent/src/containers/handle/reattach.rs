//! Puts containers back on the cluster's networks when the managers have lost their attachments, as by a restore.
//!
//! A container keeps its address if that is still free. Otherwise it gets another one, or leaves the network: no address is
//! held twice.

use swarm_proto::v1::{AttachRequest, ContainerEndpoint};
use swarm_proto::{ContainerId, TaskId};
use tonic::Code;

use super::{Containers, Result};
use crate::containers::ContainerError;
use crate::containers::sandbox::names_of;
use crate::timing::RETRY;

impl Containers {
    /// Never returns.
    pub(super) async fn keep_attached(self) {
        loop {
            for (container, attachment) in self.0.attachments.lost().await {
                if let Err(error) = self.reattach(&container, &attachment).await {
                    tracing::warn!(%container, %error, "the managers have lost a container's place on a network");
                }
            }
            tokio::time::sleep(RETRY).await;
        }
    }

    async fn reattach(&self, id: &ContainerId, attachment: &TaskId) -> Result<()> {
        let container = self.0.roster.find(id)?.container;
        let mut endpoints = container.networking.iter().flat_map(|one| &one.endpoints);
        // It is starting or ending.
        let Some(endpoint) = endpoints.find(|one| one.attachment == **attachment) else {
            return Ok(());
        };
        let address = |is_ipv6: bool| {
            let both = [&endpoint.address, &endpoint.address6].into_iter();
            let mut both = both.filter_map(|addr| Some(addr.split_once('/')?.0));
            let found = both.find(|addr| addr.contains(':') == is_ipv6);
            found.unwrap_or_default().to_owned()
        };
        let request = AttachRequest {
            id: endpoint.attachment.clone(),
            network: endpoint.network_id.clone(),
            name: container.name.clone(),
            aliases: names_of(container.spec.as_ref(), &container.id, endpoint),
            address: address(false),
            address6: address(true),
        };
        let status = match self.0.attachments.ask(request).await {
            Ok(_) => {
                let pid = container
                    .progress
                    .as_ref()
                    .map_or(0, |progress| progress.pid);
                self.0.attachments.runs(id, pid);
                return Ok(());
            }
            Err(status) => status,
        };
        if !is_refusal(status.code()) {
            return Err(ContainerError::unavailable(status.message()));
        }
        tracing::warn!(
            container = container.name,
            network = endpoint.network_name,
            cause = status.message(),
            "a container cannot keep its address"
        );
        self.disconnect(id, &endpoint.network_id, true).await?;
        let anew = ContainerEndpoint {
            attachment: String::new(),
            address: String::new(),
            address6: String::new(),
            ..endpoint.clone()
        };
        self.connect(id, anew).await
    }
}

/// Asking again would not help.
fn is_refusal(code: Code) -> bool {
    use Code::{
        AlreadyExists, FailedPrecondition, InvalidArgument, NotFound, PermissionDenied,
        ResourceExhausted,
    };
    matches!(
        code,
        AlreadyExists
            | FailedPrecondition
            | InvalidArgument
            | NotFound
            | PermissionDenied
            | ResourceExhausted
    )
}
