//! Renews this node's certificate in a loop, before it expires and whenever the role or root
//! changes.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use swarm_proto::backoff::Backoff;
use swarm_proto::v1::NodeRole;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::cert::Renewal;
use crate::identity::trust::{self, Distrust};
use crate::identity::{Identity, check};
use crate::join::{JoinError, renew_certificate};
use crate::keystore::KeyStore;

const RETRY_FIRST: Duration = Duration::from_millis(500);
const RETRY_MAX: Duration = Duration::from_secs(60);
/// Maximum retry delay once the certificate has expired. Short, because the node is disconnected
/// from the cluster until it renews.
const RETRY_EXPIRED_MAX: Duration = Duration::from_secs(5);

/// The role and root CAs that this node's certificate should have, as sent by a manager to the
/// agent.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Granted {
    /// The role that the certificate should have.
    pub role: NodeRole,
    /// The Raft log index of the node's last role change. Older certificates must be renewed.
    pub since: u64,
    /// Digests of the issuing root and of the trusted root; `None` until a manager has sent them.
    pub roots: Option<[String; 2]>,
}

impl Granted {
    fn is_certified(&self, identity: &Identity) -> bool {
        let peer = identity.peer();
        let own = [identity.issuer_digest(), identity.root_digest()].map(|root| root.to_string());
        peer.role == self.role
            && peer.as_of >= self.since
            && self.roots.as_ref().is_none_or(|roots| *roots == own)
    }
}

/// Keeps the certificate renewed until cancelled.
///
/// Renews at a random point between 50% and 80% of the validity period, and at once if the
/// certificate has the wrong role, predates the last role change, or has an outdated root. A new
/// certificate is saved and then installed, without a restart.
///
/// `managers` holds the managers' addresses (host:port) in any order.
pub async fn keep_renewed(
    identity: Arc<Identity>,
    store: KeyStore,
    mut managers: watch::Receiver<Vec<String>>,
    mut granted: watch::Receiver<Granted>,
    cancel: CancellationToken,
) {
    let mut backoff = Backoff::new(RETRY_FIRST, RETRY_MAX);
    loop {
        let wanted = granted.borrow_and_update().clone();
        let wait = if wanted.is_certified(&identity) {
            match identity.renewal(SystemTime::now()) {
                Renewal::Due => Duration::ZERO,
                Renewal::In(wait) => wait,
            }
        } else {
            Duration::ZERO
        };
        if wait.is_zero() {
            let addrs = managers.borrow_and_update().clone();
            let renewed = tokio::select! {
                () = cancel.cancelled() => return,
                renewed = renew(&identity, &store, &addrs) => renewed,
            };
            match renewed {
                // Retry: the issuing manager had not yet applied the role or root CA change.
                Ok(()) if !wanted.is_certified(&identity) => {}
                Ok(()) if identity.renewal(SystemTime::now()) == Renewal::Due => tracing::warn!(
                    expires = ?identity.validity().not_after,
                    "the new certificate is already due for renewal: \
                     this machine's clock or the manager's is wrong"
                ),
                Ok(()) => {
                    backoff.reset();
                    continue;
                }
                Err(error) => tracing::warn!(
                    error = &error as &dyn std::error::Error,
                    expires = ?identity.validity().not_after,
                    "failed to renew the node certificate; retrying"
                ),
            }
        }
        let pause = match (wait, identity.validity().expired(SystemTime::now())) {
            (Duration::ZERO, true) => backoff.next_delay().min(RETRY_EXPIRED_MAX),
            (Duration::ZERO, false) => backoff.next_delay(),
            _ => wait,
        };
        tokio::select! {
            () = cancel.cancelled() => return,
            () = tokio::time::sleep(pause) => {}
            Ok(()) = granted.changed() => {}
            Ok(()) = managers.changed(), if wait.is_zero() => {}
        }
    }
}

/// An error in renewing the certificate.
#[derive(Debug, thiserror::Error)]
pub enum RenewError {
    /// No manager address is known.
    #[error("no manager address is known")]
    NoManager,
    /// No manager issued a certificate. Holds the last error.
    #[error("no manager issued a certificate")]
    Refused(#[source] JoinError),
    /// The new certificate could not be saved.
    #[error(transparent)]
    Save(#[from] crate::KeyStoreError),
    /// The new certificate could not be installed.
    #[error(transparent)]
    Use(#[from] crate::IdentityError),
    /// The issuing manager's Raft log is behind the index at which the current certificate was
    /// issued.
    #[error("manager {0} is outdated: its state predates the cluster's last recovery")]
    Outdated(String),
    /// The issuing manager is from a disaster recovery that this node has not approved.
    #[error(transparent)]
    Distrusted(#[from] Distrust),
}

/// Renews the certificate now: tries each manager in turn, then saves and installs the result.
///
/// # Errors
/// Fails if no manager issues a certificate or it cannot be saved. The current one stays in use.
pub async fn renew(
    identity: &Arc<Identity>,
    store: &KeyStore,
    managers: &[String],
) -> Result<(), RenewError> {
    let mut refused = RenewError::NoManager;
    for addr in managers {
        let material = match renew_certificate(addr, identity).await {
            Ok(material) => material,
            Err(error) => {
                refused = RenewError::Refused(error);
                continue;
            }
        };
        identity.check_successor(&material)?;
        let (present, issued) = (identity.peer().as_of, check(&material)?.identity.as_of);
        if issued < present {
            refused = RenewError::Outdated(addr.clone());
            continue;
        }
        // If the cluster may have been recovered since the last renewal, check that the issuer is
        // a trusted manager, because the new certificate sets this node's role and root CA.
        if trust::may_be_later_epoch(present, issued)
            && let Err(distrust) = trust::verify(identity, addr).await
        {
            refused = distrust.into();
            continue;
        }
        store.renew(material.clone())?;
        identity.replace(material)?;
        tracing::info!(
            role = identity.role().as_str_name(),
            expires = ?identity.validity().not_after,
            "certificate renewed"
        );
        return Ok(());
    }
    Err(refused)
}
