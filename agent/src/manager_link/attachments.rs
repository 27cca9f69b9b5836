//! Requests to the manager that holds this node's session.

pub(crate) mod volumes;

use std::sync::Arc;

use bytes::Bytes;
use futures::StreamExt as _;
use futures::stream::BoxStream;
use swarm_engine::attachments::{Attached, Granted, Managers};
use swarm_proto::names::is_attachment;
use swarm_proto::v1::attachments_client::AttachmentsClient;
use swarm_proto::v1::tasks_client::TasksClient;
use swarm_proto::v1::{
    AttachRequest, DetachRequest, ForgottenRequest, GetTaskFileRequest, ListNetworksForNodeRequest,
    Network, TaskStatus,
};
use swarm_proto::{NetworkId, TaskId};
use tokio::sync::watch;
use tokio_stream::wrappers::WatchStream;
use tonic::Status;
use tonic::transport::Channel;

use crate::assignments::tables::{Goal, Programmed};
use crate::session::reporter::Reporter;
use crate::session::{Connector, SessionState};
use crate::timing::ATTACH_TIMEOUT;

/// Handles for sending requests to the session's manager and observing the resulting assignments.
#[derive(Clone)]
pub(crate) struct ManagerLink {
    pub connector: Arc<dyn Connector>,
    pub session: watch::Receiver<SessionState>,
    pub goal: watch::Receiver<Goal>,
    pub programmed: watch::Receiver<Programmed>,
    pub reporter: Arc<Reporter>,
}

impl ManagerLink {
    /// Waits for a session and returns a channel to its manager.
    async fn channel(&self) -> Result<Channel, Status> {
        let mut session = self.session.clone();
        let connected = session.wait_for(|state| state.manager.is_some()).await;
        let manager = connected.ok().and_then(|state| state.manager.clone());
        let manager = manager.ok_or_else(|| Status::unavailable("this node is stopping"))?;
        self.connector.channel(&manager).map_err(Status::internal)
    }

    async fn client(&self) -> Result<AttachmentsClient<Channel>, Status> {
        self.channel().await.map(AttachmentsClient::new)
    }

    /// Fetches the data of a secret or config for one of this node's tasks.
    ///
    /// # Errors
    /// Fails if the manager rejects the request or none responds in time.
    pub async fn file(&self, request: GetTaskFileRequest) -> Result<Bytes, Status> {
        with_timeout(async {
            let mut client = TasksClient::new(self.channel().await?);
            Ok(client.get_file(request).await?.into_inner().data)
        })
        .await
    }

    /// Asks a manager which of `task_ids` are no longer in the cluster state, and returns them.
    ///
    /// # Errors
    /// Fails if no manager responds in time.
    pub async fn forgotten(&self, task_ids: Vec<String>) -> Result<Vec<String>, Status> {
        with_timeout(async {
            let mut client = TasksClient::new(self.channel().await?);
            let response = client.forgotten(ForgottenRequest { task_ids }).await?;
            Ok(response.into_inner().task_ids)
        })
        .await
    }
}

#[async_trait::async_trait]
impl Managers for ManagerLink {
    fn has_leader(&self) -> bool {
        self.session.borrow().has_leader()
    }

    async fn wait_for_leader(&self) {
        let mut session = self.session.clone();
        if session.wait_for(SessionState::has_leader).await.is_err() {
            std::future::pending::<()>().await;
        }
    }

    async fn networks(&self) -> Result<Vec<Network>, Status> {
        with_timeout(async {
            let mut client = self.client().await?;
            let (mut networks, mut page_token) = (Vec::new(), String::new());
            loop {
                let request = ListNetworksForNodeRequest { page_token };
                let page = client.list_networks(request).await?.into_inner();
                networks.extend(page.networks);
                page_token = page.next_page_token;
                if page_token.is_empty() {
                    return Ok(networks);
                }
            }
        })
        .await
    }

    async fn attach(&self, request: AttachRequest) -> Result<Attached, Status> {
        let id = TaskId::from(&request.id);
        with_timeout(async {
            let response = self.client().await?.attach(request).await?.into_inner();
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
            ready
                .await
                .map_err(|_| Status::unavailable("this node is stopping"))?;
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
        self.client().await?.detach(request).await.map(drop)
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

/// Runs a manager request with the [`ATTACH_TIMEOUT`] timeout.
async fn with_timeout<T>(work: impl Future<Output = Result<T, Status>>) -> Result<T, Status> {
    let late = || Status::deadline_exceeded("no manager responded in time");
    let done = tokio::time::timeout(ATTACH_TIMEOUT, work).await;
    done.unwrap_or_else(|_| Err(late()))
}
