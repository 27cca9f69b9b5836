//! Attachments: persons' own containers on the cluster's networks, asked for by the agents of their nodes.
//!
//! An attachment is a task without a service and without a container. So its address, its row in the network's tables and
//! its names are those of every task, and whoever removes the network is told of it.

use swarm_identity::Caller;
use swarm_proto::id::is_id;
use swarm_proto::level;
use swarm_proto::names::is_attachment;
use swarm_proto::v1::attachments_server::Attachments;
use swarm_proto::v1::{
    Annotations, AttachRequest, AttachResponse, DetachRequest, DetachResponse,
    ListNetworksForNodeRequest, ListNetworksRequest, ListNetworksResponse, NetworkAttachmentConfig,
    ObjectKind, Task, TaskSpec, TaskState, TaskStatus, object,
};
use swarm_proto::{NodeId, Shared};
use tonic::{Request, Response, Status};

use super::network::network_id;
use super::{Control, create, error, found, remove, validate, written};

/// The node that asks: it speaks for itself only.
pub(super) fn node_of<T>(request: &Request<T>) -> Result<NodeId, Status> {
    let caller = Caller::of(request);
    let peer = caller.peer();
    peer.map(|peer| peer.node_id.clone())
        .ok_or_else(|| Status::permission_denied("only a node attaches its containers"))
}

impl Control {
    async fn attach(&self, request: AttachRequest, node: NodeId) -> Result<AttachResponse, Status> {
        if !is_id(&request.id) {
            return Err(Status::invalid_argument("the attachment has no ID"));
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
        let described = state.node(&node).and_then(|node| node.description.as_ref());
        if described.map_or(0, |known| known.feature_level) < level::to_join(&network) {
            return Err(Status::failed_precondition(format!(
                "this node is too old for network {}: upgrade its swarmd",
                network.name()
            )));
        }
        if let Some(known) = state.task(&request.id) {
            let task = Task::clone(known);
            return match task.node_id == *node && is_attachment(&task) {
                true => Ok(AttachResponse {
                    attachment: Some(task),
                    network: Some(network),
                }),
                false => Err(Status::already_exists("the attachment's ID is taken")),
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
            // Its node has chosen itself.
            status: Some(TaskStatus {
                state: TaskState::Assigned.into(),
                message: "attached by its node".to_owned(),
                ..TaskStatus::default()
            }),
            desired_state: TaskState::Running.into(),
            ..Task::default()
        };
        let state = self
            .write(vec![create(object::Object::Task(attachment))])
            .await?;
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
                "{id} is no attachment of this node"
            )));
        }
        match self.write(vec![remove(ObjectKind::Task, id, 0)]).await {
            Err(status) if status.code() == tonic::Code::NotFound => Ok(DetachResponse {}),
            written => written.map(|_| DetachResponse {}),
        }
    }
}

#[tonic::async_trait]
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

/// Networks in one answer to a node.
const NETWORKS_PAGE: u32 = 1000;

#[cfg(test)]
mod tests {
    use swarm_proto::v1::NetworkSpec;
    use swarm_store::testing::{create, network, node};
    use tonic::Code;

    use super::super::testing::Bench;
    use super::*;

    const ID: &str = "1234567890123456789012345";

    fn bench() -> Bench {
        let bench = Bench::new();
        let mut open = network("net", "my-net", "10.0.9.0/24");
        open.spec = Some(NetworkSpec {
            attachable: true,
            ..open.spec.unwrap()
        });
        bench.write([
            create(node("n1", "192.0.2.1")),
            create(open),
            create(network("closed", "closed", "10.0.8.0/24")),
        ]);
        bench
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

    async fn attach(bench: &Bench, request: AttachRequest) -> Result<String, Status> {
        let answer = bench.control.attach(request, "n1".into()).await?;
        let attachment = answer.attachment.unwrap();
        assert_eq!(attachment.networks[0].aliases, ["web", "www"]);
        Ok(attachment.networks[0].addresses[0].clone())
    }

    #[tokio::test]
    async fn a_container_is_attached_once_and_its_address_is_free_afterwards() {
        let bench = bench();
        let wanted = request(ID, "my-net", "10.0.9.77");
        assert_eq!(
            attach(&bench, wanted.clone()).await.unwrap(),
            "10.0.9.77/24"
        );
        // The answer was lost, and it asks again.
        assert_eq!(
            attach(&bench, wanted.clone()).await.unwrap(),
            "10.0.9.77/24"
        );
        let other = ID.replace('1', "2");
        let refused = attach(&bench, request(&other, "my-net", "10.0.9.77")).await;
        assert_eq!(
            refused.unwrap_err().message(),
            "address 10.0.9.77 of network my-net is in use"
        );
        let stranger = bench.control.detach(ID, "n2".into()).await;
        assert_eq!(stranger.unwrap_err().code(), Code::PermissionDenied);
        for _ in 0..2 {
            bench.control.detach(ID, "n1".into()).await.unwrap();
        }
        attach(&bench, wanted).await.unwrap();
    }

    #[tokio::test]
    async fn what_is_not_attachable_or_not_there_is_refused() {
        let bench = bench();
        let before = bench.objects();
        for (network, address, said) in [
            ("closed", "", "network closed not manually attachable"),
            ("nowhere", "", "network nowhere not found"),
            (
                "my-net",
                "10.1.1.1",
                "address 10.1.1.1 is in no subnet of network my-net",
            ),
        ] {
            let refused = attach(&bench, request(ID, network, address)).await;
            assert_eq!(refused.unwrap_err().message(), said);
        }
        assert_eq!(bench.objects(), before);
    }
}
