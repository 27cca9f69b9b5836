//! `swarm recover --from-log`: goes back to a Raft log that was kept, and begins a new epoch with it.

use std::sync::Arc;
use std::time::SystemTime;

use swarm_identity::{Identity, KeyStoreError, PeerIdentity, Stored, UnlockKey};
use swarm_manager::ca::{InitParams, certify_self, first_node};
use swarm_proto::v1::{self, NodeRole, Recovered, RestoreRequest};
use swarm_raft::RaftConfig;
use tonic::Status;

use super::recovery::{begin_epoch, cluster_of, recovered, valid_again};
use super::{Node, failed};
use crate::raft_dir::{KeptLog, Reason};
use crate::survivor::counts;

impl Node {
    /// Names of the logs that this node has kept, oldest first.
    pub(crate) fn kept_logs(&self) -> Vec<String> {
        self.raft_dir.kept_names()
    }

    /// Makes this node the only manager of the state in a kept log, under the node ID that it had then.
    ///
    /// The log stays where it is until the last step, so the command can be repeated after a crash.
    pub(crate) async fn restore_kept(&self, request: RestoreRequest) -> Result<Recovered, Status> {
        let mut held = self.hold().await;
        let kept = (self.raft_dir.kept(&request.kept_log))
            .map_err(|error| Status::not_found(error.to_string()))?;
        let stored = open_keys(&kept, &request.unlock_key)?;
        let identity = Identity::on(stored.material, Arc::clone(&self.on.net)).map_err(failed)?;
        let former = identity.peer();
        let mut config = RaftConfig::new(&kept.dir, "", identity, stored.data_key.clone());
        config.disk = Arc::clone(&self.on.disk);
        config.threads = self.on.threads;
        let before = swarm_raft::salvage(&config).await.map_err(failed)?;
        if request.dry_run {
            return Ok(Recovered {
                objects: counts(&before),
                nodes: before.nodes().map(|node| node.hostname().into()).collect(),
                ..Recovered::default()
            });
        }

        let at = request.addresses.unwrap_or_default();
        let (mut settings, newest) = match &*held.0 {
            Some(member) if member.identity.node_id() == former.node_id => (
                self.moved(&member.known, at).await?,
                (member.identity.peer().as_of).max(member.agent.revision()),
            ),
            member => {
                self.check_outside(member.as_ref())?;
                (self.settings_at(&at, Vec::new())?, former.as_of)
            }
        };
        settings.approved_epoch = 0;
        let listen = settings.listen_addr.to_string();
        if !self.raft_dir.has_log()
            && let Err(error) = self.on.net.listen(&listen).await
        {
            return Err(Status::failed_precondition(format!(
                "cannot listen at {listen}: {error}; free that port, or use --listen-addr"
            )));
        }
        let params = InitParams {
            node_id: former.node_id.clone(),
            ..self.first_params(&settings)?
        };
        let founder = v1::Node {
            role_since: newest,
            ..first_node(&params)
        };
        let place = settings.place(&self.on.host.addresses()?);
        let addr = place.settings.advertise_addr.to_string();
        // The new epoch must follow the one that replaced this log, whatever the clocks say.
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
        swarm_raft::found(&config, &state).await.map_err(failed)?;

        if let Some(member) = held.0.take() {
            member.stop().await;
        }
        let switch = async {
            self.raft_dir.retire(Reason::Replaced).await?;
            self.keys.seal_with(UnlockKey::parse(&cluster.unlock_key))?;
            self.keys.save(&stored)?;
            settings.save(&self.on.data_dir)?;
            self.raft_dir.reinstate(&kept).await
        };
        let switched = switch.await;
        self.restart(held).await?;
        switched.map_err(failed)?;
        Ok(Recovered {
            warnings: valid_again(cluster, "the kept log"),
            ..recovered(&before, &state)
        })
    }
}

/// Reads the key file of a kept log. `PERMISSION_DENIED` if it is locked with another key than `unlock_key`.
fn open_keys(kept: &KeptLog, unlock_key: &str) -> Result<Stored, Status> {
    let unlocked = UnlockKey::parse(unlock_key).map_or(Ok(()), |key| kept.keys.unlock(key));
    match unlocked.and_then(|()| kept.keys.load()) {
        Ok(Some(stored)) => Ok(stored),
        Ok(None) => Err(Status::failed_precondition(format!(
            "the kept log cannot be decrypted without its key file, {}",
            kept.keys.path().display()
        ))),
        Err(KeyStoreError::Locked) => Err(Status::permission_denied(
            "the kept log is locked: it needs the unlock key from the time when it was kept",
        )),
        Err(error) => Err(failed(error)),
    }
}
