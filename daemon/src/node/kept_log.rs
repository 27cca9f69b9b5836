//! `swarm recover --from-log`: recovers the cluster from a former Raft log under `kept-logs`.

use std::sync::Arc;
use std::time::SystemTime;

use swarm_identity::{Identity, KeyStoreError, PeerIdentity, Stored, UnlockKey};
use swarm_manager::ca::{InitParams, certify_self, first_node};
use swarm_proto::v1::{self, NodeRole, Recovered, RestoreRequest};
use swarm_raft::RaftConfig;
use tonic::Status;

use super::recovery::{begin_epoch, cluster_of, credential_warnings, recovered};
use super::{Node, failed};
use crate::quorum_recovery::counts;
use crate::raft_dir::{KeptLog, Reason};

impl Node {
    /// Returns the names of the former Raft logs under `kept-logs`, oldest first.
    pub(crate) fn kept_logs(&self) -> Vec<String> {
        self.raft_dir.kept_names()
    }

    /// Recovers the cluster from a former Raft log under `kept-logs`. This node becomes the only
    /// manager, with the node ID that it had in that log.
    ///
    /// The log is moved only in the last step, so the command can be repeated after a crash.
    pub(crate) async fn restore_kept(&self, request: RestoreRequest) -> Result<Recovered, Status> {
        let mut guard = self.lock_checked().await?;
        let kept = self
            .raft_dir
            .kept(&request.kept_log)
            .map_err(|error| Status::not_found(error.to_string()))?;
        let stored = open_keys(&kept, &request.unlock_key)?;
        let identity = Identity::on(stored.material, Arc::clone(&self.env.net)).map_err(failed)?;
        let former = identity.peer();
        let mut config = RaftConfig::new(&kept.dir, "", identity, stored.data_key.clone());
        config.disk = Arc::clone(&self.env.disk);
        config.threads = self.env.threads;
        let before = swarm_raft::salvage(&config).await.map_err(failed)?;
        if request.dry_run {
            return Ok(Recovered {
                objects: counts(&before),
                nodes: before.nodes().map(|node| node.hostname().into()).collect(),
                ..Recovered::default()
            });
        }

        let at = request.addresses.unwrap_or_default();
        let (mut settings, newest) = match &*guard.0 {
            Some(member) if member.identity.node_id() == former.node_id => (
                self.with_addresses(&member.stored, at).await?,
                member.identity.peer().as_of.max(member.agent.revision()),
            ),
            member => {
                self.check_not_in_swarm(member.as_ref())?;
                (self.settings_for(&at, None).await?, former.as_of)
            }
        };
        settings.approved_epoch = 0;
        let listen = settings.listen_addr.to_string();
        if !self.raft_dir.has_log()
            && let Err(error) = self.env.net.listen(&listen).await
        {
            return Err(Status::failed_precondition(format!(
                "cannot listen on {listen}: {error}; free that port, or use --listen-addr"
            )));
        }
        let params = InitParams {
            node_id: former.node_id.clone(),
            ..self.founder_params(&settings)?
        };
        let founder = v1::Node {
            role_since: newest,
            ..first_node(&params)
        };
        let location = settings.locate(&self.env.host.addresses()?);
        let addr = location.settings.advertise_addr.to_string();
        // The epoch that identifies a recovery must exceed those of all earlier recoveries, even if
        // clocks are wrong. So start from the highest log index that this node has seen.
        let state = begin_epoch(&before.at_index(newest), &founder, &addr, |_| false)?;
        let cluster = cluster_of(&state)?;
        let subject = PeerIdentity {
            role: NodeRole::Manager,
            as_of: state.index(),
            ..former
        };
        let stored = Stored {
            material: certify_self(cluster, &subject, SystemTime::now())?,
            data_key: stored.data_key,
        };
        self.check_data_dir(guard.0.as_ref())?;
        swarm_raft::found(&config, &state).await.map_err(failed)?;

        guard.stop_member().await;
        let switch = async {
            self.raft_dir.retire(Reason::Replaced).await?;
            self.keys.seal_with(UnlockKey::parse(&cluster.unlock_key))?;
            self.keys.save(&stored)?;
            settings.save(&self.env.data_dir)?;
            self.raft_dir.reinstate(&kept).await
        };
        let switched = switch.await;
        self.restart(guard).await?;
        switched.map_err(failed)?;
        self.confirm_connection().await?;
        Ok(Recovered {
            warnings: credential_warnings(cluster, "the retained log"),
            ..recovered(&before, &state)
        })
    }
}

/// Reads the key file of an archived Raft log. Fails with `PERMISSION_DENIED` if `unlock_key` does
/// not decrypt the file.
fn open_keys(kept: &KeptLog, unlock_key: &str) -> Result<Stored, Status> {
    let unlocked = UnlockKey::parse(unlock_key).map_or(Ok(()), |key| kept.keys.unlock(key));
    match unlocked.and_then(|()| kept.keys.load()) {
        Ok(Some(stored)) => Ok(stored),
        Ok(None) => Err(Status::failed_precondition(format!(
            "cannot decrypt the retained Raft log: key file {} not found",
            kept.keys.path().display()
        ))),
        Err(KeyStoreError::Locked) => Err(Status::permission_denied(
            "the retained log is encrypted: provide the unlock key that was valid when the log was \
             archived",
        )),
        Err(error) => Err(failed(error)),
    }
}
