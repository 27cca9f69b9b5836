//! Attachments of standalone containers to cluster networks.
//!
//! Containers register the attachments that they use ("hold"), and the node's assignments list the
//! attachments that the managers have granted. One loop ([`release_unused`]) releases each granted
//! attachment that no container holds. Attachments that the managers have lost, for example in a
//! restore from backup, are requested again ([`Attachments::lost`]).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use swarm_proto::names::is_attachment;
use swarm_proto::v1::attachments_client::AttachmentsClient;
use swarm_proto::v1::tasks_client::TasksClient;
use swarm_proto::v1::{
    AttachRequest, ContainerStatus, DetachRequest, ForgottenRequest, GetTaskFileRequest,
    ListNetworksForNodeRequest, Network, TaskState, TaskStatus,
};
use swarm_proto::{ContainerId, NetworkId, TaskId};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tonic::Status;
use tonic::transport::Channel;

use crate::assignments::tables::{Goal, Programmed};
use crate::session::reporter::Reporter;
use crate::session::{Connector, SessionState};
use crate::timing::{ATTACH_TIMEOUT, RETRY};

/// The cluster network attachments of this node's standalone containers. Clones share state.
#[derive(Clone, Default)]
pub struct Attachments(Arc<Inner>);

#[derive(Default)]
struct Inner {
    /// Each container's attachments, and whether the managers have granted each.
    held: watch::Sender<BTreeMap<ContainerId, BTreeMap<TaskId, bool>>>,
    /// The link to the managers; `None` while the node is not in a swarm.
    agent: watch::Sender<Option<ManagerLink>>,
}

/// Handles for sending requests to the session's manager and observing the resulting assignments.
#[derive(Clone)]
pub(crate) struct ManagerLink {
    pub connector: Arc<dyn Connector>,
    pub session: watch::Receiver<SessionState>,
    pub goal: watch::Receiver<Goal>,
    pub programmed: watch::Receiver<Programmed>,
    pub reporter: Arc<Reporter>,
}

/// A granted attachment: a network and the container's addresses on it.
#[derive(Clone, Debug, PartialEq)]
pub struct Attached {
    /// The network.
    pub network: Network,
    /// Primary address, with prefix length.
    pub address: String,
    /// IPv6 address on a dual-stack network; otherwise empty.
    pub address6: String,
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

/// Runs a manager request with the [`ATTACH_TIMEOUT`] timeout.
async fn with_timeout<T>(work: impl Future<Output = Result<T, Status>>) -> Result<T, Status> {
    let late = || Status::deadline_exceeded("no manager responded in time");
    let done = tokio::time::timeout(ATTACH_TIMEOUT, work).await;
    done.unwrap_or_else(|_| Err(late()))
}

impl Attachments {
    fn link(&self) -> Result<ManagerLink, Status> {
        let link = self.0.agent.borrow().clone();
        link.ok_or_else(|| Status::unavailable("this node is not part of a swarm"))
    }

    /// Lists all cluster networks. The list is empty while the node is not in a swarm.
    ///
    /// # Errors
    /// Fails if no manager responds in time.
    pub async fn networks(&self) -> Result<Vec<Network>, Status> {
        let Ok(link) = self.link() else {
            return Ok(Vec::new());
        };
        with_timeout(async {
            let mut client = link.client().await?;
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

    /// Attaches a container to a network. Returns once the network's tables are programmed.
    ///
    /// # Errors
    /// Fails if the manager rejects the request or none responds in time. The caller must still
    /// release the attachment with [`Self::keep`].
    pub async fn attach(
        &self,
        container: &ContainerId,
        request: AttachRequest,
    ) -> Result<Attached, Status> {
        let id = TaskId::from(&request.id);
        self.0.held.send_modify(|held| {
            let ids = held.entry(container.clone()).or_default();
            ids.insert(id.clone(), false);
        });
        let attached = self.request(request).await?;
        self.hold(container, [id]);
        Ok(attached)
    }

    /// Requests an attachment from a manager; idempotent. The attachment is released again unless
    /// a container has registered it.
    ///
    /// # Errors
    /// Fails if the manager rejects the request or none responds in time.
    pub(crate) async fn request(&self, request: AttachRequest) -> Result<Attached, Status> {
        let link = self.link()?;
        let id = TaskId::from(&request.id);
        with_timeout(async {
            let response = link.client().await?.attach(request).await?.into_inner();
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
            let mut programmed = link.programmed.clone();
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

    /// Adds these granted attachments to the ones that the container uses.
    pub fn hold(&self, container: &ContainerId, ids: impl IntoIterator<Item = TaskId>) {
        let granted = ids.into_iter().map(|id| (id, true));
        self.0.held.send_modify(|held| {
            held.entry(container.clone()).or_default().extend(granted);
        });
    }

    /// Releases all of the container's attachments except `ids`.
    pub fn keep(&self, container: &ContainerId, ids: &BTreeSet<TaskId>) {
        self.0
            .held
            .send_if_modified(|held| match held.get_mut(container) {
                Some(known) if !known.keys().all(|id| ids.contains(id)) => {
                    known.retain(|id, _| ids.contains(id));
                    if known.is_empty() {
                        held.remove(container);
                    }
                    true
                }
                _ => false,
            });
    }

    /// Reports the container's attachments as running, so that DNS resolves the container's names.
    pub fn report_running(&self, container: &ContainerId, pid: i32) {
        let Ok(link) = self.link() else { return };
        let held = self.0.held.borrow().get(container).cloned();
        for id in held.into_iter().flat_map(BTreeMap::into_keys) {
            let status = TaskStatus {
                timestamp: Some(std::time::SystemTime::now().into()),
                state: TaskState::Running.into(),
                message: "started".to_owned(),
                healthy: true,
                container: Some(ContainerStatus {
                    container_id: container.to_string(),
                    pid,
                    ..ContainerStatus::default()
                }),
                ..TaskStatus::default()
            };
            link.reporter.push(&id, status);
        }
    }

    pub(crate) fn begin(&self, link: ManagerLink) {
        self.0.agent.send_replace(Some(link));
    }

    pub(crate) fn end(&self) {
        self.0.agent.send_replace(None);
    }

    /// Waits until the managers have lost attachments that containers still use, and returns them.
    pub(crate) async fn lost(&self) -> BTreeMap<ContainerId, Vec<TaskId>> {
        let mut agent = self.0.agent.subscribe();
        loop {
            let link = agent.borrow_and_update().clone();
            let found = async {
                let mut goal = link?.goal;
                loop {
                    let lost = self.missing(&goal.borrow_and_update());
                    if !lost.is_empty() {
                        return Some(lost);
                    }
                    goal.changed().await.ok()?;
                }
            };
            tokio::select! {
                Some(lost) = found => return lost,
                _ = agent.changed() => {}
            }
        }
    }

    /// Returns the granted attachments that are missing from the assignments.
    fn missing(&self, goal: &Goal) -> BTreeMap<ContainerId, Vec<TaskId>> {
        let mut missing: BTreeMap<_, Vec<_>> = BTreeMap::new();
        // Before the first assignments arrive and while the node is leaving, `goal` is empty even
        // if the managers still have the attachments.
        if goal.held.revision == 0 || goal.is_leaving {
            return missing;
        }
        for (container, ids) in self.0.held.borrow().iter() {
            for (id, is_granted) in ids {
                if *is_granted && !goal.held.tasks.contains_key(id) {
                    missing
                        .entry(container.clone())
                        .or_default()
                        .push(id.clone());
                }
            }
        }
        missing
    }

    /// Whether [`release_unused`] has attachments to release.
    pub(crate) fn has_surplus(&self) -> bool {
        self.link()
            .is_ok_and(|link| !self.surplus(&link.goal.borrow()).is_empty())
    }

    /// Returns the assigned attachments that no container uses.
    fn surplus(&self, goal: &Goal) -> Vec<String> {
        let held = self.0.held.borrow();
        let tasks = goal
            .held
            .tasks
            .iter()
            .filter(|(_, task)| is_attachment(task));
        tasks
            .filter(|(id, _)| !held.values().any(|ids| ids.contains_key(*id)))
            .map(|(id, _)| id.to_string())
            .collect()
    }
}

/// Releases attachments that no container uses, until the agent stops.
pub(crate) async fn release_unused(
    attachments: Attachments,
    link: ManagerLink,
    cancel: CancellationToken,
) {
    let mut held = attachments.0.held.subscribe();
    let mut goal = link.goal.clone();
    let work = async {
        loop {
            held.mark_unchanged();
            let surplus = attachments.surplus(&goal.borrow_and_update());
            let released = async {
                for id in surplus {
                    link.client().await?.detach(DetachRequest { id }).await?;
                }
                Ok::<_, Status>(())
            };
            if let Err(status) = released.await {
                tracing::warn!(
                    error = status.message(),
                    "cannot release an unused network attachment, trying again"
                );
                tokio::time::sleep(RETRY).await;
                continue;
            }
            tokio::select! {
                changed = goal.changed() => if changed.is_err() { return },
                changed = held.changed() => if changed.is_err() { return },
            }
        }
    };
    tokio::select! {
        () = cancel.cancelled() => {}
        () = work => {}
    }
}
