//! Attachments of standalone containers to cluster networks.
//!
//! Each container registers the attachments that it uses, and the node's assignments list the
//! attachments that the managers have granted. [`Attachments::release_unused`] releases each
//! granted attachment that no container has registered. Attachments that the managers have lost,
//! for example in a restore from backup, are requested again ([`Attachments::lost`]).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::BoxStream;
use swarm_proto::v1::{AttachRequest, ContainerStatus, Network, TaskState, TaskStatus};
use swarm_proto::{ContainerId, TaskId};
use swarm_sys::retry::RETRY;
use tokio::sync::watch;
use tonic::Status;

/// How long a starting container waits for the release of unused attachments.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(10);

/// The cluster's managers, as seen by the engine. The agent implements this trait.
#[async_trait::async_trait]
pub trait Managers: Send + Sync + 'static {
    /// Whether the node has a session with a manager that can reach the leader.
    fn has_leader(&self) -> bool;

    /// Waits until [`Self::has_leader`] is true. Never returns after the agent has stopped.
    async fn wait_for_leader(&self);

    /// Lists all cluster networks.
    async fn networks(&self) -> Result<Vec<Network>, Status>;

    /// Requests an attachment, and returns once the network's tables are programmed. Idempotent.
    async fn attach(&self, request: AttachRequest) -> Result<Attached, Status>;

    /// Releases an attachment.
    async fn detach(&self, id: &TaskId) -> Result<(), Status>;

    /// Queues a status report for an attachment.
    fn report(&self, id: &TaskId, status: TaskStatus);

    /// Returns the attachments in the node's current assignments.
    fn granted(&self) -> Granted;

    /// Yields once at the start and then whenever the result of [`Self::granted`] may have changed.
    /// Ends when the agent stops.
    fn changes(&self) -> BoxStream<'static, ()>;
}

/// The attachments that the managers have assigned to this node.
#[derive(Clone, Debug, Default)]
pub struct Granted {
    /// The IDs of the attachments.
    pub ids: BTreeSet<TaskId>,
    /// Whether `ids` is authoritative. False before the first assignments arrive and while the node
    /// is leaving; `ids` is then empty even if the managers still have the attachments.
    pub is_complete: bool,
}

/// The cluster network attachments of this node's standalone containers. Clones share state.
#[derive(Clone, Default)]
pub struct Attachments(Arc<Inner>);

#[derive(Default)]
struct Inner {
    /// The attachments that each container uses; the flag is true once the managers have granted
    /// one.
    held: watch::Sender<BTreeMap<ContainerId, BTreeMap<TaskId, bool>>>,
    /// The link to the managers; `None` while the node is not in a swarm.
    managers: watch::Sender<Option<Arc<dyn Managers>>>,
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

impl Attachments {
    fn link(&self) -> Result<Arc<dyn Managers>, Status> {
        let link = self.0.managers.borrow().clone();
        link.ok_or_else(|| Status::unavailable("this node is not part of a swarm"))
    }

    /// Fails with the reason if a request for an attachment cannot succeed now.
    pub(crate) fn check_leader(&self) -> Result<(), Status> {
        let reason = match &*self.0.managers.borrow() {
            Some(managers) if managers.has_leader() => return Ok(()),
            Some(_) => "waiting for a connection to a manager that has a quorum",
            None => "waiting until this node is in a swarm and unlocked",
        };
        Err(Status::unavailable(reason))
    }

    /// Waits until [`Self::check_leader`] succeeds, also across restarts of the agent.
    pub(crate) async fn wait_for_leader(&self) {
        let mut current = self.0.managers.subscribe();
        loop {
            let managers = current.borrow_and_update().clone();
            let found = async {
                managers?.wait_for_leader().await;
                Some(())
            };
            tokio::select! {
                Some(()) = found => return,
                _ = current.changed() => {}
            }
        }
    }

    /// Lists all cluster networks. The list is empty while the node is not in a swarm.
    ///
    /// # Errors
    /// Fails if no manager responds in time.
    pub async fn networks(&self) -> Result<Vec<Network>, Status> {
        let Ok(link) = self.link() else {
            return Ok(Vec::new());
        };
        link.networks().await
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

    /// Requests an attachment from a manager; idempotent. Register the attachment for a container
    /// first, or [`Self::release_unused`] releases it.
    ///
    /// # Errors
    /// Fails if the manager rejects the request or none responds in time.
    pub(crate) async fn request(&self, request: AttachRequest) -> Result<Attached, Status> {
        self.link()?.attach(request).await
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
            link.report(&id, status);
        }
    }

    /// Starts sending requests to `managers`. Called when the agent starts.
    pub fn begin(&self, managers: Arc<dyn Managers>) {
        self.0.managers.send_replace(Some(managers));
    }

    /// Stops sending requests to the managers. Called when the agent stops.
    pub fn end(&self) {
        self.0.managers.send_replace(None);
    }

    /// Waits until the managers have lost attachments that containers still use, and returns them.
    pub(crate) async fn lost(&self) -> BTreeMap<ContainerId, Vec<TaskId>> {
        let mut current = self.0.managers.subscribe();
        loop {
            let managers = current.borrow_and_update().clone();
            let found = async {
                let managers = managers?;
                let mut changes = managers.changes();
                loop {
                    changes.next().await?;
                    let lost = self.missing(managers.as_ref());
                    if !lost.is_empty() {
                        return Some(lost);
                    }
                }
            };
            tokio::select! {
                Some(lost) = found => return lost,
                _ = current.changed() => {}
            }
        }
    }

    /// Returns the attachments that were granted earlier but are no longer in the node's
    /// assignments.
    fn missing(&self, managers: &dyn Managers) -> BTreeMap<ContainerId, Vec<TaskId>> {
        // Read `held` before the assignments. An attachment is assigned before `held` marks it as
        // granted, so in this order a new attachment never appears to be missing.
        let held = self.0.held.borrow();
        let granted = managers.granted();
        let mut missing: BTreeMap<_, Vec<_>> = BTreeMap::new();
        if !granted.is_complete {
            return missing;
        }
        for (container, ids) in held.iter() {
            for (id, is_granted) in ids {
                if *is_granted && !granted.ids.contains(id) {
                    missing
                        .entry(container.clone())
                        .or_default()
                        .push(id.clone());
                }
            }
        }
        missing
    }

    /// Whether [`Self::release_unused`] has attachments to release.
    pub(crate) fn has_surplus(&self) -> bool {
        self.link()
            .is_ok_and(|managers| !self.surplus(managers.as_ref()).is_empty())
    }

    /// Returns the assigned attachments that no container uses.
    fn surplus(&self, managers: &dyn Managers) -> BTreeSet<TaskId> {
        // Read the assignments before `held`. A container registers an attachment before requesting
        // it, so in this order a new attachment never appears to be unused.
        let mut surplus = managers.granted().ids;
        let held = self.0.held.borrow();
        surplus.retain(|id| !held.values().any(|ids| ids.contains_key(id)));
        surplus
    }

    /// Releases the attachments that no container uses, without waiting for
    /// [`Self::release_unused`] to do so.
    pub(crate) async fn release_surplus(&self) -> Result<(), Status> {
        let managers = self.link()?;
        let released = tokio::time::timeout(RELEASE_TIMEOUT, self.detach_surplus(&*managers));
        let late = |_| Status::deadline_exceeded("no manager responded in time");
        released.await.map_err(late)?
    }

    async fn detach_surplus(&self, managers: &dyn Managers) -> Result<(), Status> {
        for id in self.surplus(managers) {
            managers.detach(&id).await?;
        }
        Ok(())
    }

    /// Calls `report` with the assigned attachments that no container uses: at the start, and
    /// whenever they may have changed. Returns when the agent stops.
    pub async fn watch_unused(&self, managers: &dyn Managers, report: impl Fn(BTreeSet<TaskId>)) {
        let mut held = self.0.held.subscribe();
        let mut changes = managers.changes();
        loop {
            tokio::select! {
                changed = changes.next() => if changed.is_none() { return },
                changed = held.changed() => if changed.is_err() { return },
            }
            report(self.surplus(managers));
        }
    }

    /// Releases attachments that no container uses, until the agent stops.
    pub async fn release_unused(&self, managers: &dyn Managers) {
        let mut held = self.0.held.subscribe();
        let mut changes = managers.changes();
        loop {
            held.mark_unchanged();
            if let Err(status) = self.detach_surplus(managers).await {
                tracing::warn!(
                    error = status.message(),
                    "cannot release an unused network attachment; retrying"
                );
                tokio::time::sleep(RETRY).await;
                continue;
            }
            tokio::select! {
                changed = changes.next() => if changed.is_none() { return },
                changed = held.changed() => if changed.is_err() { return },
            }
        }
    }
}
