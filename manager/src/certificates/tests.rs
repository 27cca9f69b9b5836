//! Tests of the schedule and of the reconciler, and certificates for other tests.

use swarm_proto::v1::{Annotations, ExternalAccount, FileSpec, Route, StoreAction, TrustedProxies};
use swarm_store::testing::{create, network, remove, service, transaction, update};

use super::*;

pub(crate) const DAY: Duration = Duration::from_secs(24 * 3600);

fn after(state: &State, action: StoreAction) -> State {
    let applied = state.apply(state.index() + 1, &transaction([action]));
    applied.unwrap().state
}

/// Returns a self-signed certificate with its key, valid from day `start` to day `end`.
pub(crate) fn pem(host: &str, start: u32, end: u32) -> String {
    let mut params = rcgen::CertificateParams::new([host.to_owned()]).unwrap();
    let epoch = rcgen::date_time_ymd(1970, 1, 1);
    (params.not_before, params.not_after) = (epoch + start * DAY, epoch + end * DAY);
    let key = rcgen::KeyPair::generate().unwrap();
    params.self_signed(&key).unwrap().pem() + &key.serialize_pem()
}

/// Returns a certificate with its key, valid from day 0 to day 90, and that of its issuer.
pub(crate) fn leaf_and_issuer(host: &str) -> (String, String) {
    let mut ca = rcgen::CertificateParams::default();
    ca.distinguished_name.push(rcgen::DnType::CommonName, "CA");
    let ca = rcgen::CertifiedIssuer::self_signed(ca, rcgen::KeyPair::generate().unwrap());
    let (ca, key) = (ca.unwrap(), rcgen::KeyPair::generate().unwrap());
    let mut params = rcgen::CertificateParams::new([host.to_owned()]).unwrap();
    let epoch = rcgen::date_time_ymd(1970, 1, 1);
    (params.not_before, params.not_after) = (epoch, epoch + 90 * DAY);
    let leaf = params.signed_by(&key, &ca).unwrap().pem();
    (leaf + &key.serialize_pem(), ca.pem())
}

pub(crate) fn secret_spec(pem: &str) -> Option<FileSpec> {
    Some(FileSpec {
        annotations: Some(Annotations {
            name: "tls".to_owned(),
            ..Annotations::default()
        }),
        data: pem.to_owned().into(),
        ..FileSpec::default()
    })
}

/// Applies the reconciler's changes that are due on `day`, which must leave nothing to do.
fn kept(state: &State, day: u32) -> State {
    let actions = reconciler::plan(state, day * DAY).0.into_iter();
    let state = actions.fold(state.clone(), |state, action| after(&state, action));
    assert_eq!(reconciler::plan(&state, day * DAY).0, []);
    state
}

fn with_route(state: &State, host: &str, secret: &str) -> State {
    let mut web = Service::clone(state.service("web").unwrap());
    let route = Route {
        tls_secret: secret.to_owned(),
        ..Route::at(host)
    };
    web.spec.as_mut().unwrap().routes = Some(vec![route].into());
    after(state, update(web))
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
    actions
        .into_iter()
        .fold(State::default(), |state, action| after(&state, action))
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
    let state = issued(
        "other",
        Some(backed_off(failure, &Certificate::default(), RETRY_MAX, DAY)),
    );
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
fn no_hour_has_more_than_five_attempts_and_the_delay_grows_to_a_day() {
    let (mut attempts, mut record) = (vec![Duration::ZERO], Certificate::default());
    for _ in 0..40 {
        let now = *attempts.last().unwrap();
        let failure = backed_off(OrderFailure::default(), &record, RETRY_MAX, now);
        attempts.push(since_epoch(&failure.retry_at.unwrap()));
        record.failure = Some(failure);
    }
    assert!(attempts.windows(6).all(|six| six[5] - six[0] > RETRY_SOON));
    assert_eq!(attempts[40] - attempts[39], DAY);
    record.issued = Some(IssuedCertificate {
        not_after: Some(timestamp(2 * DAY)),
        ..IssuedCertificate::default()
    });
    let last_day = backed_off(OrderFailure::default(), &record, RETRY_MAX, DAY);
    assert_eq!(last_day.retry_at, Some(timestamp(DAY + DAY / 4)));
}

#[test]
fn no_change_of_the_service_ends_the_cas_retry_after() {
    let failure = OrderFailure {
        config: Some(AcmeConfig::default()),
        held_until: Some(timestamp(DAY)),
        ..OrderFailure::default()
    };
    let state = with_route(&issued("other", Some(failure)), "b.example", "");
    let state = with_route(&kept(&state, 0), "a.example", "");
    assert_eq!(schedule(&state)["a.example"], DAY);
}

#[test]
fn nothing_is_ordered_for_a_wildcard_or_behind_a_proxy_that_terminates_tls() {
    let state = issued("other", None);
    assert!(schedule(&with_route(&state, "*.example", "")).is_empty());
    let mut cluster = swarm_store::testing::cluster("c1");
    cluster.spec.get_or_insert_default().trusted_proxies = Some(TrustedProxies {
        networks: vec!["10.0.0.0/8".to_owned()],
        terminate_tls: true,
    });
    assert!(schedule(&after(&state, create(cluster))).is_empty());
}

#[test]
fn a_secrets_certificate_is_served_until_another_is_usable() {
    let end = |state: &State| {
        let pem = &served(state).certificates[0].pem;
        let leaf = swarm_identity::host_certificate::check(pem, "b.example");
        leaf.unwrap().not_after
    };
    let secret = Secret {
        id: "s".into(),
        spec: secret_spec(&pem("b.example", 0, 50)),
        ..Secret::default()
    };
    let state = after(&issued("other", None), create(secret));
    let state = kept(&with_route(&state, "b.example", "tls"), 10);
    let with_data = |start, end| {
        let secret = Secret {
            spec: secret_spec(&pem("b.example", start, end)),
            ..Secret::clone(state.secret("s").unwrap())
        };
        kept(&after(&state, update(secret)), 10)
    };
    assert_eq!(end(&with_data(0, 5)), 50 * DAY);
    assert_eq!(end(&with_data(5, 60)), 60 * DAY);
    assert_eq!(end(&with_data(20, 70)), 50 * DAY);
    assert_eq!(end(&kept(&with_data(20, 70), 20)), 70 * DAY);

    let ordered = with_route(&state, "b.example", "");
    let ordered = kept(&after(&ordered, remove(ObjectKind::Secret, "s")), 10);
    assert_eq!(end(&ordered), 50 * DAY);
    assert_eq!(schedule(&ordered)["b.example"], Duration::ZERO);
    let removed = kept(&after(&ordered, remove(ObjectKind::Service, "web")), 10);
    assert!(removed.certificate_of("b.example").is_none());
}

#[test]
fn an_update_keeps_the_key_of_the_external_account() {
    let config = |given: Option<(&str, &str)>| AcmeConfig {
        external_account: given.map(|(kid, key)| ExternalAccount {
            kid: kid.to_owned(),
            key: key.to_owned(),
        }),
        ..AcmeConfig::default()
    };
    let old = config(Some(("one", "+/8=")));
    let updated = |given| {
        let mut new = config(given);
        check_config(&new)?;
        keep_external_account(&mut new, &old).map(|()| new)
    };
    assert_eq!(updated(None), Ok(old.clone()));
    assert_eq!(updated(Some(("one", ""))), Ok(old.clone()));
    assert_eq!(updated(Some(("", ""))), Ok(config(None)));
    assert!(updated(Some(("two", ""))).unwrap_err().contains("its key"));
    assert!(updated(Some(("two", "%"))).unwrap_err().contains("Base64"));
    assert_eq!(mac_key("+/8="), Some(vec![0xfb, 0xff]));
    assert!(!format!("{old:?}").contains("+/8"));
}

#[test]
fn a_certificate_without_a_route_is_kept_until_it_expires_but_not_served() {
    let state = issued("other", None);
    assert!(kept(&state, 99).certificates().count() == 1 && served(&state).certificates.len() == 1);
    let state = after(&state, remove(ObjectKind::Service, "web"));
    assert_eq!(reconciler::plan(&state, DAY), (Vec::new(), vec![90 * DAY]));
    assert_eq!(kept(&state, 90).certificates().count(), 0);
    assert_eq!(served(&state).certificates, []);
}

#[test]
fn nothing_is_ordered_or_removed_while_the_ca_is_unknown() {
    let mut cluster = swarm_store::testing::cluster("c1");
    cluster.acme_unconfirmed = true;
    let state = after(&issued("", None), create(cluster));
    assert_eq!(schedule(&state)["a.example"], Duration::MAX);
    assert!(kept(&state, 99).certificates().count() == 1 && served(&state).certificates.len() == 1);
}

/// Gives the route of "a.example" a secret with `pem`, on day 10.
fn with_secret(state: &State, pem: &str) -> State {
    let secret = Secret {
        id: "s".into(),
        spec: secret_spec(pem),
        ..Secret::default()
    };
    let state = after(state, create(secret));
    kept(&with_route(&state, "a.example", "tls"), 10)
}

fn served_end(state: &State) -> Option<Duration> {
    let leaf = host_certificate::read(&served(state).certificates[0].pem);
    leaf.ok().map(|it| it.not_after)
}

#[test]
fn a_secrets_certificate_outlasts_an_issued_one_that_is_due() {
    let switched = |directory: &str, day| {
        let state = with_secret(&issued(directory, None), &pem("a.example", 0, 80));
        served_end(&kept(&with_route(&state, "a.example", ""), day))
    };
    let config = AcmeConfig::default();
    assert_eq!(switched("staging", 10), Some(80 * DAY));
    assert_eq!(switched(config.url(), 70), Some(80 * DAY));
    // The fixture's issued certificate has no chain.
    assert_eq!(switched(config.url(), 10), None);
}

#[test]
fn a_chain_without_its_issuer_replaces_only_an_expired_one() {
    let state = with_secret(&issued("other", None), &pem("a.example", 0, 50));
    let secret = Secret {
        spec: secret_spec(&leaf_and_issuer("a.example").0),
        ..Secret::clone(state.secret("s").unwrap())
    };
    let state = after(&state, update(secret));
    assert_eq!(served_end(&kept(&state, 10)), Some(50 * DAY));
    assert_eq!(served_end(&kept(&state, 50)), Some(90 * DAY));
}

#[test]
fn a_comment_does_not_turn_a_certificate_into_a_key() {
    let end = "-----END CERTIFICATE-----";
    let text = pem("a.example", 0, 50).replace(end, &format!("{end}\n# PRIVATE KEY"));
    let leaf = host_certificate::read(text.as_bytes()).unwrap();
    let stored = reconciler::stored(text.as_bytes(), &leaf);
    assert!(stored.chain_pem.starts_with(b"-----BEGIN CERTIFICATE"));
    assert!(stored.key_pem.starts_with(b"-----BEGIN PRIVATE KEY"));
}
