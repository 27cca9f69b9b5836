//! Decides where the certificate of each routed host name comes from, and when to order one. Pure.

pub(crate) mod reconciler;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use swarm_identity::host_certificate::{self, Leaf};
use swarm_pem::normalized;
use swarm_proto::backoff::Backoff;
use swarm_proto::time::{since_epoch, timestamp};
use swarm_proto::v1::{
    AcmeConfig, Certificate, HostCertificate, HostCertificates, IssuedCertificate, ObjectKind,
    OpenChallenges, OrderFailure, Secret, Service,
};
use swarm_store::State;

/// Delay after a first failed order; it quadruples with each further one. Let's Encrypt allows five
/// failed validations of a name per hour.
const RETRY_FIRST: Duration = Duration::from_secs(15);
/// Maximum delay between attempts while the CA is down, or a certificate is about to expire.
pub(crate) const RETRY_SOON: Duration = Duration::from_secs(3600);
/// Maximum delay between other attempts. Let's Encrypt pauses a name that fails too often.
pub(crate) const RETRY_MAX: Duration = Duration::from_secs(24 * 3600);
/// Maximum size of [`AcmeConfig::trusted_pem`] in bytes.
const TRUSTED_MAX: usize = 64 << 10;

/// A host name with at least one route.
#[derive(Clone, Debug)]
pub struct Host<'a> {
    /// The service on this host name whose spec has changed last.
    pub service: &'a Service,
    /// Name of the secret with its certificate; `None` = ordered by ACME.
    pub secret: Option<&'a str>,
}

fn spec_version(service: &Service) -> u64 {
    service.spec_version.unwrap_or_default().index
}

/// Returns the routed host names.
#[must_use]
pub fn hosts(state: &State) -> BTreeMap<&str, Host<'_>> {
    let mut hosts = BTreeMap::new();
    for (service, route) in state.routes() {
        let host = hosts.entry(&*route.host).or_insert(Host {
            service,
            secret: None,
        });
        if spec_version(service) > spec_version(host.service) {
            host.service = service;
        }
        let named = Some(&*route.tls_secret).filter(|name| !name.is_empty());
        host.secret = host.secret.or(named);
    }
    hosts
}

/// Returns the secret with exactly this name.
#[must_use]
pub fn secret_named<'a>(state: &'a State, name: &str) -> Option<&'a Arc<Secret>> {
    let id = state.resolve(ObjectKind::Secret, name).ok()?;
    state.secret(&id).filter(|secret| secret.name() == name)
}

/// Returns the content of the secret with exactly this name.
#[must_use]
pub fn secret_data<'a>(state: &'a State, name: &str) -> Option<&'a [u8]> {
    Some(&secret_named(state, name)?.spec.as_ref()?.data)
}

/// Whether the trusted proxies have the certificates, so that the cluster needs none.
#[must_use]
pub fn is_at_proxy(state: &State) -> bool {
    let spec = state.cluster().and_then(|cluster| cluster.spec.as_ref());
    let proxies = spec.and_then(|spec| spec.trusted_proxies.as_ref());
    proxies.is_some_and(|it| it.terminate_tls)
}

/// Whether the certificate of the host name comes by ACME. HTTP-01 cannot validate a wildcard.
#[must_use]
pub fn is_ordered(state: &State, name: &str, host: &Host<'_>) -> bool {
    host.secret.is_none() && !name.starts_with("*.") && !is_at_proxy(state)
}

/// Returns the end of a certificate's validity, as a time since the Unix epoch.
#[must_use]
pub fn expiry(certificate: &IssuedCertificate) -> Duration {
    since_epoch(&certificate.not_after.unwrap_or_default())
}

/// Returns the chain and the key that the nodes serve for a host name.
///
/// A secret is served through its copy in the record, which [`reconciler`] replaces only
/// with a usable certificate. Each source also stands in while the other has none. Without a
/// secret, the copy lasts until it expires, or until the ACME certificate is not due for renewal.
#[must_use]
pub fn served_pem(state: &State, name: &str, host: &Host<'_>) -> Option<Vec<u8>> {
    let record = state.certificate_of(name);
    let issued = record.and_then(|it| it.issued.as_ref());
    let supplied = record.and_then(|it| it.supplied.as_ref());
    match supplied.or(issued) {
        Some(kept) => Some([&kept.chain_pem[..], &kept.key_pem].join(&b'\n')),
        None => secret_data(state, host.secret?).map(|pem| normalized(pem).as_bytes().to_vec()),
    }
}

/// Whether `new` lacks its issuer, while the chain `current` is valid and has its own. A self-signed
/// certificate is its own issuer.
pub(crate) fn loses_issuer(current: &[u8], new: &Leaf, now: Duration) -> bool {
    let works = |old: Leaf| old.defect(now).is_none() && !old.lacks_issuer(now);
    new.lacks_issuer(now) && host_certificate::read(current).is_ok_and(works)
}

/// Returns the certificates of all routes, and what the nodes need to answer the open challenges.
pub(crate) fn served(state: &State) -> HostCertificates {
    let hosts = hosts(state);
    let certificates = hosts.iter().filter_map(|(name, host)| {
        Some(HostCertificate {
            host: (*name).to_owned(),
            pem: served_pem(state, name, host)?.into(),
        })
    });
    let orders = state.certificates().filter_map(|it| it.order.as_ref());
    let tokens = orders.flat_map(|order| order.tokens.clone()).collect();
    let account = state.cluster().and_then(|it| it.acme_account.as_ref());
    HostCertificates {
        certificates: certificates.collect(),
        thumbprint: account.map(|it| it.thumbprint.clone()).unwrap_or_default(),
        challenges: Some(OpenChallenges { tokens }),
        ..HostCertificates::default()
    }
}

/// Returns the cluster's ACME settings.
#[must_use]
pub fn config(state: &State) -> AcmeConfig {
    let spec = state.cluster().and_then(|cluster| cluster.spec.as_ref());
    spec.and_then(|spec| spec.acme.clone()).unwrap_or_default()
}

/// Whether a recovery has lost the ACME settings, and no admin has named the CA since.
#[must_use]
pub fn awaits_ca(state: &State) -> bool {
    state.cluster().is_some_and(|it| it.acme_unconfirmed)
}

/// Validates ACME settings.
pub(crate) fn check_config(config: &AcmeConfig) -> Result<(), String> {
    let is_word = |text: &str| text.len() <= 2048 && text.bytes().all(|it| it.is_ascii_graphic());
    let (url, email, trusted) = (config.url(), &config.email, &config.trusted_pem);
    if !is_word(url) || url.strip_prefix("https://").is_none_or(str::is_empty) {
        return Err("the ACME directory must be an https:// URL".to_owned());
    }
    if !(email.is_empty() || (is_word(email) && email.matches('@').count() == 1)) {
        return Err("the ACME contact must be one email address".to_owned());
    }
    if trusted.len() > TRUSTED_MAX
        || trusted.contains("PRIVATE KEY")
        || !(trusted.is_empty() || trusted.contains("-----BEGIN CERTIFICATE-----"))
    {
        return Err(format!(
            "the ACME CA file must have at most {} KiB of PEM certificates, and no key",
            TRUSTED_MAX >> 10
        ));
    }
    if let Some(account) = &config.external_account {
        if !is_word(&account.kid) || (account.kid.is_empty() && !account.key.is_empty()) {
            return Err("the external account needs a key ID of at most 2048 printable characters: set --acme-eab-kid".to_owned());
        }
        if !is_word(&account.key) || mac_key(&account.key).is_none() {
            return Err("the key of the external account must be Base64 of at most 2048 characters, as the CA shows it".to_owned());
        }
    }
    Ok(())
}

/// Completes the external account of updated settings from the `old` ones, because clients never
/// get its key.
pub(crate) fn keep_external_account(new: &mut AcmeConfig, old: &AcmeConfig) -> Result<(), String> {
    let old = old.external_account.as_ref();
    new.external_account = match new.external_account.take() {
        None => old.cloned(),
        Some(given) if given.kid.is_empty() => None,
        Some(given) if given.key.is_empty() => {
            let same = old.filter(|old| old.kid == given.kid).cloned();
            Some(same.ok_or("a new external account needs its key: add --acme-eab-key-file")?)
        }
        given => given,
    };
    Ok(())
}

/// Decodes the key of an external account. CAs show it in either alphabet, with or without padding.
pub(crate) fn mac_key(text: &str) -> Option<Vec<u8>> {
    let text = text.trim_end_matches('=').replace('+', "-");
    URL_SAFE_NO_PAD.decode(text.replace('/', "_")).ok()
}

/// Returns the time at which `1 / part` of the certificate's lifetime is left.
pub(crate) fn before_expiry(issued: &IssuedCertificate, part: u32) -> Duration {
    let start = since_epoch(&issued.not_before.unwrap_or_default());
    expiry(issued) - expiry(issued).saturating_sub(start) / part
}

/// Returns when `certificate` must be replaced: when the CA suggests, or else after two thirds of
/// its lifetime; at once if it is missing or from another directory, or if a user has asked.
#[must_use]
pub fn renewal_time(certificate: &Certificate, config: &AcmeConfig) -> Duration {
    let issued = certificate.issued.as_ref();
    let issued = issued.filter(|it| it.directory == config.url());
    let issued = issued.filter(|_| certificate.requested_at.is_none());
    issued.map_or(Duration::ZERO, |issued| {
        issued
            .renew_at
            .as_ref()
            .map_or_else(|| before_expiry(issued, 3), since_epoch)
    })
}

/// Returns the time until which the CA of `config` has asked to be left alone.
#[must_use]
pub fn held_until(certificate: &Certificate, config: &AcmeConfig) -> Duration {
    let failure = certificate.failure.as_ref();
    let failure = failure.filter(|it| it.config.iter().any(|used| used.url() == config.url()));
    since_epoch(&failure.and_then(|it| it.held_until).unwrap_or_default())
}

/// Returns the earliest time for the next request about `certificate`. `changed` is the version
/// at which its service has changed last.
fn retry_time(certificate: &Certificate, config: &AcmeConfig, changed: u64) -> Duration {
    // A user who has changed the service or the settings may have removed the cause.
    let failure = certificate
        .failure
        .as_ref()
        .filter(|it| it.config.as_ref() == Some(config) && changed < certificate.version());
    let retry_at = failure.and_then(|failure| failure.retry_at);
    since_epoch(&retry_at.unwrap_or_default()).max(held_until(certificate, config))
}

/// Returns when to order each certificate that comes by ACME, as a time since the Unix epoch. That
/// is never while the cluster [awaits its CA](awaits_ca).
#[must_use]
pub fn schedule(state: &State) -> BTreeMap<&str, Duration> {
    let config = config(state);
    let due = |name: &str, host: &Host<'_>| {
        if awaits_ca(state) {
            return Some(Duration::MAX);
        }
        let certificate = state.certificate_of(name)?;
        let retry = retry_time(certificate, &config, spec_version(host.service));
        Some(renewal_time(certificate, &config).max(retry))
    };
    let ordered = hosts(state)
        .into_iter()
        .filter(|(name, host)| is_ordered(state, name, host));
    ordered
        .map(|(name, host)| (name, due(name, &host).unwrap_or_default()))
        .collect()
}

/// Returns the certificates that wait to be revoked, and are no longer served.
pub fn revocable(record: &Certificate) -> impl Iterator<Item = &IssuedCertificate> {
    record
        .to_revoke
        .iter()
        .filter(|old| record.issued.iter().all(|it| it.chain_pem != old.chain_pem))
}

/// Returns when to ask for the revocations of each host name that has [some](revocable).
pub(crate) fn revocations(state: &State) -> BTreeMap<&str, Duration> {
    let config = config(state);
    let waiting = state
        .certificates()
        .filter(|it| revocable(it).next().is_some());
    waiting
        .map(|it| (&*it.host, retry_time(it, &config, 0)))
        .collect()
}

/// Completes `failure` with its count and the time of the next attempt, which is at most `max` away
/// unless the CA has asked for more. `record` has the previous failure.
pub(crate) fn backed_off(
    mut failure: OrderFailure,
    record: &Certificate,
    max: Duration,
    now: Duration,
) -> OrderFailure {
    let before = record
        .failure
        .as_ref()
        .filter(|before| before.config == failure.config);
    failure.count = before.map_or(0, |before| before.count).saturating_add(1);
    // A certificate that still works gets several attempts before it expires.
    let served = record.supplied.as_ref().or(record.issued.as_ref());
    let left = served.and_then(|it| expiry(it).checked_sub(now));
    let max = left.map_or(max, |left| max.min((left / 4).max(RETRY_SOON)));
    let backoff = Backoff::new(RETRY_FIRST, max).with_factor(4);
    let held = since_epoch(&failure.held_until.unwrap_or_default());
    let next = now + backoff.delay_after(failure.count);
    failure.retry_at = Some(timestamp(next.max(held)));
    failure
}

#[cfg(test)]
pub(crate) mod tests;
