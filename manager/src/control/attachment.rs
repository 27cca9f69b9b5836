//! Attaches standalone containers to cluster networks, at the request of their nodes' agents.
//!
//! An attachment is a task without a service or container spec. It therefore gets an address, an
//! endpoint table row and DNS names like any task, and it blocks the removal of its network.

use swarm_identity::Caller;
use swarm_proto::actions::{create, remove};
use swarm_proto::id::is_id;
use swarm_proto::level::UpgradeNeeded;
use swarm_proto::names::is_attachment;
use swarm_proto::v1::attachments_server::Attachments;
use swarm_proto::v1::{
    Annotations, AttachRequest, AttachResponse, DetachRequest, DetachResponse,
    ListNetworksForNodeRequest, ListNetworksRequest, ListNetworksResponse, NetworkAttachmentConfig,
    ObjectKind, Task, TaskSpec, TaskState, TaskStatus,
};
use swarm_proto::{NodeId, Shared};
use tonic::{Request, Response, Status};

use super::network::network_id;
use super::{Control, error, found, validate, written};

/// Returns the ID of the calling node. A node may act only on its own behalf.
pub(super) fn node_of<T>(request: &Request<T>) -> Result<NodeId, Status> {
    let caller = Caller::of(request);
    let peer = caller.peer();
    peer.map(|peer| peer.node_id.clone())
        .ok_or_else(|| Status::permission_denied("this request requires a node's certificate"))
}

impl Control {
    async fn attach(&self, request: AttachRequest, node: NodeId) -> Result<AttachResponse, Status> {
        if !is_id(&request.id) {
            return Err(Status::invalid_argument("the network attachment has no ID"));
        }
        let state = self.state().await?;
        let id = network_id(&state, &request.network)?;
        let network = found(state.network(&id), "network", &id)?;
        let spec = network.spec.clone().unwrap_or_default();
        if !spec.attachable || spec.ingress {
            return Err(Status::permission_denied(format!(
                "network {} not manually attachable",
                network.name()
            )));
        }
        if let Some(old) = state.node(&node).filter(|node| node.is_too_old()) {
            return Err(UpgradeNeeded::Node(old.hostname().to_owned()).into());
        }
        if let Some(known) = state.task(&request.id) {
            let task = Task::clone(known);
            return if task.node_id == *node && is_attachment(&task) {
                Ok(AttachResponse {
                    attachment: Some(task),
                    network: Some(network),
                })
            } else {
                Err(Status::already_exists(
                    "the network attachment's ID is already in use",
                ))
            };
        }
        let named = NetworkAttachmentConfig {
            target: id,
            aliases: std::iter::once(request.name.clone())
                .chain(request.aliases)
                .collect(),
            address: request.address,
            address6: request.address6,
            ..NetworkAttachmentConfig::default()
        };
        validate::attachment(&named).map_err(error::invalid)?;
        let attachment = Task {
            id: request.id.clone(),
            node_id: node.to_string(),
            spec: Some(Shared::from(TaskSpec {
                networks: vec![named],
                ..TaskSpec::default()
            })),
            service_annotations: Some(Shared::from(Annotations {
                name: request.name,
                ..Annotations::default()
            })),
            // Create the task as already assigned to the calling node, bypassing the scheduler.
            status: Some(TaskStatus {
                state: TaskState::Assigned.into(),
                message: "attached by its node".to_owned(),
                ..TaskStatus::default()
            }),
            desired_state: TaskState::Running.into(),
            ..Task::default()
        };
        let state = self.write(vec![create(attachment)]).await?;
        Ok(AttachResponse {
            attachment: Some(written(state.task(&request.id), "attachment", &request.id)?),
            network: Some(network),
        })
    }

    async fn detach(&self, id: &str, node: NodeId) -> Result<DetachResponse, Status> {
        let state = self.state().await?;
        let Some(attachment) = state.task(id) else {
            return Ok(DetachResponse {});
        };
        if attachment.node_id != *node || !is_attachment(attachment) {
            return Err(Status::permission_denied(format!(
                "{id} is not an attachment of this node"
            )));
        }
        match self.write(vec![remove(ObjectKind::Task, id, 0)]).await {
            Err(status) if status.code() == tonic::Code::NotFound => Ok(DetachResponse {}),
            written => written.map(|_| DetachResponse {}),
        }
    }
}

impl Attachments for Control {
    async fn list_networks(
        &self,
        request: Request<ListNetworksForNodeRequest>,
    ) -> Result<Response<ListNetworksResponse>, Status> {
        let request = ListNetworksRequest {
            page_token: request.into_inner().page_token,
            page_size: NETWORKS_PAGE,
            ..ListNetworksRequest::default()
        };
        self.list_networks(request).await.map(Response::new)
    }

    async fn attach(
        &self,
        request: Request<AttachRequest>,
    ) -> Result<Response<AttachResponse>, Status> {
        let node = node_of(&request)?;
        let request = request.into_inner();
        Self::attach(self, request, node).await.map(Response::new)
    }

    async fn detach(
        &self,
        request: Request<DetachRequest>,
    ) -> Result<Response<DetachResponse>, Status> {
        let node = node_of(&request)?;
        let id = request.into_inner().id;
        Self::detach(self, &id, node).await.map(Response::new)
    }
}

/// Number of networks per response to a node.
const NETWORKS_PAGE: u32 = 1000;

#[cfg(test)]
mod tests {
    use swarm_proto::v1::NetworkSpec;
    use swarm_store::testing::{create, network, node};
    use tonic::Code;

    use super::super::testing::Fixture;
    use super::*;

    const ID: &str = "1234567890123456789012345";

    fn fixture() -> Fixture {
        let fixture = Fixture::new();
        let mut open = network("net", "my-net", "10.0.9.0/24");
        open.spec = Some(NetworkSpec {
            attachable: true,
            ..open.spec.unwrap()
        });
        fixture.write([
            create(node("n1", "192.0.2.1")),
            create(open),
            create(network("closed", "closed", "10.0.8.0/24")),
        ]);
        fixture
    }

    fn request(id: &str, network: &str, address: &str) -> AttachRequest {
        AttachRequest {
            address6: String::new(),
            id: id.to_owned(),
            network: network.to_owned(),
            name: "web".to_owned(),
            aliases: vec!["www".to_owned()],
            address: address.to_owned(),
        }
    }

    async fn attach(fixture: &Fixture, request: AttachRequest) -> Result<String, Status> {
        let response = fixture.control.attach(request, "n1".into()).await?;
        let attachment = response.attachment.unwrap();
        assert_eq!(attachment.networks[0].aliases, ["web", "www"]);
        Ok(attachment.networks[0].addresses[0].clone())
    }

    #[tokio::test]
    async fn a_container_is_attached_once_and_its_address_is_free_afterwards() {
        let fixture = fixture();
        let wanted = request(ID, "my-net", "10.0.9.77");
        assert_eq!(
            attach(&fixture, wanted.clone()).await.unwrap(),
            "10.0.9.77/24"
        );
        // The agent retries after a lost response.
        assert_eq!(
            attach(&fixture, wanted.clone()).await.unwrap(),
            "10.0.9.77/24"
        );
        let other = ID.replace('1', "2");
        let refused = attach(&fixture, request(&other, "my-net", "10.0.9.77")).await;
        assert_eq!(
            refused.unwrap_err().message(),
            "address 10.0.9.77 of network my-net is in use"
        );
        let stranger = fixture.control.detach(ID, "n2".into()).await;
        assert_eq!(stranger.unwrap_err().code(), Code::PermissionDenied);
        for _ in 0..2 {
            fixture.control.detach(ID, "n1".into()).await.unwrap();
        }
        attach(&fixture, wanted).await.unwrap();
    }

    #[tokio::test]
    async fn invalid_networks_and_addresses_are_rejected() {
        let fixture = fixture();
        let before = fixture.objects();
        for (network, address, expected) in [
            ("closed", "", "network closed not manually attachable"),
            ("nowhere", "", "network nowhere not found"),
            (
                "my-net",
                "10.1.1.1",
                "address 10.1.1.1 is in no subnet of network my-net",
            ),
        ] {
            let refused = attach(&fixture, request(ID, network, address)).await;
            assert_eq!(refused.unwrap_err().message(), expected);
        }
        assert_eq!(fixture.objects(), before);
    }
}
