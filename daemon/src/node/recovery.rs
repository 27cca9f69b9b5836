//! Recovery from quorum loss and expired certificates, and the steps that all recoveries share.
//! `recovery.proto` documents each operation.
//!
//! Recovery from the log, from a backup and from the agents all end the same way: this node becomes
//! the only manager of the recovered state and starts a new epoch, a number that increases with
//! each recovery.

use std::sync::Arc;
use std::time::SystemTime;

use futures::future::join_all;
use swarm_manager::ca::{InitParams, certify_self, first_node};
use swarm_manager::clock::system_clock;
use swarm_proto::v1::{
    self, Cluster, InitRequest, NodeAddresses, NodeRole, RecoverRequest, Recovered, Replica,
};
use swarm_raft::RaftNode;
use swarm_store::{Consensus as _, State};
use tonic::Status;

use super::{Node, failed, not_in_swarm};
use crate::manager::ManagerContext;
use crate::quorum_recovery::{counts, objection};
use crate::settings::Settings;
use crate::{init, quorum_recovery};

impl Node {
    /// Returns this node's Raft member, or an `UNAVAILABLE` status that explains why there is none.
    pub(crate) async fn raft(&self) -> Result<Arc<RaftNode>, Status> {
        // Wait for a restart of the node's components, for example after an address change.
        drop(self.member.read().await);
        let raft = self
            .query_manager(|manager| Arc::clone(manager.raft()))
            .await;
        raft.ok_or_else(|| Status::unavailable(self.slot.unavailable_reason()))
    }

    pub(super) async fn context(&self) -> Result<ManagerContext, Status> {
        Ok(self
            .member
            .read()
            .await
            .as_ref()
            .ok_or_else(not_in_swarm)?
            .context
            .clone())
    }

    pub(super) fn founder_params(&self, settings: &Settings) -> Result<InitParams, Status> {
        init::params(
            &InitRequest::default(),
            &self.env.hostname,
            settings.advertise_addr.to_string(),
        )
        .map_err(Status::internal)
    }

    pub(crate) async fn renew_expired(&self) -> Result<(), Status> {
        let (state, identity) = (
            self.raft().await?.store().state(),
            self.context().await?.identity,
        );
        let material = certify_self(cluster_of(&state)?, &identity.peer(), SystemTime::now())?;
        self.keys.renew(material.clone()).map_err(failed)?;
        identity.replace(material).map_err(failed)?;
        let allowed = self
            .query_manager(|manager| manager.ca().allow_expired())
            .await;
        allowed.ok_or_else(|| Status::unavailable(self.slot.unavailable_reason()))
    }

    /// Queries every manager for its Raft log position and quorum status. This manager's entry is
    /// first in the result.
    pub(crate) async fn survey(&self) -> Result<Vec<Replica>, Status> {
        let (raft, identity) = (self.raft().await?, self.context().await?.identity);
        let (state, mut members) = (raft.store().state(), raft.members());
        members.sort_by_key(|member| member.raft_id != raft.raft_id());
        let requests = members.iter().map(|member| async {
            let replica = if member.raft_id == raft.raft_id() {
                quorum_recovery::replica(&raft).await
            } else {
                quorum_recovery::query_replica(&identity, member.addr.clone()).await
            };
            let hostname = state.hostname_of(&member.node_id);
            Replica {
                node_id: member.node_id.to_string(),
                hostname: hostname.to_owned(),
                addr: member.addr.clone(),
                ..replica
            }
        });
        Ok(join_all(requests).await)
    }

    pub(crate) async fn recover(&self, request: RecoverRequest) -> Result<Recovered, Status> {
        if self.raft().await?.store().state().is_gathering() {
            return Err(Status::failed_precondition(swarm_manager::ca::GATHERING));
        }
        if !request.force
            && let Some(objection) = objection(&self.survey().await?)
        {
            return Err(Status::failed_precondition(format!(
                "{objection} (use --force to recover on this node anyway)"
            )));
        }
        let salvaged = |context: ManagerContext| async move {
            swarm_raft::salvage(&context.raft_config())
                .await
                .map_err(failed)
        };
        let addresses = request.addresses.unwrap_or_default();
        let recovered = self.restart_in_new_epoch(addresses, salvaged).await?;
        // With an expired certificate, the agent connects only after `recover --certificates`.
        let validity = self.context().await?.identity.validity();
        if !validity.expired(SystemTime::now()) {
            self.confirm_connection().await?;
        }
        Ok(recovered)
    }

    /// Stops this manager and restarts it as the only manager of a recovered cluster, whose state
    /// comes from the `source` callback. On failure the node resumes from its existing log.
    pub(super) async fn restart_in_new_epoch<F>(
        &self,
        at: NodeAddresses,
        source: impl FnOnce(ManagerContext) -> F,
    ) -> Result<Recovered, Status>
    where
        F: Future<Output = Result<State, Status>>,
    {
        let mut guard = self.lock_checked().await?;
        let member = guard.0.as_ref().ok_or_else(not_in_swarm)?;
        let (settings, context) = (
            self.with_addresses(&member.stored, at).await?,
            member.context.clone(),
        );
        let params = InitParams {
            node_id: context.identity.node_id(),
            ..self.founder_params(&settings)?
        };
        let addr = settings
            .locate(&self.env.host.addresses()?)
            .settings
            .advertise_addr
            .to_string();
        guard.stop_member().await;
        let result = async {
            let before = source(context.clone()).await?;
            let founder = v1::Node {
                role_since: context.identity.peer().as_of,
                ..first_node(&params)
            };
            let state = begin_epoch(&before, &founder, &addr, |_| false)?;
            settings.save(&self.env.data_dir).map_err(failed)?;
            swarm_raft::found(&context.raft_config(), &state)
                .await
                .map_err(failed)?;
            Ok(recovered(&before, &state))
        };
        let result = result.await;
        self.restart(guard).await?;
        result
    }
}

/// Returns warnings about credentials that a restore makes valid again, although they may have been
/// revoked since, and about encryption that it may turn off.
/// `source` is how the warnings refer to the restored backup or log.
pub(super) fn credential_warnings(cluster: &Cluster, source: &str) -> Vec<String> {
    let mut warnings = vec![format!(
        "The join tokens were restored from {source}; run `swarm join-token --rotate` to replace \
         them."
    )];
    if cluster
        .root_ca
        .as_ref()
        .is_some_and(|root| root.next.is_some())
    {
        warnings.push(
            "A root CA rotation was in progress, and the tokens change when it completes. If the \
             join command above is rejected, do not leave the swarm: run `swarm join-token \
             worker` for the new command."
                .to_owned(),
        );
    }
    if !cluster.unlock_key.is_empty() {
        warnings.push(format!(
            "This manager is locked with the unlock key of {source}. Run `swarm unlock-key` before it \
             is restarted, and keep that key."
        ));
    }
    if cluster.encrypt_overlays() == Some(false) {
        warnings.push(format!(
            "The encryption of all overlays is off, as in {source}. If it was turned on later, run \
             `swarm cluster update --encrypt-overlays`."
        ));
    }
    let users: Vec<&str> = cluster
        .client_certificates
        .iter()
        .map(|client| client.name.as_str())
        .collect();
    if !users.is_empty() {
        warnings.push(format!(
            "The certificates of {} are valid, even if they were revoked after {source} was saved.",
            users.join(", ")
        ));
    }
    warnings
}

pub(super) fn cluster_of(state: &State) -> Result<&Cluster, Status> {
    state.cluster().map(|cluster| &**cluster).ok_or_else(|| {
        Status::failed_precondition("this manager has not received the cluster state yet")
    })
}

pub(super) fn begin_epoch(
    before: &State,
    founder: &v1::Node,
    addr: &str,
    gone: impl Fn(&v1::Node) -> bool,
) -> Result<State, Status> {
    let state = before
        .begin_epoch(founder, addr, gone, system_clock()())
        .map_err(|refused| Status::failed_precondition(refused.message))?;
    // Encode and decode the state as a check: a state that cannot be decoded must never replace the
    // Raft log.
    State::decode(&state.encode()).map_err(failed)
}

pub(super) fn recovered(before: &State, state: &State) -> Recovered {
    let others = || state.nodes().filter(|node| node.manager_status.is_none());
    let demoted = others().filter(|node| {
        before
            .node(&node.id)
            .is_some_and(|was| was.role() == NodeRole::Manager)
    });
    let tokens = state
        .cluster()
        .and_then(|cluster| cluster.root_ca.as_ref()?.join_tokens.clone());
    Recovered {
        addr: state
            .nodes()
            .find_map(|node| node.manager_status.clone())
            .unwrap_or_default()
            .addr,
        token: tokens.unwrap_or_default().worker,
        objects: counts(state),
        nodes: others().map(|node| node.hostname().to_owned()).collect(),
        demoted: demoted.map(|node| node.hostname().to_owned()).collect(),
        ..Recovered::default()
    }
}
