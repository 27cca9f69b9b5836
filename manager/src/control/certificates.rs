//! Requests for the certificates of routes, and the check of those that a write takes from secrets.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use swarm_identity::host_certificate;
use swarm_proto::actions::{create, update};
use swarm_proto::id::random_id;
use swarm_proto::time::timestamp;
use swarm_proto::v1::object::Object as Kind;
use swarm_proto::v1::store_action::Action;
use swarm_proto::v1::{
    Certificate, IssuedCertificate, ListCertificatesRequest, ListCertificatesResponse,
    RenewCertificateRequest, Route, RouteCertificate, ServiceSpec, StoreAction,
};
use swarm_store::State;
use tonic::{Code, Status};

use super::{Control, bounded, rights};
use crate::certificates::{self, Host, expiry, hosts, is_ordered, secret_data};
use crate::timing::RENEWAL_WAIT;

/// Maximum number of certificates of one host name that wait to be revoked.
const REVOCATIONS_MAX: usize = 10;
/// Maximum attempts of a request that conflicts with the leader's writes.
const ATTEMPTS: usize = 10;
/// Maximum length of a listed problem in characters, so that the list fits into one message.
const PROBLEM_MAX: usize = 400;

impl Control {
    /// Applies [`review`] to a write of this request.
    pub(super) fn review_certificates(
        &self,
        state: &State,
        actions: &[StoreAction],
    ) -> Result<Vec<String>, Status> {
        review(state, actions, (self.clock)())
    }

    pub(super) async fn list_certificates(
        &self,
        _: ListCertificatesRequest,
    ) -> Result<ListCertificatesResponse, Status> {
        let state = self.state().await?;
        let seen = rights::seen(state.clone(), &self.rights());
        let (seen, list) = (hosts(&seen), List::new(&state, (self.clock)()));
        let hosts = hosts(&state);
        let shown = hosts.iter().filter(|(name, _)| seen.contains_key(**name));
        let certificates = shown.map(|(name, host)| list.row(name, host)).collect();
        bounded(ListCertificatesResponse { certificates })
    }

    pub(super) async fn renew_certificate(
        &self,
        request: RenewCertificateRequest,
    ) -> Result<RouteCertificate, Status> {
        let name = request.host.trim_end_matches('.').to_ascii_lowercase();
        let mut attempt = 1;
        let mut state = loop {
            let state = self.state().await?;
            let old = state.certificate_of(&name).map(|it| Certificate::clone(it));
            let write = if old.is_some() { update } else { create };
            let mut record = old.unwrap_or_else(|| Certificate {
                id: random_id(),
                host: name.clone(),
                ..Certificate::default()
            });
            // Rights come first, because the other errors describe the host name's routes.
            self.check_rights(&state, &[write(Kind::Certificate(record.clone()))])?;
            ask(&state, &mut record, request.revoke, (self.clock)())?;
            match self.write(vec![write(Kind::Certificate(record))]).await {
                Err(status)
                    if matches!(status.code(), Code::Aborted | Code::AlreadyExists)
                        && attempt < ATTEMPTS =>
                {
                    attempt += 1;
                }
                written => break written?,
            }
        };
        let waiting = async {
            loop {
                if let Some(result) = outcome(&state, &name, request.revoke, (self.clock)()) {
                    return result;
                }
                state = self.consensus.store().wait_for(state.index() + 1).await;
            }
        };
        let waiting = tokio::time::timeout(RENEWAL_WAIT, waiting);
        match self.stopping.run_until_cancelled(waiting).await {
            Some(Ok(result)) => result,
            _ => Err(Status::deadline_exceeded(
                "there is no result yet, and the cluster keeps trying: see `swarm certificate ls`",
            )),
        }
    }
}

/// Notes a user's request in the record.
fn ask(state: &State, record: &mut Certificate, revoke: bool, now: Duration) -> Result<(), Status> {
    let (hosts, config) = (hosts(state), certificates::config(state));
    let name = record.host.escape_debug().to_string();
    let host = hosts.get(&*record.host);
    let is_needed = host.is_some_and(|host| is_ordered(state, &name, host));
    let valid = record.issued.clone().filter(|it| expiry(it) > now);
    let revokes = revoke && (valid.is_some() || !record.to_revoke.is_empty());
    let refused = |why: String| Err(Status::failed_precondition(why));
    match host.map(|host| host.secret) {
        _ if revokes => {}
        None => {
            return Err(Status::not_found(format!(
                "no route has the host name {name}: `swarm certificate ls` lists them"
            )));
        }
        Some(Some(secret)) => {
            return refused(format!(
                "the certificate of {name} comes from the secret {secret}: ask its issuer, and run `swarm secret update`"
            ));
        }
        Some(None) if revoke => return refused(format!("{name} has no valid ACME certificate")),
        Some(None) if !is_needed => {
            return refused(format!(
                "no certificate is ordered for {name}: it is a wildcard, or the trusted proxies terminate TLS"
            ));
        }
        Some(None) => {}
    }
    if certificates::awaits_ca(state) {
        return refused(
            "a recovery has lost the ACME settings: name the CA with `swarm cluster update --acme-directory URL`".to_owned(),
        );
    }
    if let Some(valid) = valid.filter(|_| revoke)
        && record
            .to_revoke
            .iter()
            .all(|it| it.chain_pem != valid.chain_pem)
    {
        if !valid.directory.is_empty() && valid.directory != config.url() {
            return refused(format!(
                "the certificate of {name} is from {}, where the cluster no longer has an account: ask that CA to revoke it",
                valid.directory
            ));
        }
        if record.to_revoke.len() >= REVOCATIONS_MAX {
            return refused(format!(
                "{REVOCATIONS_MAX} certificates of {name} already wait to be revoked: see `swarm status`"
            ));
        }
        record.to_revoke.push(IssuedCertificate {
            chain_pem: valid.chain_pem,
            not_after: valid.not_after,
            ..IssuedCertificate::default()
        });
    }
    record.requested_at = is_needed.then(|| timestamp(now));
    if certificates::held_until(record, &config) <= now {
        record.failure = None;
    }
    Ok(())
}

/// Returns the result of a request, once there is one.
fn outcome(
    state: &State,
    name: &str,
    revoke: bool,
    now: Duration,
) -> Option<Result<RouteCertificate, Status>> {
    let record = state.certificate_of(name).cloned().unwrap_or_default();
    let is_renewing = record.requested_at.is_some();
    if is_renewing || (revoke && !record.to_revoke.is_empty()) {
        let failure = record.failure.as_ref()?;
        let state = match (is_renewing, revoke) {
            (true, true) => "the certificate is neither replaced nor revoked: ",
            (true, false) => "no new certificate is stored: ",
            (false, _) => "",
        };
        let next = failure.retry_at.unwrap_or_default();
        let next = prost_types::Timestamp { nanos: 0, ..next };
        return Some(Err(Status::failed_precondition(format!(
            "{state}{} ({}); the cluster tries again at {next}",
            failure.cause, failure.advice
        ))));
    }
    let hosts = hosts(state);
    // The reconciler is about to remove the copy of a secret, which is served until then.
    if record.supplied.is_some()
        && hosts
            .get(name)
            .is_some_and(|host| is_ordered(state, name, host))
        && certificates::renewal_time(&record, &certificates::config(state)) > now
    {
        return None;
    }
    Some(match hosts.get(name) {
        Some(host) if revoke || is_ordered(state, name, host) => {
            Ok(List::new(state, now).row(name, host))
        }
        None if revoke => Ok(RouteCertificate::default()),
        _ => Err(Status::failed_precondition(format!(
            "{name} no longer needs an ACME certificate, so none was ordered"
        ))),
    })
}

/// Describes the served certificates.
struct List<'a> {
    state: &'a State,
    now: Duration,
    schedule: BTreeMap<&'a str, Duration>,
}

impl<'a> List<'a> {
    fn new(state: &'a State, now: Duration) -> Self {
        Self {
            state,
            now,
            schedule: certificates::schedule(state),
        }
    }

    fn row(&self, name: &str, host: &Host<'_>) -> RouteCertificate {
        let (state, now) = (self.state, self.now);
        let pem = certificates::served_pem(state, name, host);
        let leaf = pem.and_then(|pem| host_certificate::read(&pem).ok());
        let at_proxy = host.secret.is_none() && certificates::is_at_proxy(state);
        let failure = state
            .certificate_of(name)
            .and_then(|it| it.failure.as_ref());
        let defect = leaf.as_ref().filter(|_| !at_proxy).and_then(|leaf| {
            let lack = || "lacks its issuer's certificate".to_owned();
            leaf.defect(now)
                .or_else(|| (host.secret.is_some() && leaf.lacks_issuer(now)).then(lack))
        });
        let problem = failure.map(|it| it.cause.clone());
        let problem = problem.or(defect.map(|it| format!("the certificate {it}")));
        let due = self.schedule.get(name).filter(|due| **due != Duration::MAX);
        RouteCertificate {
            host: name.to_owned(),
            secret: host.secret.unwrap_or_default().to_owned(),
            at_proxy,
            not_before: leaf.as_ref().map(|it| timestamp(it.not_before)),
            not_after: leaf.as_ref().map(|it| timestamp(it.not_after)),
            serial: leaf
                .as_ref()
                .map(|it| it.serial.clone())
                .unwrap_or_default(),
            issuer: leaf.map(|it| it.issuer).unwrap_or_default(),
            renew_at: due.map(|due| timestamp(now.max(*due))),
            problem: match problem.unwrap_or_default() {
                long if long.chars().count() > PROBLEM_MAX => {
                    let start: String = long.chars().take(PROBLEM_MAX).collect();
                    start + "… (see `swarm status`)"
                }
                short => short,
            },
        }
    }
}

/// Rejects `actions` if they give a host name a secret's certificate that clients reject at `now`.
/// Returns the warnings about others. A host name that keeps its certificate is not checked, so
/// that an expired one blocks no other change.
fn review(state: &State, actions: &[StoreAction], now: Duration) -> Result<Vec<String>, Status> {
    let (mut secrets, mut specs) = (BTreeMap::new(), BTreeMap::new());
    for action in actions {
        match &action.action {
            Some(Action::Create(new) | Action::Update(new)) => match &new.object {
                Some(Kind::Secret(it)) => {
                    secrets.extend(it.spec.iter().map(|spec| (it.name(), &spec.data[..])))
                }
                Some(Kind::Service(it)) => _ = specs.insert(&*it.id, it.spec.as_ref()),
                _ => {}
            },
            Some(Action::Remove(old)) => specs.extend(old.r#ref.iter().map(|it| (&*it.id, None))),
            _ => {}
        }
    }
    secrets.retain(|name, data| secret_data(state, name) != Some(*data));
    let written = specs
        .values()
        .flatten()
        .copied()
        .flat_map(ServiceSpec::routes);
    if secrets.is_empty() && written.clone().all(|it| it.tls_secret.is_empty()) {
        return Ok(Vec::new());
    }
    let before: BTreeSet<_> = state.routes().map(|(_, it)| source(it)).collect();
    let kept = state
        .routes()
        .filter(|(service, _)| !specs.contains_key(&*service.id));
    let after: BTreeSet<_> = kept.map(|(_, it)| it).chain(written).map(source).collect();
    let routed = hosts(state);
    let mut warnings = BTreeSet::new();
    for (host, secret) in after {
        let is_new = !before.contains(&(host, secret));
        let data = secrets.get(secret).copied();
        let data = data.or_else(|| is_new.then(|| secret_data(state, secret))?);
        // The routes' own checks report what is wrong with the name or the key.
        let Some(Ok(leaf)) = data.map(host_certificate::read) else {
            continue;
        };
        if let Some(defect) = leaf.defect(now) {
            return Err(Status::invalid_argument(format!(
                "secret {secret} has a certificate that {defect}, so clients of {host} would reject it: use a valid one"
            )));
        }
        let current = routed
            .get(host)
            .and_then(|it| certificates::served_pem(state, host, it));
        if current.is_some_and(|pem| certificates::loses_issuer(&pem, &leaf, now)) {
            return Err(Status::invalid_argument(format!(
                "secret {secret} lacks a valid certificate of its issuer, {}, so it cannot replace the working certificate of {host}: store the full chain (fullchain.pem); if the issuer is a private root, include that",
                leaf.issuer
            )));
        }
        if leaf.lacks_issuer(now) {
            warnings.insert(format!(
                "secret {secret} lacks a valid certificate of its issuer, {}, so most clients will reject it: store the full chain",
                leaf.issuer
            ));
        }
    }
    Ok(warnings.into_iter().collect())
}

fn source(route: &Route) -> (&str, &str) {
    (&route.host, &route.tls_secret)
}

#[cfg(test)]
mod tests;
