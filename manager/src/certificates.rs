//! Decides where the certificate of each routed host name comes from, and when to order one. Pure.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use swarm_identity::host_certificate::normalized;
use swarm_proto::backoff::Backoff;
use swarm_proto::time::{since_epoch, timestamp};
use swarm_proto::v1::{
    AcmeConfig, Certificate, HostCertificate, HostCertificates, ObjectKind, OrderFailure, Secret,
    Service,
};
use swarm_store::State;

/// Delay after a first failed order; it quadruples with each further one. Let's Encrypt allows five
/// failed validations of a name per hour.
const RETRY_FIRST: Duration = Duration::from_secs(15);
/// Maximum delay between attempts to order a certificate.
const RETRY_MAX: Duration = Duration::from_secs(3600);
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

/// Returns what the nodes need to serve all routes.
pub(crate) fn served(state: &State) -> HostCertificates {
    let certificates = hosts(state).into_iter().filter_map(|(name, host)| {
        let pem = match host.secret {
            Some(secret) => normalized(&secret_named(state, secret)?.spec.as_ref()?.data),
            None => {
                let issued = state.certificate_of(name)?.issued.as_ref()?;
                [&issued.chain_pem[..], &issued.key_pem].join(&b'\n')
            }
        };
        Some(HostCertificate {
            host: name.to_owned(),
            pem: pem.into(),
        })
    });
    let account = state.cluster().and_then(|it| it.acme_account.as_ref());
    HostCertificates {
        certificates: certificates.collect(),
        thumbprint: account.map(|it| it.thumbprint.clone()).unwrap_or_default(),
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
    Ok(())
}

/// Returns when `certificate` must be replaced: after two thirds of its lifetime, or at once if it
/// is missing or from another directory.
#[must_use]
pub fn renewal_time(certificate: &Certificate, config: &AcmeConfig) -> Duration {
    let issued = certificate.issued.as_ref();
    let issued = issued.filter(|issued| issued.directory == config.url());
    issued.map_or(Duration::ZERO, |issued| {
        let [start, end] =
            [issued.not_before, issued.not_after].map(|at| since_epoch(&at.unwrap_or_default()));
        end - end.saturating_sub(start) / 3
    })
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
        // A user who has changed the service or the settings may have removed the cause.
        let failure = certificate.failure.as_ref().filter(|failure| {
            failure.config.as_ref() == Some(&config)
                && spec_version(host.service) < certificate.version()
        });
        let retry_at = failure.and_then(|failure| failure.retry_at);
        Some(renewal_time(certificate, &config).max(since_epoch(&retry_at.unwrap_or_default())))
    };
    let ordered = hosts(state)
        .into_iter()
        .filter(|(_, it)| it.secret.is_none());
    (ordered.map(|(name, host)| (name, due(name, &host).unwrap_or_default()))).collect()
}

/// Returns the records that no route needs, each with the time at which to remove it. A certificate
/// is kept while it is valid, because a CA limits how often it issues the same one.
#[must_use]
pub fn unused(state: &State) -> Vec<(&Arc<Certificate>, Duration)> {
    let needed = schedule(state);
    let unused = (state.certificates()).filter(|it| !needed.contains_key(&*it.host));
    let expiry = |certificate: &Certificate| {
        let end = certificate.issued.as_ref().and_then(|it| it.not_after);
        since_epoch(&end.unwrap_or_default())
    };
    unused.map(|it| (it, expiry(it))).collect()
}

/// Completes `failure` with its count and the time of the next attempt. `before` is the previous one.
#[must_use]
pub fn backed_off(
    mut failure: OrderFailure,
    before: Option<&OrderFailure>,
    now: Duration,
) -> OrderFailure {
    let before = before.filter(|before| before.config == failure.config);
    let earlier = before.map_or(0, |before| before.count);
    let backoff = Backoff::new(RETRY_FIRST, RETRY_MAX).with_factor(4);
    failure.count = earlier.saturating_add(1);
    failure.retry_at = Some(timestamp(now + backoff.delay_after(failure.count)));
    failure
}

#[cfg(test)]
mod tests {
    use swarm_proto::v1::{IssuedCertificate, Route, StoreAction};
    use swarm_store::testing::{create, network, remove, service, transaction, update};

    use super::*;

    const DAY: Duration = Duration::from_secs(24 * 3600);

    fn after(state: &State, action: StoreAction) -> State {
        let applied = state.apply(state.index() + 1, &transaction([action]));
        applied.unwrap().state
    }

    /// Returns a state with a route for "a.example", whose certificate is valid from day 0 to 90.
    fn issued(directory: &str, failure: Option<OrderFailure>) -> State {
        let mut ingress = network("in", "ingress", "10.255.0.0/16");
        ingress.spec.as_mut().unwrap().ingress = true;
        let mut web = service("web", "web", &[]);
        web.spec.as_mut().unwrap().routes = Some(vec![Route::at("a.example")].into());
        let certificate = Certificate {
            id: "c".into(),
            host: "a.example".into(),
            issued: Some(IssuedCertificate {
                not_after: Some(timestamp(90 * DAY)),
                directory: directory.to_owned(),
                ..IssuedCertificate::default()
            }),
            failure,
            ..Certificate::default()
        };
        let actions = [create(ingress), create(web), create(certificate)];
        (actions.into_iter()).fold(State::default(), |state, action| after(&state, action))
    }

    #[test]
    fn a_certificate_is_renewed_early_and_at_once_after_a_change_of_ca() {
        let config = AcmeConfig::default();
        assert_eq!(schedule(&issued(config.url(), None))["a.example"], 60 * DAY);
        assert_eq!(
            schedule(&issued("other", None))["a.example"],
            Duration::ZERO
        );
    }

    #[test]
    fn a_failure_delays_the_next_order_until_the_service_changes() {
        let failure = OrderFailure {
            config: Some(AcmeConfig::default()),
            ..OrderFailure::default()
        };
        let state = issued("other", Some(backed_off(failure, None, DAY)));
        assert_eq!(schedule(&state)["a.example"], DAY + RETRY_FIRST);
        let mut web = Service::clone(state.service("web").unwrap());
        let spec = web.spec.as_mut().unwrap();
        spec.task.get_or_insert_default().force_update += 1;
        assert_eq!(
            schedule(&after(&state, update(web)))["a.example"],
            Duration::ZERO
        );
    }

    #[test]
    fn no_hour_has_more_than_five_attempts() {
        let (mut attempts, mut last) = (vec![Duration::ZERO], None);
        for _ in 0..40 {
            let now = *attempts.last().unwrap();
            let failure = backed_off(OrderFailure::default(), last.as_ref(), now);
            attempts.push(since_epoch(&failure.retry_at.unwrap()));
            last = Some(failure);
        }
        assert!(attempts.windows(6).all(|six| six[5] - six[0] > RETRY_MAX));
        assert_eq!(attempts[40] - attempts[39], RETRY_MAX);
    }

    #[test]
    fn a_certificate_without_a_route_is_kept_until_it_expires_but_not_served() {
        let state = issued("other", None);
        assert!(unused(&state).is_empty() && served(&state).certificates.len() == 1);
        let state = after(&state, remove(ObjectKind::Service, "web"));
        assert_eq!(unused(&state)[0].1, 90 * DAY);
        assert_eq!(served(&state).certificates, []);
    }

    #[test]
    fn nothing_is_ordered_or_removed_while_the_ca_is_unknown() {
        let mut cluster = swarm_store::testing::cluster("c1");
        cluster.acme_unconfirmed = true;
        let state = after(&issued("", None), create(cluster));
        assert_eq!(schedule(&state)["a.example"], Duration::MAX);
        assert!(unused(&state).is_empty() && served(&state).certificates.len() == 1);
    }
}
