//! Findings about the certificates of routes, and about the copies of the cluster's images.

use std::time::Duration;

use swarm_identity::host_certificate;
use swarm_manager::certificates::{self, secret_named};
use swarm_manager::images::{self, upkeep};
use swarm_proto::time::since_epoch;
use swarm_proto::v1::{AcmeConfig, ClusterImage, Severity};
use swarm_store::State;

use super::code::Code;
use super::findings::Findings;
use super::objects;
use crate::display::format_duration;
use crate::view::View;

/// How long before its expiry a certificate from a secret is reported.
const SECRET_NOTICE: Duration = Duration::from_secs(14 * 24 * 3600);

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
            Some(secret) => of_secret(view, name, secret),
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
            if is_served {
                found[finding].set_severity(Severity::Warning);
            }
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
}

fn of_secret(view: &View<'_>, host: &str, secret: &str) -> Option<Trouble> {
    let spec = secret_named(view.state, secret).and_then(|it| it.spec.as_ref());
    let checked = spec.map(|spec| host_certificate::check(&spec.data, host));
    let left = checked.map(|it| it.map(|period| period.not_after.saturating_sub(view.now)));
    let (text, is_served) = match left {
        Some(Ok(left)) if left >= SECRET_NOTICE => return None,
        Some(Ok(Duration::ZERO)) => ("has expired".to_owned(), false),
        Some(Ok(left)) => (format!("expires in {}", format_duration(left)), true),
        Some(Err(why)) => (format!("is unusable: the secret {why}"), false),
        None => (
            "is missing, because the secret does not exist".to_owned(),
            false,
        ),
    };
    Some(Trouble {
        text: format!("the certificate of {host} {text}"),
        advice: format!("store a new certificate and its key in the secret {secret}"),
        is_served,
    })
}

fn of_unknown_ca(view: &View<'_>, host: &str) -> Trouble {
    let record = view.state.certificate_of(host);
    let end = record.and_then(|record| record.issued.as_ref()?.not_after);
    let left = since_epoch(&end.unwrap_or_default()).saturating_sub(view.now);
    let text = match left.is_zero() {
        true => format!("{host} has no certificate, and none is ordered"),
        false => format!(
            "the certificate of {host} expires in {}, and is not renewed",
            format_duration(left)
        ),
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
    let record = view.state.certificate_of(host)?;
    let failure = record.failure.as_ref()?;
    if certificates::renewal_time(record, &certificates::config(view.state)) > view.now {
        return None;
    }
    let until = |at: Option<_>| since_epoch(&at.unwrap_or_default()).saturating_sub(view.now);
    let left = until(record.issued.as_ref().and_then(|it| it.not_after));
    let text = match left.is_zero() {
        true => format!("{host} has no certificate"),
        false => format!(
            "the certificate of {host} expires in {} and was not renewed",
            format_duration(left)
        ),
    };
    Some(Trouble {
        text: format!("{text}: {}", failure.cause),
        advice: format!(
            "{}; the next attempt is in {}, or at once after `swarm service update --force`",
            failure.advice,
            format_duration(until(failure.retry_at))
        ),
        is_served: !left.is_zero(),
    })
}

fn of_image(state: &State, image: &ClusterImage, found: &mut Findings) {
    let is_reachable = |id: &&str| state.node(id).is_some_and(|it| upkeep::is_reachable(it));
    let copies = upkeep::reachable_copies(state, image);
    let mut pending = (image.copies.iter()).filter(|(_, it)| !it.stored && it.error.is_empty());
    let is_copying = pending.any(|(id, _)| is_reachable(&id.as_str()));
    if copies >= upkeep::COPIES.min(state.nodes().count()) || is_copying {
        return;
    }
    let digest = image.digest.get(..19).unwrap_or_default();
    let subject = format!("image {}@{digest}", image.short_name());
    let (text, advice) = match copies {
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
