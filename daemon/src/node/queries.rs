//! Information about this node and access to its tasks (logs, exec). Never changes the membership.

use std::collections::BTreeMap;
use std::time::SystemTime;

use sha2::{Digest as _, Sha256};
use swarm_agent::audit::Audit;
use swarm_agent::{Agent, AgentError};
use swarm_manager::images::{self, tags::Tag};
use swarm_proto::defaults::GATEWAY_BRIDGE;
use swarm_proto::v1::Pressure;
use swarm_proto::v1::{
    Author, InfoResponse, ListRetainedLogsRequest, ListRetainedLogsResponse, LocalNetwork,
    LocalState, ResolveImageRequest,
};
use swarm_proto::{NetworkId, NodeId};
use swarm_runtime::{ExecConfig, ExecSession, LogOptions, LogStream, ResolvedImage, RuntimeError};
use swarm_store::Consensus as _;
use swarm_sys::owner::Owner;
use tonic::Status;

use super::{Node, is_disconnected, not_in_swarm};
use crate::manager::RunningManager;
use crate::member::Membership;
use crate::timing::LOCK_TIMEOUT;

impl Node {
    /// Returns the names of the cluster networks present on this node, by ID.
    pub async fn networks_by_id(&self) -> Option<BTreeMap<NetworkId, String>> {
        let member = tokio::time::timeout(LOCK_TIMEOUT, self.member.read())
            .await
            .ok()?;
        let held = member.as_ref()?.agent.held_networks().await;
        let names = held
            .into_iter()
            .map(|(id, network)| (id, network.name().to_owned()));
        Some(names.collect())
    }

    /// Adds what uses the space of the data disk, if that is nearly full.
    pub async fn add_disk_consumers(&self, info: &mut InfoResponse) {
        if let (Some(disk), Some(containers)) = (info.disks.first_mut(), &self.env.containers) {
            disk.consumers = self.disk_consumers.of(disk, containers).await;
        }
    }

    /// Returns the resources that the node's containers are running out of.
    pub async fn pressure(&self) -> Vec<Pressure> {
        let mut all = self.env.runtime.pressure().await;
        for pressure in &mut all {
            let mut views = self.env.containers.iter().flat_map(|it| it.list());
            let view = views.find(|it| it.task.is_none() && it.owner.as_str() == pressure.largest);
            if let Some(view) = view {
                pressure.largest = view.container.name.clone();
            }
        }
        all
    }

    /// Returns the time to add to timeouts for the cluster's distances.
    pub(crate) fn allowance(&self) -> std::time::Duration {
        self.with_membership(|member| member.agent.session().borrow().timing.allowance)
            .unwrap_or_default()
    }

    /// Returns the node information for `swarm info`.
    pub fn info(&self) -> InfoResponse {
        let mut info = InfoResponse {
            state: LocalState::Inactive.into(),
            hostname: self.env.hostname.clone(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            now: Some(SystemTime::now().into()),
            warnings: self.env.host.warnings(),
            booted_at: self.env.host.booted_at().map(Into::into),
            network_faults: self.env.dataplane.faults(),
            disks: self
                .env
                .host
                .disk_use(&self.env.data_dir)
                .into_iter()
                .collect(),
            ..Default::default()
        };
        // The lock is held for the whole of a join or leave, so report that as pending.
        let Ok(member) = self.member.try_read() else {
            info.set_state(LocalState::Pending);
            return info;
        };
        let Some(member) = &*member else {
            let replaced = self
                .check_data_dir(None)
                .err()
                .map(|status| status.message().to_owned());
            if let Some(error) = replaced.or_else(|| self.copy_error()) {
                info.set_state(LocalState::Error);
                info.error = error;
            } else if self.is_locked() {
                info.set_state(LocalState::Locked);
            }
            return info;
        };
        info.set_state(LocalState::Active);
        info.node_id = member.identity.node_id().to_string();
        info.cluster_id = member.identity.cluster_id().to_string();
        info.set_role(member.identity.role());
        let location = &member.location.settings;
        info.advertise_addr = location.advertise_addr.to_string();
        info.data_path_addr = location.data_path_addr.to_string();
        info.error = self.problems(member).join("; ");
        info.managers = member.managers();
        let session = member.agent.session().borrow().clone();
        let mut peers = session.info.iter().flat_map(|known| &known.managers);
        if let Some(peer) = peers.find(|peer| session.manager.as_ref() == Some(&peer.addr)) {
            info.session_manager_id.clone_from(&peer.node_id);
        }
        info.session_round_trip_micros =
            u32::try_from(session.timing.round_trip.as_micros()).unwrap_or(u32::MAX);
        info.cluster_allowance_ms = swarm_proto::liveness::to_millis(session.timing.allowance);
        info.containers_running =
            u32::try_from(member.agent.containers_running()).unwrap_or(u32::MAX);
        info.certificate_expires = Some(member.identity.validity().not_after.into());
        info.control_available = self.slot.is_open();
        if let Some((nodes, managers)) = member.with_manager(RunningManager::counts) {
            info.node_count = nodes;
            info.manager_count = managers;
        }
        let copies = member.with_manager(|running| running.manager().machines().copies());
        info.copies = copies.unwrap_or_default();
        let level = member.with_manager(RunningManager::feature_level);
        info.feature_level = level.unwrap_or_default();
        if let Some(reports) = member.with_manager(RunningManager::backup_reports) {
            (info.backup_error, info.backup_audit) = (reports.error(), reports.audit());
        }
        info
    }

    /// Lists the problems that currently keep this node from participating in its swarm.
    fn problems(&self, member: &Membership) -> Vec<String> {
        let local = self.env.host.addresses().unwrap_or_default();
        let moved = member.stored.locate(&local).address_error;
        let session = member.agent.session();
        let session = session.borrow();
        let disconnected = match &session.last_error {
            Some(error) if is_disconnected(&session) => Some(format!(
                "this node is not connected to any manager (if all managers have new addresses, \
                 run `swarm join` with one of them): {error}"
            )),
            _ => None,
        };
        let expired = member
            .identity
            .validity()
            .expired(SystemTime::now())
            .then(|| {
                "the certificate of this node has expired: if the system clock is correct, run `swarm \
                 recover --certificates` on a manager"
                    .to_owned()
            });
        expired
            .into_iter()
            .chain(moved)
            .chain(disconnected)
            .collect()
    }

    /// Lists the gateway bridge and the overlay networks that this node's tasks use.
    pub async fn local_networks(&self) -> Vec<LocalNetwork> {
        let Some(member) = &*self.member.read().await else {
            return Vec::new();
        };
        local_networks(&member.agent, &member.identity.node_id()).await
    }

    /// Describes an image as its registry or, if the request says so, this node has it.
    ///
    /// # Errors
    /// Fails if the image does not exist, the registry is unreachable, or the tag
    /// [is ambiguous](Tag::is_ambiguous).
    pub async fn resolve_image(
        &self,
        request: &ResolveImageRequest,
        rights: &swarm_proto::v1::Rights,
    ) -> Result<ResolvedImage, RuntimeError> {
        let state = self.query_manager(|manager| manager.raft().store().state());
        if let Some(state) = state.await
            && let Ok(named) = swarm_proto::image::ImageRef::parse(&request.image)
        {
            if !request.local
                && named.digest().is_none()
                && let Some(tag) = Tag::of(&state, rights, &named)
                && tag.is_ambiguous(request.service.as_deref())
            {
                return Err(RuntimeError::Conflict(format!(
                    "the image that {named} means depends on the service, because another user has pushed it: deploy the tag without a digest, or see `swarm image ls`"
                )));
            }
            if let Some(image) = images::resolve(&state, rights, &named) {
                return Ok(ResolvedImage {
                    image: named.pinned(&image.digest).to_string(),
                    platforms: Vec::from_iter(image.platform.clone()),
                    volumes: image.volumes.clone(),
                    in_cluster: true,
                    ..ResolvedImage::default()
                });
            }
        }
        let runtime = &self.env.runtime;
        if !request.local {
            return runtime.resolve(&request.image, request.auth.as_ref()).await;
        }
        Ok(ResolvedImage {
            volumes: runtime.image_volumes(&request.image).await?,
            ..ResolvedImage::default()
        })
    }

    /// Starts a process for `user` in the container of a task of this node.
    ///
    /// # Errors
    /// Fails if the task is not on this node, or the process cannot be started.
    pub async fn exec(
        &self,
        user: Author,
        task: &str,
        config: ExecConfig,
    ) -> Result<ExecSession, Status> {
        let member = self.member.read().await;
        let agent = &member.as_ref().ok_or_else(not_in_swarm)?.agent;
        let task = agent.running_task(task).map_err(agent_status)?.task;
        let (command, terminal) = (&config.command, config.tty.is_some());
        agent.audit().record(user, &task, command, terminal).await;
        agent.exec(&task.id, config).await.map_err(agent_status)
    }

    /// Returns the record of users' access to this node's tasks, while the node is in a swarm.
    pub async fn audit(&self) -> Option<Audit> {
        Some(self.member.read().await.as_ref()?.agent.audit())
    }

    /// Returns the owner of the network sandbox of a task of this node.
    ///
    /// # Errors
    /// Fails if the task is not running on this node, or uses the host's network.
    pub async fn sandbox_owner(&self, task: &str) -> Result<Owner, Status> {
        let member = self.member.read().await;
        let agent = &member.as_ref().ok_or_else(not_in_swarm)?.agent;
        agent.sandbox_owner(task).map_err(agent_status)
    }

    /// Lists the ended tasks whose logs this node keeps.
    ///
    /// # Errors
    /// Fails if the logs cannot be read.
    pub async fn retained_logs(
        &self,
        request: ListRetainedLogsRequest,
    ) -> Result<ListRetainedLogsResponse, RuntimeError> {
        match self.env.runtime.retained_logs() {
            Some(logs) => logs.list(request).await,
            None => Ok(ListRetainedLogsResponse::default()),
        }
    }

    /// Streams the logs of a task on this node.
    ///
    /// # Errors
    /// Fails if the task is not on this node.
    pub async fn logs(&self, task: &str, options: LogOptions) -> Result<LogStream, Status> {
        let member = self.member.read().await;
        let agent = &member.as_ref().ok_or_else(not_in_swarm)?.agent;
        agent.logs(task, options).await.map_err(agent_status)
    }
}

/// Lists the gateway bridge, then the overlay networks present on this node. The bridge is always
/// listed, but has no subnet until a task first needs it; the subnet is then chosen to overlap no
/// other network.
async fn local_networks(agent: &Agent, node: &NodeId) -> Vec<LocalNetwork> {
    let mut networks = vec![LocalNetwork {
        id: gateway_id(node),
        name: GATEWAY_BRIDGE.to_owned(),
        driver: "bridge".to_owned(),
        scope: "local".to_owned(),
        subnets: agent.gateway_subnet().into_iter().collect(),
        ..LocalNetwork::default()
    }];
    for network in agent.held_networks().await.into_values() {
        let spec = network.spec.clone().unwrap_or_default();
        let pools = network
            .subnets
            .iter()
            .filter_map(|subnet| subnet.pool.as_ref());
        networks.push(LocalNetwork {
            id: network.id.clone(),
            name: spec.annotations.unwrap_or_default().name,
            driver: spec.driver,
            scope: "swarm".to_owned(),
            subnets: pools.map(|pool| pool.subnet.clone()).collect(),
            internal: spec.internal,
            network: Some(network),
        });
    }
    networks
}

/// Derives the gateway bridge's ID from the node ID, so it is stable while the node is a member.
fn gateway_id(node: &NodeId) -> String {
    let digest = Sha256::digest(format!("{GATEWAY_BRIDGE} {node}"));
    swarm_proto::id::encode(u128::from_be_bytes(
        digest[..16].try_into().expect("a SHA-256 has 32 bytes"),
    ))
}

fn agent_status(error: AgentError) -> Status {
    match error {
        AgentError::Runtime(error) => error.into(),
        AgentError::NoSuchTask(_) => Status::not_found(error.to_string()),
        AgentError::Ambiguous(_) | AgentError::SeveralTasks { .. } => {
            Status::invalid_argument(error.to_string())
        }
        AgentError::NotRunning { .. }
        | AgentError::NeverRan { .. }
        | AgentError::HostNetwork(_) => Status::failed_precondition(error.to_string()),
        AgentError::Stopped => Status::unavailable(error.to_string()),
        AgentError::Local(_) | AgentError::Network(_) => Status::internal(error.to_string()),
    }
}
