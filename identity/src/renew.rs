//! Keeping the certificate alive: one loop that asks a manager for the next one in time.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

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
/// With a certificate that has expired: the node is cut off, and somebody waits for it.
const RETRY_EXPIRED_MAX: Duration = Duration::from_secs(5);

/// What the cluster says of a node's role, as managers tell its agent.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Granted {
    /// The role.
    pub role: NodeRole,
    /// The log index at which it last changed. An older certificate does not count for it.
    pub since: u64,
    /// Digests of the root that issues certificates, and of the one to trust; `None` = not told yet.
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

/// Renews the certificate at a random point between half and four fifths of its
/// life, and at once whenever it is not for the role that this node has, or from
/// before the node had it, or of another root.
/// A new certificate is saved, then taken into use;
/// nothing restarts. Ends when cancelled.
///
/// `managers` are the addresses (host:port) to ask, in any order.
pub async fn keep_renewed(
    identity: Arc<Identity>,
    store: KeyStore,
    mut managers: watch::Receiver<Vec<String>>,
    mut granted: watch::Receiver<Granted>,
    cancel: CancellationToken,
) {
    let mut retry = RETRY_FIRST;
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
                // Asked a manager that has not seen the change of role yet.
                Ok(()) if !wanted.is_certified(&identity) => {}
                Ok(()) if identity.renewal(SystemTime::now()) == Renewal::Due => tracing::warn!(
                    expires = ?identity.validity().not_after,
                    "the certificate just issued is to be renewed again already: \
                     this machine's clock or the manager's is wrong"
                ),
                Ok(()) => {
                    retry = RETRY_FIRST;
                    continue;
                }
                Err(error) => tracing::warn!(
                    error = &error as &dyn std::error::Error,
                    expires = ?identity.validity().not_after,
                    "certificate not renewed, will try again"
                ),
            }
        }
        let pause = if wait.is_zero() { retry } else { wait };
        tokio::select! {
            () = cancel.cancelled() => return,
            () = tokio::time::sleep(pause) => {}
            Ok(()) = granted.changed() => {}
            Ok(()) = managers.changed(), if wait.is_zero() => {}
        }
        if wait.is_zero() {
            let expired = identity.validity().expired(SystemTime::now());
            retry = (retry * 2).min(if expired {
                RETRY_EXPIRED_MAX
            } else {
                RETRY_MAX
            });
        }
    }
}

/// Why a certificate was not renewed.
#[derive(Debug, thiserror::Error)]
pub enum RenewError {
    /// There is nobody to ask.
    #[error("no manager is known")]
    NoManager,
    /// Nobody gave one; the last refusal.
    #[error("no manager issued one")]
    Refused(#[source] JoinError),
    /// It could not be saved.
    #[error(transparent)]
    Save(#[from] crate::KeyStoreError),
    /// It could not be taken into use.
    #[error(transparent)]
    Use(#[from] crate::IdentityError),
    /// Its issuer knows less than that of the present one.
    #[error("manager {0} is of an earlier epoch of the cluster")]
    Outdated(String),
    /// Its issuer is in an epoch that this node does not follow.
    #[error(transparent)]
    Distrusted(#[from] Distrust),
}

/// Renews now: asks one manager after the other, saves the certificate and takes it into use.
///
/// # Errors
/// No manager issued one, or it could not be saved. The present one stays in use.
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
        // The certificate decides this node's role and root.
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
