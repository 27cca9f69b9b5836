//! One attempt for a host name: places or resumes an order, revokes what it has replaced, and stores
//! the result.

use std::time::Duration;

use instant_acme::{
    Account, AuthorizationStatus, ChallengeStatus, ChallengeType, Error, Identifier, NewOrder,
    Order, OrderStatus, RetryPolicy, RevocationRequest,
};
use rcgen::{CertificateParams, DistinguishedName, KeyPair};
use swarm_identity::{cert, host_certificate};
use swarm_proto::time::{since_epoch, timestamp};
use swarm_proto::v1::{AcmeConfig, AcmeOrder, Certificate, IssuedCertificate, OrderFailure};
use swarm_store::ProposeError;

use super::account::Accounts;
use super::client::{Replies, other};
use super::explain::explain;
use super::fault::{Fault, Progress, Remedy, Step, Stop};
use super::records::Records;
use super::{probe, renewal_info};
use crate::certificates::{self, RETRY_MAX, RETRY_SOON, backed_off, expiry, reconciler};
use crate::timing::{ACME_LAG_RETRY, ACME_STEP_TIMEOUT, ORDER_RETRY};

/// ACME has no notifications, so the state of an order is polled.
const POLLING: RetryPolicy = RetryPolicy::new().backoff(1.3).timeout(ACME_STEP_TIMEOUT);
/// How often one attempt applies [`Remedy::Repeat`].
const REPEATS_MAX: usize = 5;
/// Maximum length of a challenge's token.
const TOKEN_MAX: usize = 256;

struct Attempt<'a> {
    accounts: &'a Accounts,
    records: &'a Records,
    host: &'a str,
    config: AcmeConfig,
    replies: Replies,
    /// Thumbprint of the account in use.
    thumbprint: String,
    /// Hostnames of the nodes that have not answered the challenge.
    closed: Vec<String>,
}

/// Does what is due for `host`, and stores the result or the reason why there is none.
pub(super) async fn attempt(accounts: &Accounts, host: &str) -> Result<(), ProposeError> {
    let records = &accounts.records;
    // A new leader's replica may lack what the previous one has stored last.
    let Ok(state) = records.0.consensus.read().await else {
        tokio::time::sleep(ORDER_RETRY).await;
        return Ok(());
    };
    let is_due = |due: &Duration| *due <= records.now();
    let orders = certificates::schedule(&state).get(host).is_some_and(is_due);
    let revokes = certificates::revocations(&state)
        .get(host)
        .is_some_and(is_due);
    let mut attempt = Attempt {
        accounts,
        records,
        host,
        config: certificates::config(&state),
        replies: Replies::new(records.0.clock.clone()),
        thumbprint: String::new(),
        closed: Vec::new(),
    };
    drop(state);
    match (orders, revokes) {
        (true, _) => attempt.renew().await,
        (false, true) => attempt.revoke_all().await,
        (false, false) => Ok(()),
    }
}

impl Attempt<'_> {
    async fn account(&mut self) -> Result<Account, Stop> {
        let account = self.accounts.get(&self.config, &self.replies).await?;
        account.key_thumbprint().clone_into(&mut self.thumbprint);
        Ok(account)
    }

    /// Orders, and applies the remedies that need no back-off.
    async fn renew(&mut self) -> Result<(), ProposeError> {
        let mut applied = Vec::new();
        loop {
            let fault = match self.obtain(applied.last() != Some(&Remedy::Replace)).await {
                Ok(issued) => return self.store_certificate(issued).await,
                Err(Stop::Store(error)) => return Err(error),
                Err(Stop::Ca(fault)) => fault,
            };
            let remedy = fault.remedy(progress(&self.records.get(self.host), self.records.now()));
            let count = applied.iter().filter(|it| **it == remedy).count();
            if remedy == Remedy::Register {
                self.accounts.forget(&self.config, &self.thumbprint).await?;
            }
            match remedy {
                Remedy::Repeat if count < REPEATS_MAX => tokio::time::sleep(ACME_LAG_RETRY).await,
                Remedy::Replace | Remedy::Register if count == 0 => {}
                _ => {
                    let discard = |record: &mut Certificate| {
                        record.order.take_if(|_| remedy == Remedy::Discard);
                    };
                    return self.store_failure(&fault, discard).await;
                }
            }
            applied.push(remedy);
        }
    }

    async fn obtain(&mut self, may_resume: bool) -> Result<IssuedCertificate, Stop> {
        let account = self.account().await?;
        let replies = &self.replies.clone();
        let at = |step: Step| move |error: Error| replies.fault(step, error);
        let stored = self.records.get(self.host).order.clone();
        let mut resumed = None;
        if let Some(stored) = stored.filter(|it| may_resume && it.thumbprint == self.thumbprint) {
            let order = account.order(stored.url.clone()).await;
            let mut order = order.map_err(at(Step::Await))?;
            resumed = (order.state().status != OrderStatus::Invalid).then_some((order, stored));
        }
        let (mut order, stored) = match resumed {
            Some(resumed) => resumed,
            None => self.place(&account).await?,
        };
        if order.state().status == OrderStatus::Pending {
            let token = token(&mut order).await.map_err(at(Step::Validate))?;
            if let Some(token) = token {
                self.publish(token).await?;
            }
            validate(&mut order).await.map_err(at(Step::Validate))?;
        }
        if order.state().status == OrderStatus::Ready {
            let request = signing_request(self.host, &stored.key_pem);
            let request = request.map_err(at(Step::Finalize))?;
            let since = Some(timestamp(self.records.now()));
            let mark = |record: &mut Certificate| {
                if let Some(order) = record.order.as_mut().filter(|it| !it.finalized) {
                    // The tokens stay: a validation that a former leader has started may still run,
                    // and its failure would fail the order.
                    (order.finalized, order.since) = (true, since);
                }
            };
            self.records.change(self.host, mark).await?;
            order
                .finalize_csr(&request)
                .await
                .map_err(at(Step::Finalize))?;
        }
        let chain = match order.state().status {
            OrderStatus::Valid => order.certificate().await.map(Option::unwrap_or_default),
            _ => order.poll_certificate(&POLLING).await,
        };
        let step = match order.state().status {
            OrderStatus::Valid => Step::Download,
            _ => Step::Await,
        };
        let pem = [chain.map_err(at(step))?.as_bytes(), &stored.key_pem].join(&b'\n');
        let record = self.records.get(self.host);
        let accepted = accept(&pem, self.host, &record, self.records.now());
        let issued = accepted.map_err(|(step, why)| replies.fault(step, other(why)))?;
        Ok(IssuedCertificate {
            directory: self.config.url().to_owned(),
            ..issued
        })
    }

    /// Places an order, and stores it with a new key for its certificate.
    async fn place(&self, account: &Account) -> Result<(Order, AcmeOrder), Stop> {
        let failed = |error| self.replies.fault(Step::Place, error);
        let names = [Identifier::Dns(self.host.to_owned())];
        let old = self.records.get(self.host).issued.clone();
        let old = old.filter(|it| it.directory == self.config.url());
        let mut placed = None;
        if let Some(old) = old.as_ref().and_then(renewal_info::identifier) {
            // A CA may not know `replaces`, or count the old certificate as already replaced.
            match account
                .new_order(&NewOrder::new(&names).replaces(old))
                .await
            {
                Ok(order) => placed = Some(order),
                Err(error) if matches!(self.replies.last().status, None | Some(429 | 502..)) => {
                    return Err(failed(error));
                }
                Err(_) => {}
            }
        }
        let order = match placed {
            Some(order) => order,
            None => account
                .new_order(&NewOrder::new(&names))
                .await
                .map_err(failed)?,
        };
        let key = KeyPair::generate().map_err(other).map_err(failed)?;
        let stored = AcmeOrder {
            url: order.url().to_owned(),
            key_pem: key.serialize_pem().into(),
            thumbprint: self.thumbprint.clone(),
            since: Some(timestamp(self.records.now())),
            ..AcmeOrder::default()
        };
        let store = |record: &mut Certificate| record.order = Some(stored.clone());
        self.records.change(self.host, store).await?;
        tracing::info!(host = self.host, "ordered a certificate");
        Ok((order, stored))
    }

    /// Stores the challenge's token, and waits until the nodes answer it.
    async fn publish(&mut self, token: String) -> Result<(), ProposeError> {
        let store = |record: &mut Certificate| {
            record
                .order
                .iter_mut()
                .for_each(|order| order.tokens = vec![token.clone()]);
        };
        self.records.change(self.host, store).await?;
        let (web, state) = (&*self.accounts.web, self.records.state());
        self.closed = probe::closed_nodes(web, &state, self.host, &token, &self.thumbprint).await;
        Ok(())
    }

    async fn store_certificate(&self, issued: IssuedCertificate) -> Result<(), ProposeError> {
        tracing::info!(host = self.host, "received a certificate");
        let now = self.records.now();
        let store = |record: &mut Certificate| {
            (record.issued, record.order, record.requested_at) = (Some(issued), None, None);
            // Without a delay, a wrong clock would cause one order after another.
            record.failure = (certificates::renewal_time(record, &self.config) <= now).then(|| {
                let failure = OrderFailure {
                    cause: "the new certificate is already due for renewal".to_owned(),
                    advice: "correct the managers' clocks".to_owned(),
                    config: Some(self.config.clone()),
                    ..OrderFailure::default()
                };
                backed_off(failure, record, RETRY_MAX, now)
            });
        };
        self.records.change(self.host, store).await
    }

    async fn store_failure(
        &self,
        fault: &Fault,
        edit: impl FnOnce(&mut Certificate),
    ) -> Result<(), ProposeError> {
        let now = self.records.now();
        let failure = OrderFailure {
            held_until: fault.delay().map(|delay| timestamp(now + delay)),
            ..explain(fault, self.host, &self.config, &self.closed)
        };
        tracing::warn!(
            host = self.host,
            cause = failure.cause,
            "a request to the CA has failed"
        );
        let max = if fault.is_outage() {
            RETRY_SOON
        } else {
            RETRY_MAX
        };
        let store = |record: &mut Certificate| {
            record.failure = Some(backed_off(failure, record, max, now));
            edit(record);
        };
        self.records.change(self.host, store).await
    }

    /// Revokes the replaced certificates. One that the CA refuses stays listed until it expires.
    async fn revoke_all(&mut self) -> Result<(), ProposeError> {
        let record = self.records.get(self.host);
        let waiting: Vec<_> = certificates::revocable(&record).cloned().collect();
        let (mut revoked, mut failed) = (Vec::new(), None);
        for old in waiting {
            match self.revoke(&old).await {
                Err(Stop::Store(error)) => return Err(error),
                Err(Stop::Ca(fault)) if fault.kind() != "alreadyRevoked" => failed = Some(fault),
                _ => revoked.push(old),
            }
        }
        let has_failed = failed.is_some();
        let store = |record: &mut Certificate| {
            record.to_revoke.retain(|it| !revoked.contains(it));
            record.failure.take_if(|_| !has_failed);
        };
        let Some(fault) = failed else {
            tracing::info!(host = self.host, "revoked a certificate");
            return self.records.change(self.host, store).await;
        };
        if fault.has_lost_account() {
            self.accounts.forget(&self.config, &self.thumbprint).await?;
        }
        self.store_failure(&fault, store).await
    }

    async fn revoke(&mut self, old: &IssuedCertificate) -> Result<(), Stop> {
        let account = self.account().await?;
        let failed = |error| self.replies.fault(Step::Revoke, error);
        let chain = cert::chain_from_pem(&old.chain_pem).map_err(other);
        let request = RevocationRequest {
            certificate: &chain.map_err(failed)?[0],
            reason: None,
        };
        account.revoke(&request).await.map_err(failed)
    }
}

/// An order of an earlier release has no time, but is at least as old as its record's last change.
fn progress(record: &Certificate, now: Duration) -> Progress {
    let order = record.order.as_ref();
    let since = order.and_then(|it| it.since);
    let changed = record.meta.and_then(|meta| meta.updated_at);
    Progress {
        age: now.saturating_sub(since_epoch(&since.or(changed).unwrap_or_default())),
        is_finalized: since.is_none() || order.is_some_and(|it| it.finalized),
        is_urged: record.requested_at.is_some(),
    }
}

/// Checks a downloaded chain with its key. It must not be worse than what `record` has.
fn accept(
    pem: &[u8],
    host: &str,
    record: &Certificate,
    now: Duration,
) -> Result<IssuedCertificate, (Step, String)> {
    let at = |step: Step| move |why: String| (step, format!("the response {why}"));
    // What is no certificate at all may come from a proxy, so the download is repeated.
    host_certificate::read(pem).map_err(at(Step::Download))?;
    let leaf = host_certificate::check(pem, host).map_err(at(Step::Check))?;
    let mut served = record.issued.iter().chain(&record.supplied);
    let Some(defect) = leaf
        .defect(now)
        .filter(|_| served.any(|it| expiry(it) > now))
    else {
        // If nothing works anyway, the certificate is stored: our own clock may be wrong.
        return Ok(reconciler::stored(pem, &leaf));
    };
    let is_early = (now..now + RETRY_MAX).contains(&leaf.not_before);
    let step = if is_early { Step::Mature } else { Step::Check };
    Err((step, format!("it {defect}")))
}

/// Returns the token of the order's HTTP-01 challenge, unless its host name is already validated.
async fn token(order: &mut Order) -> Result<Option<String>, Error> {
    let mut authorizations = order.authorizations();
    while let Some(authorization) = authorizations.next().await.transpose()? {
        if authorization.status == AuthorizationStatus::Pending {
            let is_base64 = |byte: u8| byte.is_ascii_alphanumeric() || b"-_".contains(&byte);
            let found = authorization.challenges.iter().find(|it| {
                it.r#type == ChallengeType::Http01
                    && (1..=TOKEN_MAX).contains(&it.token.len())
                    && it.token.bytes().all(is_base64)
            });
            let found = found.ok_or(Error::Str("it offers no valid HTTP-01 challenge"))?;
            return Ok(Some(found.token.clone()));
        }
    }
    Ok(None)
}

/// Has the CA validate the order's host name, and waits for the result.
async fn validate(order: &mut Order) -> Result<(), Error> {
    let mut authorizations = order.authorizations();
    while let Some(mut authorization) = authorizations.next().await.transpose()? {
        if authorization.status == AuthorizationStatus::Pending
            && let Some(mut challenge) = authorization.challenge(ChallengeType::Http01)
            && challenge.status == ChallengeStatus::Pending
        {
            challenge.set_ready().await?;
        }
    }
    let polled = order.poll_ready(&POLLING).await;
    // A CA that retries a failed challenge, as step-ca does, leaves the order pending.
    if order.state().status != OrderStatus::Invalid && !matches!(polled, Err(Error::Timeout(_))) {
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
    polled.and(Err(Error::Str("it gives no reason")))
}

fn signing_request(host: &str, key_pem: &[u8]) -> Result<Vec<u8>, Error> {
    let mut params = CertificateParams::new([host.to_owned()]).map_err(other)?;
    params.distinguished_name = DistinguishedName::new();
    let key = cert::key_pair(key_pem).map_err(other)?;
    let request = params.serialize_request(&key).map_err(other)?;
    Ok(request.der().to_vec())
}
