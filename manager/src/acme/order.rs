//! One attempt to get a certificate: places or resumes an order, and stores the result.

use std::sync::Arc;
use std::time::Duration;

use instant_acme::{
    Account, AuthorizationStatus, ChallengeStatus, ChallengeType, Error, Identifier, NewAccount,
    NewOrder, Order, OrderStatus, RetryPolicy,
};
use rcgen::{CertificateParams, DistinguishedName, KeyPair};
use swarm_identity::host_certificate;
use swarm_proto::actions::{create, update};
use swarm_proto::id::random_id;
use swarm_proto::time::timestamp;
use swarm_proto::v1::object::Object;
use swarm_proto::v1::{
    AcmeAccount, AcmeConfig, AcmeOrder, Certificate, Cluster, IssuedCertificate, OrderFailure,
    StoreAction, rejection,
};
use swarm_store::{ProposeError, State};
use tokio::sync::Mutex;

use super::client::{Web, other};
use super::{failure, probe};
use crate::certificates;
use crate::leader::LoopContext;
use crate::timing::{ACME_STEP_TIMEOUT, ORDER_RETRY};

/// ACME has no notifications, so the state of an order is polled.
const POLLING: RetryPolicy = RetryPolicy::new().backoff(1.3).timeout(ACME_STEP_TIMEOUT);

/// Why an attempt has ended without a certificate.
#[derive(Debug, thiserror::Error)]
enum Stop {
    #[error(transparent)]
    Acme(#[from] Error),
    #[error(transparent)]
    Store(#[from] ProposeError),
}

/// Whether a write failed only because its object had changed.
pub(super) fn is_conflict(error: &ProposeError) -> bool {
    matches!(error, ProposeError::Rejected(it) if it.code() != rejection::Code::StaleTerm)
}

pub(super) struct Orders {
    context: LoopContext,
    web: Arc<dyn Web>,
    /// Lets only one order register the account.
    registering: Mutex<()>,
}

impl Orders {
    pub fn new(context: LoopContext, web: Arc<dyn Web>) -> Self {
        let registering = Mutex::new(());
        Self {
            context,
            web,
            registering,
        }
    }

    fn state(&self) -> Arc<State> {
        self.context.consensus.store().state()
    }

    /// Stores a certificate for `host`, or the reason why there is none.
    pub async fn attempt(&self, host: &str) -> Result<(), ProposeError> {
        // A new leader's replica may lack what the previous one has stored last.
        let Ok(state) = self.context.consensus.read().await else {
            tokio::time::sleep(ORDER_RETRY).await;
            return Ok(());
        };
        let is_due = |due: &Duration| *due <= self.context.now();
        if !certificates::schedule(&state).get(host).is_some_and(is_due) {
            return Ok(());
        }
        let (config, mut closed) = (certificates::config(&state), Vec::new());
        drop(state);
        match self.obtain(host, &config, &mut closed).await {
            Ok(issued) => self.store_certificate(host, &config, issued).await,
            Err(Stop::Store(error)) => Err(error),
            Err(Stop::Acme(error)) => self.store_failure(host, &config, &error, &closed).await,
        }
    }

    async fn obtain(
        &self,
        host: &str,
        config: &AcmeConfig,
        closed: &mut Vec<String>,
    ) -> Result<IssuedCertificate, Stop> {
        let account = self.account(config).await?;
        let (mut order, stored) = self.order(&account, host).await?;
        if order.state().status == OrderStatus::Pending {
            *closed =
                probe::closed_nodes(&*self.web, &self.state(), host, &stored.thumbprint).await;
            validate(&mut order).await?;
        }
        if order.state().status == OrderStatus::Ready {
            let request = signing_request(host, &stored.key_pem).map_err(other)?;
            order.finalize_csr(&request).await?;
        }
        let chain = order.poll_certificate(&POLLING).await?;
        let period =
            host_certificate::check(&[chain.as_bytes(), &stored.key_pem].join(&b'\n'), host);
        let period =
            period.map_err(|_| Error::Str("the CA has returned an unusable certificate"))?;
        Ok(IssuedCertificate {
            chain_pem: chain.into(),
            key_pem: stored.key_pem,
            not_before: Some(timestamp(period.not_before)),
            not_after: Some(timestamp(period.not_after)),
            directory: config.url().to_owned(),
        })
    }

    /// Returns the cluster's account, and registers one if there is none for these settings.
    async fn account(&self, config: &AcmeConfig) -> Result<Account, Stop> {
        let builder = Account::builder_with_http(self.web.acme(&config.trusted_pem).await?);
        let guard = self.registering.lock().await;
        let known = self
            .state()
            .cluster()
            .and_then(|it| it.acme_account.clone());
        if let Some(known) =
            known.filter(|it| it.directory == config.url() && it.email == config.email)
        {
            drop(guard);
            let credentials = serde_json::from_slice(&known.credentials).map_err(other)?;
            return Ok(builder.from_credentials(credentials).await?);
        }
        let contact = format!("mailto:{}", config.email);
        let new = NewAccount {
            contact: &[contact.as_str()][..usize::from(!config.email.is_empty())],
            terms_of_service_agreed: true,
            only_return_existing: false,
        };
        let (account, credentials) = builder.create(&new, config.url().to_owned(), None).await?;
        let stored = AcmeAccount {
            directory: config.url().to_owned(),
            email: config.email.clone(),
            credentials: serde_json::to_vec(&credentials).map_err(other)?.into(),
            thumbprint: account.key_thumbprint().to_owned(),
        };
        self.store_account(Some(stored)).await?;
        Ok(account)
    }

    /// Returns the stored order if it can still succeed. Otherwise places one, and stores it with the
    /// key of its certificate.
    async fn order(&self, account: &Account, host: &str) -> Result<(Order, AcmeOrder), Stop> {
        let stored = self
            .state()
            .certificate_of(host)
            .and_then(|it| it.order.clone());
        if let Some(stored) = stored.filter(|it| it.thumbprint == account.key_thumbprint()) {
            match account.order(stored.url.clone()).await {
                Ok(mut order) => {
                    if order.state().status != OrderStatus::Invalid {
                        return Ok((order, stored));
                    }
                }
                Err(error) if is_final(&error) => {}
                Err(error) => return Err(error.into()),
            }
        }
        let names = [Identifier::Dns(host.to_owned())];
        let order = account.new_order(&NewOrder::new(&names)).await?;
        let stored = AcmeOrder {
            url: order.url().to_owned(),
            key_pem: KeyPair::generate().map_err(other)?.serialize_pem().into(),
            thumbprint: account.key_thumbprint().to_owned(),
        };
        self.change(host, |record| record.order = Some(stored.clone()))
            .await?;
        tracing::info!(host, "ordered a certificate");
        Ok((order, stored))
    }

    async fn store_certificate(
        &self,
        host: &str,
        config: &AcmeConfig,
        issued: IssuedCertificate,
    ) -> Result<(), ProposeError> {
        tracing::info!(host, "received a certificate");
        let now = self.context.now();
        let store = |record: &mut Certificate| {
            let before = record.failure.take();
            (record.issued, record.order) = (Some(issued), None);
            // Without a delay, a wrong clock would cause one order after another.
            if certificates::renewal_time(record, config) <= now {
                let failure = OrderFailure {
                    cause: "the new certificate is already due for renewal".to_owned(),
                    advice: "correct the managers' clocks".to_owned(),
                    config: Some(config.clone()),
                    ..OrderFailure::default()
                };
                record.failure = Some(certificates::backed_off(failure, before.as_ref(), now));
            }
        };
        self.change(host, store).await
    }

    async fn store_failure(
        &self,
        host: &str,
        config: &AcmeConfig,
        error: &Error,
        closed: &[String],
    ) -> Result<(), ProposeError> {
        if matches!(error, Error::Api(problem) if failure::kind(problem) == "accountDoesNotExist") {
            self.store_account(None).await?;
        }
        let failure = failure::explain(error, host, config, closed);
        tracing::warn!(host, cause = failure.cause, "cannot get a certificate");
        let store = |record: &mut Certificate| {
            let failure =
                certificates::backed_off(failure, record.failure.as_ref(), self.context.now());
            record.failure = Some(failure);
            record.order.take_if(|_| is_final(error));
        };
        self.change(host, store).await
    }

    async fn store_account(&self, acme_account: Option<AcmeAccount>) -> Result<(), ProposeError> {
        let cluster = self.state().cluster().map(|old| Cluster::clone(old));
        let cluster = Cluster {
            acme_account,
            ..cluster.unwrap_or_default()
        };
        self.commit(update(cluster)).await
    }

    async fn change(
        &self,
        host: &str,
        edit: impl FnOnce(&mut Certificate),
    ) -> Result<(), ProposeError> {
        let old = self
            .state()
            .certificate_of(host)
            .map(|old| Certificate::clone(old));
        let write = if old.is_some() { update } else { create };
        let mut record = old.unwrap_or_else(|| Certificate {
            id: random_id(),
            host: host.to_owned(),
            ..Certificate::default()
        });
        edit(&mut record);
        self.commit(write(Object::Certificate(record))).await
    }

    async fn commit(&self, action: StoreAction) -> Result<(), ProposeError> {
        let index = self.context.propose(vec![action]).await?;
        self.context.consensus.store().wait_for(index).await;
        Ok(())
    }
}

/// Whether the order cannot succeed any more. After any other error, it may even be complete.
fn is_final(error: &Error) -> bool {
    match error {
        Error::Api(problem) => !matches!(
            failure::kind(problem),
            // A former leader may have just finalized an order that is no longer ready.
            "orderNotReady" | "badNonce" | "serverInternal" | "rateLimited"
        ),
        other => matches!(other, Error::Str(_)),
    }
}

/// Has the CA validate the order's host name, and waits for the result.
async fn validate(order: &mut Order) -> Result<(), Error> {
    let mut authorizations = order.authorizations();
    while let Some(mut authorization) = authorizations.next().await.transpose()? {
        if authorization.status == AuthorizationStatus::Pending {
            let challenge = authorization.challenge(ChallengeType::Http01);
            let mut challenge =
                challenge.ok_or(Error::Str("the CA offers no HTTP-01 challenge"))?;
            if challenge.status == ChallengeStatus::Pending {
                challenge.set_ready().await?;
            }
        }
    }
    let polled = order.poll_ready(&POLLING).await;
    if order.state().status != OrderStatus::Invalid {
        return polled.map(drop);
    }
    // Only the challenge says why.
    let mut authorizations = order.authorizations();
    while let Some(mut authorization) = authorizations.next().await.transpose()? {
        let challenges = &authorization.refresh().await?.challenges;
        if let Some(problem) = challenges.iter().find_map(|it| it.error.clone()) {
            return Err(Error::Api(problem));
        }
    }
    polled.and(Err(Error::Str(
        "the CA has rejected the order without a reason",
    )))
}

fn signing_request(host: &str, key_pem: &[u8]) -> Result<Vec<u8>, rcgen::Error> {
    let mut params = CertificateParams::new([host.to_owned()])?;
    params.distinguished_name = DistinguishedName::new();
    let key = KeyPair::from_pem(&String::from_utf8_lossy(key_pem))?;
    Ok(params.serialize_request(&key)?.der().to_vec())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_order_that_another_leader_has_finalized_is_kept() {
        let is_dropped = |kind: &str| {
            let json = format!(r#"{{"type": "urn:ietf:params:acme:error:{kind}"}}"#);
            is_final(&Error::Api(serde_json::from_str(&json).unwrap()))
        };
        assert!(!is_dropped("orderNotReady"));
        assert!(is_dropped("unauthorized"));
    }
}
