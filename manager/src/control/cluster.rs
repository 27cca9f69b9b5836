//! Requests for the cluster object, its keys and its join tokens.

use std::sync::Arc;
use std::time::UNIX_EPOCH;

use swarm_identity::{JoinToken, RootDigest, UnlockKey};
use swarm_proto::actions::update;
use swarm_proto::v1::{
    self, Cluster, GetUnlockKeyRequest, JoinTokens, NodeRole, RotateJoinTokenRequest,
    RotateRootRequest, UpdateClusterRequest,
};
use swarm_store::State;
use tonic::Status;

use super::{Control, error, expecting, redact, validate};
use crate::ca::rotation;
use crate::{certificates, encryption};

/// Returns the cluster object, which exists once the cluster is initialized.
pub(super) fn of(state: &State) -> Result<&Arc<Cluster>, Status> {
    state
        .cluster()
        .ok_or_else(|| Status::unavailable("the cluster is being initialized; try again"))
}

impl Control {
    pub(super) async fn get_cluster(&self) -> Result<Cluster, Status> {
        let state = self.state().await?;
        let mut cluster = redacted(of(&state)?);
        cluster.encryption_waits = encryption::waits(&state);
        if self.is_admin() {
            cluster.last_backup.clone_from(&of(&state)?.last_backup);
        }
        Ok(cluster)
    }

    pub(super) async fn update_cluster(
        &self,
        request: UpdateClusterRequest,
    ) -> Result<Cluster, Status> {
        let mut spec = request
            .spec
            .ok_or_else(|| Status::invalid_argument("the cluster's spec is missing"))?;
        if let Some(acme) = &spec.acme {
            certificates::check_config(acme).map_err(Status::invalid_argument)?;
        }
        validate::cluster_spec(&spec).map_err(error::invalid)?;
        let known = |state: &State| {
            state
                .cluster()
                .is_some_and(|old| old.version() == request.version)
        };
        let state = self.state_with(known).await?;
        let old = of(&state)?;
        if old.version() != request.version {
            return Err(error::out_of_sequence());
        }
        if let Some(acme) = &mut spec.acme {
            certificates::keep_external_account(acme, &certificates::config(&state))
                .map_err(Status::invalid_argument)?;
        }
        spec.acme = spec.acme.or_else(|| old.spec.as_ref()?.acme.clone());
        let proxies = spec.trusted_proxies.take();
        spec.trusted_proxies = super::routes::next_proxies(&state, proxies)?;
        spec.encrypt_overlays = spec.encrypt_overlays.or(old.encrypt_overlays());
        if spec.encrypt_overlays == Some(true) && old.encrypt_overlays() != Some(true) {
            state.check_no_node_is_too_old()?;
        }
        if let Some(on) = spec.encrypt_overlays {
            let obstacles = encryption::obstacles(&state, on);
            if !obstacles.is_empty() {
                return Err(Status::failed_precondition(format!(
                    "cannot switch the encryption of the overlays: {}",
                    obstacles.join("; ")
                )));
            }
        }
        let new = Cluster {
            unlock_key: match (spec.autolock, old.unlock_key.as_str()) {
                (false, _) => String::new(),
                (true, "") => UnlockKey::random().text(),
                (true, key) => key.to_owned(),
            },
            acme_unconfirmed: old.acme_unconfirmed
                && spec.acme.iter().all(|acme| acme.directory.is_empty()),
            spec: Some(spec),
            meta: expecting(request.version),
            ..Cluster::clone(old)
        };
        self.write_cluster(new).await
    }

    /// Writes the cluster object, and returns it redacted.
    async fn write_cluster(&self, new: Cluster) -> Result<Cluster, Status> {
        let state = self.write(vec![update(new)]).await?;
        Ok(redacted(of(&state)?))
    }

    pub(super) async fn get_unlock_key(
        &self,
        request: GetUnlockKeyRequest,
    ) -> Result<v1::UnlockKey, Status> {
        let mut cluster = Cluster::clone(of(&*self.state().await?)?);
        if request.rotate {
            if cluster.unlock_key.is_empty() {
                return Err(Status::failed_precondition(
                    "cannot rotate because autolock is not turned on",
                ));
            }
            cluster.unlock_key = UnlockKey::random().text();
            self.write_cluster(cluster.clone()).await?;
        }
        Ok(v1::UnlockKey {
            key: cluster.unlock_key,
        })
    }

    pub(super) async fn rotate_root(&self, request: RotateRootRequest) -> Result<Cluster, Status> {
        let state = self.state().await?;
        let new = rotation::begin(&state, of(&state)?, &request, UNIX_EPOCH + (self.clock)())?;
        self.write_cluster(new).await
    }

    pub(super) async fn get_join_tokens(&self) -> Result<JoinTokens, Status> {
        let state = self.state().await?;
        tokens(of(&state)?)
    }

    pub(super) async fn rotate_join_token(
        &self,
        request: RotateJoinTokenRequest,
    ) -> Result<JoinTokens, Status> {
        let role = NodeRole::try_from(request.role)
            .map_err(|_| Status::invalid_argument(format!("unknown role {}", request.role)))?;
        let state = self.state().await?;
        let old = of(&state)?;
        let mut new = Cluster::clone(old);
        let root = new
            .root_ca
            .as_mut()
            .ok_or_else(|| Status::internal("the cluster has no root certificate"))?;
        let digest = RootDigest::of_pem(&root.cert_pem).map_err(|error| {
            Status::internal(format!("invalid root CA of the cluster: {error}"))
        })?;
        let token = JoinToken::generate(&digest).as_str().to_owned();
        let stored = root.join_tokens.get_or_insert_default();
        match role {
            NodeRole::Worker => stored.worker = token,
            NodeRole::Manager => stored.manager = token,
        }
        let state = self.write(vec![update(new)]).await?;
        tracing::info!(role = role.as_str_name(), "join token rotated");
        tokens(of(&state)?)
    }
}

fn tokens(cluster: &Cluster) -> Result<JoinTokens, Status> {
    cluster
        .root_ca
        .as_ref()
        .and_then(|root| root.join_tokens.clone())
        .ok_or_else(|| Status::internal("the cluster has no join tokens"))
}

pub(super) fn redacted(found: &Arc<Cluster>) -> Cluster {
    let mut cluster = Cluster::clone(found);
    redact::cluster(&mut cluster);
    cluster
}

#[cfg(test)]
mod tests {
    use swarm_identity::RootCa;
    use swarm_proto::v1::{self, ClusterSpec};
    use swarm_store::Consensus as _;
    use tonic::Code;

    use super::super::testing::{Fixture, cluster};
    use super::*;

    #[tokio::test]
    async fn a_rotation_changes_one_token_and_keeps_the_digest() {
        let fixture = Fixture::new();
        let old = fixture.control.get_join_tokens().await.unwrap();
        let new = fixture
            .control
            .rotate_join_token(RotateJoinTokenRequest {
                role: NodeRole::Worker.into(),
            })
            .await
            .unwrap();
        assert_eq!(new.manager, old.manager);
        assert_ne!(new.worker, old.worker);
        let digest = |token: &str| token.parse::<JoinToken>().unwrap().digest().to_owned();
        assert_eq!(digest(&new.worker), digest(&old.worker));
        assert_eq!(fixture.control.get_join_tokens().await.unwrap(), new);
    }

    #[tokio::test]
    async fn an_update_changes_only_the_spec_and_needs_the_version() {
        let fixture = Fixture::new();
        let spec = ClusterSpec {
            task_history_limit: Some(2),
            ..Default::default()
        };
        let found = fixture.control.get_cluster().await.unwrap();
        let version = found.meta.unwrap().version.unwrap().index;
        let updated = fixture
            .control
            .update_cluster(UpdateClusterRequest {
                version,
                spec: Some(spec.clone()),
            })
            .await
            .unwrap();
        assert_eq!(updated.spec, Some(spec.clone()));
        let tokens = fixture.control.get_join_tokens().await.unwrap();
        assert!(tokens.worker.starts_with("SWMTKN-1-"));
        let stale = fixture
            .control
            .update_cluster(UpdateClusterRequest {
                version,
                spec: Some(spec),
            })
            .await
            .unwrap_err();
        assert_eq!(stale.code(), Code::Aborted);
        assert_eq!(stale.message(), "update out of sequence");
    }

    #[tokio::test]
    async fn an_older_node_prevents_the_encryption_of_all_overlays() {
        let fixture = Fixture::new();
        let mut old = swarm_store::testing::node("old", "10.0.0.1");
        old.description.get_or_insert_default().feature_level = swarm_proto::level::PREVIOUS - 1;
        fixture.write([swarm_store::testing::create(old)]);
        let request = UpdateClusterRequest {
            version: fixture.control.get_cluster().await.unwrap().version(),
            spec: Some(ClusterSpec {
                encrypt_overlays: Some(true),
                ..Default::default()
            }),
        };
        let refused = fixture.control.update_cluster(request).await.unwrap_err();
        assert!(refused.message().contains("node old runs an older release"));
    }

    #[tokio::test]
    async fn a_client_that_does_not_know_the_encryption_setting_keeps_it() {
        let fixture = Fixture::new();
        for (encrypt_overlays, stored) in [(Some(true), true), (None, true), (Some(false), false)] {
            let request = UpdateClusterRequest {
                version: fixture.control.get_cluster().await.unwrap().version(),
                spec: Some(ClusterSpec {
                    encrypt_overlays,
                    ..Default::default()
                }),
            };
            let updated = fixture.control.update_cluster(request).await.unwrap();
            assert_eq!(updated.encrypt_overlays(), Some(stored));
        }
    }

    #[tokio::test]
    async fn the_cluster_is_shown_without_its_key_and_tokens() {
        let fixture = Fixture::new();
        let found = fixture.control.get_cluster().await.unwrap();
        let root: v1::RootCa = found.root_ca.unwrap();
        assert!(root.key_pem.is_empty() && root.join_tokens.is_none());
        assert!(!root.cert_pem.is_empty());
        let stored = fixture.consensus.store().state();
        let stored = stored.cluster().unwrap().root_ca.clone().unwrap();
        let (cert, key) = (
            std::str::from_utf8(&stored.cert_pem).unwrap().to_owned(),
            std::str::from_utf8(&stored.key_pem).unwrap().to_owned(),
        );
        assert!(RootCa::from_pem(&cert, &key).is_ok());
        assert_ne!(cluster("c").root_ca, None);
    }
}
