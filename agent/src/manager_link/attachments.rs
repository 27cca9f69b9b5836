//! Requests that attach standalone containers to cluster networks.

use std::sync::Arc;

use futures::StreamExt as _;
use futures::stream::BoxStream;
use swarm_engine::attachments::{Attached, Granted, Managers};
use swarm_proto::names::is_attachment;
use swarm_proto::v1::attachments_client::AttachmentsClient;
use swarm_proto::v1::{
    AttachRequest, DetachRequest, ListNetworksForNodeRequest, Network, TaskStatus,
};
use swarm_proto::{NetworkId, TaskId};
use tokio::sync::watch;
use tokio_stream::wrappers::WatchStream;
use tonic::{Response, Status};

use super::{ManagerLink, stopping, with_timeout};
use crate::assignments::tables::{Goal, Programmed};
use crate::session::SessionState;
use crate::session::reporter::Reporter;

/// Sends the requests, and observes the resulting assignments.
#[derive(Clone)]
pub(crate) struct AttachmentLink {
    pub link: ManagerLink,
    pub goal: watch::Receiver<Goal>,
    pub programmed: watch::Receiver<Programmed>,
    pub reporter: Arc<Reporter>,
}

#[async_trait::async_trait]
impl Managers for AttachmentLink {
    fn has_leader(&self) -> bool {
        self.link.state.borrow().has_leader()
    }

    async fn wait_for_leader(&self) {
        let mut session = self.link.state.clone();
        if session.wait_for(SessionState::has_leader).await.is_err() {
            std::future::pending::<()>().await;
        }
    }

    async fn networks(&self) -> Result<Vec<Network>, Status> {
        let list = |channel| async {
            let request = ListNetworksForNodeRequest::default();
            let client = AttachmentsClient::new(channel);
            let pages = swarm_proto::all_pages!(client, list_networks, request).await;
            pages.map(Response::new)
        };
        let pages = self.link.request(list).await?;
        Ok(pages.into_iter().flat_map(|page| page.networks).collect())
    }

    async fn attach(&self, request: AttachRequest) -> Result<Attached, Status> {
        let id = TaskId::from(&request.id);
        with_timeout(async {
            let attach = |channel| async {
                AttachmentsClient::new(channel)
                    .attach(request.clone())
                    .await
            };
            let response = self.link.request(attach).await?;
            let network = response.network.unwrap_or_default();
            let attachment = response.attachment.unwrap_or_default();
            let mut given = attachment
                .networks
                .into_iter()
                .flat_map(|given| given.addresses);
            let address = given
                .next()
                .ok_or_else(|| Status::internal("the manager's response contains no address"))?;
            let address6 = given.next().unwrap_or_default();
            let wanted = NetworkId::from(&network.id);
            let mut programmed = self.programmed.clone();
            let ready = programmed.wait_for(|state| {
                let view = state.networks.get(&wanted);
                view.is_some_and(|view| view.endpoints.contains_key(&id))
            });
            ready.await.map_err(|_| stopping())?;
            Ok(Attached {
                network,
                address,
                address6,
            })
        })
        .await
    }

    async fn detach(&self, id: &TaskId) -> Result<(), Status> {
        let request = DetachRequest { id: id.to_string() };
        let detach = |channel| async {
            AttachmentsClient::new(channel)
                .detach(request.clone())
                .await
        };
        self.link.session().await;
        self.link.request(detach).await.map(drop)
    }

    fn report(&self, id: &TaskId, status: TaskStatus) {
        self.reporter.push(id, status);
    }

    fn granted(&self) -> Granted {
        let goal = self.goal.borrow();
        let tasks = goal.held.tasks.iter();
        let attachments = tasks.filter(|(_, task)| is_attachment(task));
        Granted {
            ids: attachments.map(|(id, _)| id.clone()).collect(),
            is_complete: goal.held.revision != 0 && !goal.is_leaving,
        }
    }

    fn changes(&self) -> BoxStream<'static, ()> {
        WatchStream::new(self.goal.clone()).map(drop).boxed()
    }
}
