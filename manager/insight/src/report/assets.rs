//! Findings about the certificates of routes, and about the copies of the cluster's images.

use std::time::Duration;

use swarm_identity::host_certificate;
use swarm_manager::certificates::{self, Host, expiry, secret_data};
use swarm_manager::images::{self, reach, reconciler};
use swarm_proto::time::since_epoch;
use swarm_proto::v1::{AcmeConfig, ClusterImage, Finding, Severity};
use swarm_store::State;

use super::code::Code;
use super::findings::Findings;
use super::objects;
use crate::display::format_duration;
use crate::view::View;

/// How long before its expiry a certificate from a secret is reported.
const SECRET_NOTICE: Duration = Duration::from_secs(14 * 24 * 3600);

/// The start of the supporting line that has the host name of a certificate.
const HOST_LINE: &str = "host name: ";

/// Returns the host name, if the finding is about the certificate of a route. Its subject is only
/// one of the services on that host name.
#[must_use]
pub fn certificate_host(finding: &Finding) -> Option<&str> {
    let host = finding.details.first()?.strip_prefix(HOST_LINE)?;
    (finding.code == Code::RouteCertificate.as_str()).then_some(host)
}

/// What is wrong with a host name's certificate.
struct Trouble {
    text: String,
    advice: String,
    /// Whether clients still get a valid certificate.
    is_served: bool,
}

pub(super) fn check(view: &View<'_>, found: &mut Findings) {
    for (name, host) in certificates::hosts(view.state) {
        let trouble = match host.secret {
            Some(secret) => of_secret(view, name, &host, secret),
            None if certificates::is_at_proxy(view.state) => None,
            None if !certificates::is_ordered(view.state, name, &host) => Some(Trouble {
                text: format!("no certificate is ordered for the wildcard {name}"),
                advice: "give its route a tls-secret".to_owned(),
                is_served: !time_left(view, name).is_zero(),
            }),
            None if certificates::awaits_ca(view.state) => Some(of_unknown_ca(view, name)),
            None => of_order(view, name),
        };
        if let Some(Trouble {
            text,
            advice,
            is_served,
        }) = trouble
        {
            let subject = objects::service(host.service);
            let finding = found.add(Code::RouteCertificate, subject, text, advice);
            found[finding].detail(format!("{HOST_LINE}{name}"));
            if is_served {
                found[finding].set_severity(Severity::Warning);
            }
        }
    }
    for record in view.state.certificates() {
        if let (Some(_), Some(failure)) = (certificates::revocable(record).next(), &record.failure)
        {
            let (subject, cause) = (format!("certificate {}", record.host), &failure.cause);
            let text = format!("a replaced certificate is still valid: {cause}");
            let finding = found.add_general(Code::RouteCertificate, subject, text, &failure.advice);
            found[finding].set_severity(Severity::Warning);
        }
    }
    if view.state.images().next().is_some() {
        let users = images::users(view.state);
        let matters = |image: &ClusterImage| {
            let has_failed = image.copies.values().any(|copy| !copy.error.is_empty());
            (users.contains_key(&*image.digest) || has_failed)
                && !images::is_lost_and_idle(view.state, image)
        };
        let checked = view.state.images().filter(|image| matters(image));
        checked.for_each(|image| of_image(view.state, image, found));
    }
    let kept = view.state.all_images().filter(|image| !image.is_pushed());
    kept.for_each(|image| of_image(view.state, image, found));
}

/// Returns how long the certificates in the record of `host` remain valid.
fn time_left(view: &View<'_>, host: &str) -> Duration {
    let record = view.state.certificate_of(host).into_iter();
    let kept = record.flat_map(|it| it.issued.iter().chain(&it.supplied));
    kept.map(expiry)
        .max()
        .unwrap_or_default()
        .saturating_sub(view.now)
}

fn of_secret(view: &View<'_>, name: &str, host: &Host<'_>, secret: &str) -> Option<Trouble> {
    // The last usable certificate stays in service.
    let has_other = || {
        let pem = certificates::served_pem(view.state, name, host);
        let leaf = pem.and_then(|pem| host_certificate::check(&pem, name).ok());
        leaf.is_some_and(|leaf| leaf.defect(view.now).is_none())
    };
    let mut advice = format!("store a new certificate and its key in the secret {secret}");
    let checked = secret_data(view.state, secret).map(|pem| host_certificate::check(pem, name));
    let (text, is_served) = match checked {
        None if certificates::is_at_proxy(view.state) => return None,
        None => (
            "is missing, because the secret does not exist".to_owned(),
            has_other(),
        ),
        Some(Err(why)) => (format!("is unusable: the secret {why}"), has_other()),
        Some(Ok(leaf)) => match (
            leaf.defect(view.now),
            leaf.not_after.saturating_sub(view.now),
        ) {
            (Some(defect), _) => (defect, has_other()),
            (None, left) if left < SECRET_NOTICE => {
                (format!("expires in {}", format_duration(left)), true)
            }
            _ if leaf.lacks_issuer(view.now) => {
                advice = format!(
                    "store the full chain in the secret {secret}; if the issuer is a private root, include that"
                );
                let issuer = &leaf.issuer;
                (
                    format!(
                        "lacks a valid certificate of its issuer, {issuer}, so most clients reject it"
                    ),
                    true,
                )
            }
            _ => return None,
        },
    };
    Some(Trouble {
        text: format!("the certificate of {name} {text}"),
        advice,
        is_served,
    })
}

fn of_unknown_ca(view: &View<'_>, host: &str) -> Trouble {
    let left = time_left(view, host);
    let text = if left.is_zero() {
        format!("{host} has no certificate, and none is ordered")
    } else {
        format!(
            "the certificate of {host} expires in {}, and is not renewed",
            format_duration(left)
        )
    };
    Trouble {
        text: format!("{text}: the recovery has lost the ACME settings"),
        advice: format!(
            "name the CA with `swarm cluster update --acme-directory URL`; Let's Encrypt is {}",
            AcmeConfig::default().url()
        ),
        is_served: !left.is_zero(),
    }
}

fn of_order(view: &View<'_>, host: &str) -> Option<Trouble> {
    let (record, config) = (
        view.state.certificate_of(host)?,
        certificates::config(view.state),
    );
    let failure = record.failure.as_ref()?;
    if certificates::renewal_time(record, &config) > view.now {
        return None;
    }
    let left = time_left(view, host);
    let early = record
        .issued
        .as_ref()
        .filter(|issued| issued.renew_at.iter().any(|at| since_epoch(at) <= view.now));
    let text = match early.map(|issued| issued.explanation_url.as_str()) {
        _ if left.is_zero() => format!("{host} has no certificate"),
        _ if !record.to_revoke.is_empty() => {
            format!("the certificate of {host} is not revoked, because it is not replaced yet")
        }
        Some("") => format!("the CA wants the certificate of {host} replaced, and may revoke it"),
        Some(link) => {
            format!("the CA wants the certificate of {host} replaced (see {link} for why)")
        }
        None => format!(
            "the certificate of {host} expires in {} and was not renewed",
            format_duration(left)
        ),
    };
    let next = since_epoch(&failure.retry_at.unwrap_or_default()).saturating_sub(view.now);
    let sooner = if certificates::held_until(record, &config) > view.now {
        "as the CA asks".to_owned()
    } else {
        format!("or at once after `swarm certificate renew {host}`")
    };
    Some(Trouble {
        text: format!("{text}: {}", failure.cause),
        advice: format!(
            "{}; the next attempt is in {}, {sooner}",
            failure.advice,
            format_duration(next)
        ),
        is_served: !left.is_zero(),
    })
}

fn of_image(state: &State, image: &ClusterImage, found: &mut Findings) {
    let is_reachable = |id: &&str| state.node(id).is_some_and(|it| reach::is_reachable(it));
    let copies = reconciler::reachable_copies(state, image);
    let mut pending = image
        .copies
        .iter()
        .filter(|(_, it)| !it.stored && it.error.is_empty());
    let is_copying = pending.any(|(id, _)| is_reachable(&id.as_str()));
    let nodes = state.nodes().filter(|node| images::kept::fits(image, node));
    if copies >= reconciler::COPIES.min(nodes.count()) || is_copying {
        return;
    }
    let digest = image.digest.get(..19).unwrap_or_default();
    let subject = format!("image {}@{digest}", image.short_name());
    let (text, advice) = match copies {
        0 if !image.is_pushed() => (
            "is on no reachable node",
            "bring back a node that keeps it, or deploy again with --with-registry-auth",
        ),
        0 => (
            "is on no reachable node",
            "bring back a node that keeps it, or push it again",
        ),
        _ => (
            "is on only one reachable node",
            "make a second node ready and active, with free disk space",
        ),
    };
    let finding = found.add_general(Code::ImageCopies, subject, text, advice);
    for service in image.kept_for.iter().filter_map(|id| state.service(id)) {
        let effect = "without a copy, its tasks could not start elsewhere once its stored registry login expires";
        found[finding].detail(format!("{}: {effect}", service.name()));
    }
    for (id, copy) in image
        .copies
        .iter()
        .filter(|(id, it)| !(it.stored && is_reachable(&id.as_str())))
    {
        let why = if copy.error.is_empty() {
            "the node is down"
        } else {
            &copy.error
        };
        found[finding].detail(format!("{}: {why}", state.hostname_of(id)));
    }
}
