//! Restores a cluster from a backup, with this node as its only manager.

use std::sync::Arc;
use std::time::SystemTime;

use swarm_identity::{DataKey, Identity, PeerIdentity, Stored, UnlockKey};
use swarm_manager::ca::{InitParams, certify_self, first_node, new_root};
use swarm_manager::clock::system_clock;
use swarm_proto::v1::{self, NodeRole, NodeState, Recovered, RestoreRequest};
use swarm_store::State;
use tonic::Status;

use super::recovery::{begin_epoch, cluster_of, credential_warnings, recovered};
use super::{Node, failed};
use crate::manager::StartMode;
use crate::quorum_recovery;

impl Node {
    /// Creates a cluster with this node as its only manager. `before` is the state read from the
    /// backup.
    ///
    /// # Errors
    /// Fails if the node is in a swarm, or a manager of the backup still responds.
    pub async fn restore(
        &self,
        before: State,
        request: RestoreRequest,
    ) -> Result<Recovered, Status> {
        let mut member = self.member.write().await;
        self.check_not_in_swarm(member.as_ref())?;
        let settings = self
            .settings_for(&request.addresses.clone().unwrap_or_default(), None)
            .await?;
        let params = self.founder_params(&settings)?;
        let state = self.restored_state(&before, &params, &request)?;
        let cluster = cluster_of(&state)?;
        let subject = PeerIdentity {
            node_id: params.node_id,
            role: NodeRole::Manager,
            cluster_id: (&cluster.id).into(),
            as_of: state.index(),
        };
        let material = certify_self(cluster, &subject, SystemTime::now())?;
        let identity = Identity::on(material.clone(), Arc::clone(&self.env.net)).map_err(failed)?;
        if !request.force && !request.rehearse {
            self.check_no_manager_runs(&before).await?;
        }
        let unlock_key = UnlockKey::parse(&cluster.unlock_key);
        let mut warnings = credential_warnings(cluster, "the backup");
        warnings.extend(swarm_manager::volumes::awaited(&state));
        let (response, stored) = (
            Recovered {
                warnings,
                rehearsal: request.rehearse,
                ..recovered(&before, &state)
            },
            Stored {
                material,
                data_key: DataKey::random(),
            },
        );
        *member = Some(
            self.enter(
                identity,
                stored,
                unlock_key,
                settings,
                Some(StartMode::Epoch(Box::new(state))),
                None,
            )
            .await?,
        );
        drop(member);
        self.confirm_connection().await?;
        Ok(response)
    }

    /// Returns the state with which this node, described by `params`, continues from `before`.
    fn restored_state(
        &self,
        before: &State,
        params: &InitParams,
        request: &RestoreRequest,
    ) -> Result<State, Status> {
        // This host replaces the node in the backup that has the same hostname, and inherits its
        // labels. If several match, it replaces all that are down, but at most one of the others,
        // preferably a manager.
        let is_down = |node: &v1::Node| node.state() == NodeState::Down;
        let replaced = before
            .nodes()
            .filter(|node| node.hostname() == self.env.hostname)
            .min_by_key(|node| (node.role() != NodeRole::Manager, is_down(node)));
        let is_replaced = |node: &v1::Node| {
            node.hostname() == self.env.hostname
                && (is_down(node) || replaced.is_some_and(|replaced| replaced.id == node.id))
        };
        let mut founder = first_node(params);
        let inherited = replaced.filter(|_| !request.rehearse);
        founder.spec = inherited.and_then(|it| it.spec.clone()).or(founder.spec);
        let mut state = begin_epoch(before, &founder, &params.advertise_addr, |node| {
            request.forget_nodes || request.rehearse || is_replaced(node)
        })?
        .restored_from(before);
        if request.rehearse {
            self.check_is_spare(before)?;
            state = state.as_rehearsal(new_root(system_clock()()).map_err(failed)?);
        }
        Ok(state)
    }

    /// Fails if one of the managers in `before` responds.
    async fn check_no_manager_runs(&self, before: &State) -> Result<(), Status> {
        let managers = before
            .nodes()
            .filter_map(|node| Some(node.manager_status.as_ref()?.addr.clone()));
        if let Some(alive) = quorum_recovery::any_manager(&self.env.net, managers.collect()).await {
            return Err(Status::failed_precondition(format!(
                "a manager is still running at {alive} and may have newer state than the backup: \
                 join it, or run `ssh root@HOST swarm recover` for that host (use --rehearse to test the backup, or --force \
                 to restore anyway)",
            )));
        }
        Ok(())
    }

    /// Checks that a rehearsal of `backup` would find none of its volumes on this host.
    fn check_is_spare(&self, backup: &State) -> Result<(), Status> {
        let own = self.env.containers.iter().flat_map(|it| it.volumes());
        let names = own.map(|view| view.volume.name);
        let known = Vec::from_iter(names.filter(|it| backup.volumes_named(it).next().is_some()));
        if known.is_empty() {
            Ok(())
        } else {
            Err(Status::failed_precondition(format!(
                "this host has volumes with the names of the backup's ({}), and a rehearsal must not change them: use a spare host, or remove them with `swarm volume rm`",
                known.join(", ")
            )))
        }
    }
}
