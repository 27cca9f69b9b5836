//! Persons' own containers on the cluster's networks.
//!
//! A container says which attachments it holds; the managers say which there are. An attachment that nobody holds is given
//! back, whatever has become of the container: one loop compares the two ([`tidy`]). One that the managers have lost, as by
//! a restore, is asked for again ([`Attachments::lost`]).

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
use crate::timing::{ATTACH_MAX, RETRY};

/// What the containers of this node have of the cluster's networks. Clones are one and the same.
#[derive(Clone, Default)]
pub struct Attachments(Arc<Inner>);

#[derive(Default)]
struct Inner {
    /// For each attachment, whether the managers have granted it yet.
    held: watch::Sender<BTreeMap<ContainerId, BTreeMap<TaskId, bool>>>,
    /// `None` while the node is in no swarm.
    agent: watch::Sender<Option<Link>>,
}

/// What it takes to ask the manager that has the session, and to know what came of it.
#[derive(Clone)]
pub(crate) struct Link {
    pub connector: Arc<dyn Connector>,
    pub session: watch::Receiver<SessionState>,
    pub goal: watch::Receiver<Goal>,
    pub programmed: watch::Receiver<Programmed>,
    pub reporter: Arc<Reporter>,
}

/// A container's place on a network.
#[derive(Clone, Debug, PartialEq)]
pub struct Attached {
    /// The network.
    pub network: Network,
    /// With prefix length.
    pub address: String,
    /// An IPv6 address beside an IPv4 one; empty = none.
    pub address6: String,
}

impl Link {
    /// To the manager that has the session.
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

    /// What is in a secret or config of a task of this node.
    ///
    /// # Errors
    /// The managers refuse, or none of them answers.
    pub async fn file(&self, request: GetTaskFileRequest) -> Result<Bytes, Status> {
        in_time(async {
            let mut client = TasksClient::new(self.channel().await?);
            Ok(client.get_file(request).await?.into_inner().data)
        })
        .await
    }

    /// Those of the tasks that the cluster no longer remembers.
    ///
    /// # Errors
    /// No manager answers.
    pub async fn forgotten(&self, task_ids: Vec<String>) -> Result<Vec<String>, Status> {
        in_time(async {
            let mut client = TasksClient::new(self.channel().await?);
            let answer = client.forgotten(ForgottenRequest { task_ids }).await?;
            Ok(answer.into_inner().task_ids)
        })
        .await
    }
}

/// Within the time that a person waits for a container to start.
async fn in_time<T>(work: impl Future<Output = Result<T, Status>>) -> Result<T, Status> {
    let late = || Status::deadline_exceeded("no manager of the swarm has answered in time");
    let done = tokio::time::timeout(ATTACH_MAX, work).await;
    done.unwrap_or_else(|_| Err(late()))
}

impl Attachments {
    fn link(&self) -> Result<Link, Status> {
        let link = self.0.agent.borrow().clone();
        link.ok_or_else(|| Status::unavailable("this node is not part of a swarm"))
    }

    /// All networks of the cluster; none while the node is in no swarm.
    ///
    /// # Errors
    /// No manager answers.
    pub async fn networks(&self) -> Result<Vec<Network>, Status> {
        let Ok(link) = self.link() else {
            return Ok(Vec::new());
        };
        in_time(async {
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

    /// Attaches a container to a network. Returns when this node has the network's tables.
    ///
    /// # Errors
    /// The managers refuse, or none of them answers. The container has to let go all the same.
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
        let attached = self.ask(request).await?;
        self.hold(container, [id]);
        Ok(attached)
    }

    /// Has the managers make an attachment, unless they have it. It is given back if no container holds it.
    ///
    /// # Errors
    /// The managers refuse, or none of them answers.
    pub(crate) async fn ask(&self, request: AttachRequest) -> Result<Attached, Status> {
        let link = self.link()?;
        let id = TaskId::from(&request.id);
        in_time(async {
            let answer = link.client().await?.attach(request).await?.into_inner();
            let network = answer.network.unwrap_or_default();
            let attachment = answer.attachment.unwrap_or_default();
            let mut given = attachment
                .networks
                .into_iter()
                .flat_map(|given| given.addresses);
            let address = given
                .next()
                .ok_or_else(|| Status::internal("the managers gave no address"))?;
            let address6 = given.next().unwrap_or_default();
            let wanted = NetworkId::from(&network.id);
            let mut programmed = link.programmed.clone();
            let told = programmed.wait_for(|told| {
                let view = told.networks.get(&wanted);
                view.is_some_and(|view| view.endpoints.contains_key(&id))
            });
            told.await
                .map_err(|_| Status::unavailable("this node is stopping"))?;
            Ok(Attached {
                network,
                address,
                address6,
            })
        })
        .await
    }

    /// The container holds these, too, and the managers have granted them.
    pub fn hold(&self, container: &ContainerId, ids: impl IntoIterator<Item = TaskId>) {
        let granted = ids.into_iter().map(|id| (id, true));
        self.0.held.send_modify(|held| {
            held.entry(container.clone()).or_default().extend(granted);
        });
    }

    /// The container holds these only: the others are given back.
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

    /// The container runs: others find it by its names from now on.
    pub fn runs(&self, container: &ContainerId, pid: i32) {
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

    pub(crate) fn begin(&self, link: Link) {
        self.0.agent.send_replace(Some(link));
    }

    pub(crate) fn end(&self) {
        self.0.agent.send_replace(None);
    }

    /// Waits until containers hold attachments that the managers have no more, and returns those.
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

    /// Those that were granted and that the managers do not have.
    fn missing(&self, goal: &Goal) -> BTreeMap<ContainerId, Vec<TaskId>> {
        let mut missing: BTreeMap<_, Vec<_>> = BTreeMap::new();
        // Before the first assignments, and while the node leaves, the goal is empty whatever the managers have.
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

    /// Whether [`tidy`] has something to give back.
    pub(crate) fn has_surplus(&self) -> bool {
        self.link()
            .is_ok_and(|link| !self.surplus(&link.goal.borrow()).is_empty())
    }

    /// Those that the managers still have and no container holds.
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

/// Gives back what no container holds, for as long as the agent runs.
pub(crate) async fn tidy(attachments: Attachments, link: Link, cancel: CancellationToken) {
    let mut held = attachments.0.held.subscribe();
    let mut goal = link.goal.clone();
    let work = async {
        loop {
            held.mark_unchanged();
            let surplus = attachments.surplus(&goal.borrow_and_update());
            let given_back = async {
                for id in surplus {
                    link.client().await?.detach(DetachRequest { id }).await?;
                }
                Ok::<_, Status>(())
            };
            if let Err(status) = given_back.await {
                tracing::warn!(
                    error = status.message(),
                    "an address on a network is not given back yet"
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
