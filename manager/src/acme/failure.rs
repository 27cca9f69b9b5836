//! Explains why an order has failed, and what to do. Pure.

use instant_acme::{Error, Problem};
use swarm_proto::errors::chain;
use swarm_proto::v1::{AcmeConfig, OrderFailure};

/// Maximum length of text from the CA, in characters.
const DETAIL_MAX: usize = 400;

/// Returns the last part of a problem's type, such as "dns".
pub(super) fn kind(problem: &Problem) -> &str {
    let full = problem.r#type.as_deref().unwrap_or_default();
    let detail = problem.detail.as_deref().unwrap_or_default();
    match full.rsplit(':').next().unwrap_or_default() {
        // Some CAs report a failed lookup as a failed connection, and say so only in the text.
        "connection"
            if ["could not resolve", "no such host"]
                .iter()
                .any(|it| detail.contains(it)) =>
        {
            "dns"
        }
        kind => kind,
    }
}

/// Whether the TLS handshake failed because of the server's certificate.
fn is_untrusted(error: &(dyn std::error::Error + 'static)) -> bool {
    // The `source` of an I/O error skips the error that it wraps.
    let wrapped = error.downcast_ref().and_then(std::io::Error::get_ref);
    matches!(
        error.downcast_ref(),
        Some(rustls::Error::InvalidCertificate(_))
    ) || wrapped
        .map(|it| it as _)
        .or(error.source())
        .is_some_and(is_untrusted)
}

/// `closed` has the hostnames of the nodes that did not answer the leader's own challenge.
pub(super) fn explain(
    error: &Error,
    host: &str,
    config: &AcmeConfig,
    closed: &[String],
) -> OrderFailure {
    let (url, shortened) = (config.url(), |text: &str| {
        text.chars().take(DETAIL_MAX).collect::<String>()
    });
    let (cause, advice) = match error {
        Error::Api(problem) => {
            let detail = shortened(problem.detail.as_deref().unwrap_or(kind(problem)));
            let (cause, advice) = of_problem(kind(problem), host, closed);
            (format!("{cause}: {detail}"), advice)
        }
        Error::Timeout(_) => (
            format!("the CA at {url} did not complete the order in time"),
            format!("check that port 80 of {host} is open to the CA, and the CA's status"),
        ),
        Error::Json(_) => (
            format!("{url} does not answer as an ACME directory"),
            "correct the URL with `swarm cluster update --acme-directory`".to_owned(),
        ),
        Error::Other(error) => match shortened(&chain(&**error)) {
            reason if is_untrusted(&**error) => (
                format!("the CA at {url} is not trusted: {reason}"),
                "install ca-certificates on the managers, or run `swarm cluster update --acme-ca FILE`".to_owned(),
            ),
            reason => (
                format!("the CA at {url} is unreachable: {reason}"),
                "check that the managers can resolve and reach it".to_owned(),
            ),
        },
        other => (
            format!("the order at {url} failed: {}", shortened(&other.to_string())),
            "check the CA's status".to_owned(),
        ),
    };
    OrderFailure {
        cause,
        advice,
        config: Some(config.clone()),
        ..OrderFailure::default()
    }
}

fn of_problem(kind: &str, host: &str, closed: &[String]) -> (String, String) {
    let point = format!("point the DNS records (A and AAAA) of {host} at nodes of this cluster");
    let here = match closed {
        [] => String::new(),
        some => format!("; port 80 of {} does not serve routes", some.join(", ")),
    };
    let (cause, advice) = match kind {
        "dns" => (
            format!("the CA cannot resolve {host}"),
            format!("check the name's spelling, and {point}"),
        ),
        "connection" => (
            format!("the CA cannot connect to port 80 of {host}"),
            format!("open port 80 in every firewall, and {point}{here}"),
        ),
        "unauthorized" | "incorrectResponse" | "tls" => (
            format!("another server answers for {host}"),
            format!("{point}{here}"),
        ),
        "rejectedIdentifier" | "malformed" => (
            format!("the CA issues no certificate for {host}"),
            "use a public host name, or give the route a tls-secret".to_owned(),
        ),
        "caa" => (
            format!("a CAA record of {host} forbids this CA"),
            "add the CA to that record".to_owned(),
        ),
        "rateLimited" => (
            "the CA's rate limit is reached".to_owned(),
            "wait until it has passed".to_owned(),
        ),
        _ => (
            "the CA refuses the order".to_owned(),
            "check the settings of `swarm cluster update --acme-…`".to_owned(),
        ),
    };
    (cause, advice)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::acme::client::other;

    fn problem(kind: &str) -> Error {
        let json = format!(r#"{{"type": "urn:ietf:params:acme:error:{kind}", "detail": "why"}}"#);
        Error::Api(serde_json::from_str(&json).unwrap())
    }

    #[test]
    fn each_failure_names_its_cause() {
        let untrusted = rustls::Error::from(rustls::CertificateError::UnknownIssuer);
        for (error, cause) in [
            (problem("dns"), "cannot resolve a.example: why"),
            (problem("connection"), "port 80 of a.example: why"),
            (problem("unauthorized"), "another server"),
            (problem("rateLimited"), "rate limit"),
            (problem("new"), "refuses the order: why"),
            (
                other("connection refused"),
                "is unreachable: connection refused",
            ),
            (
                other("cannot resolve certificates.example"),
                "is unreachable",
            ),
            (other(std::io::Error::other(untrusted)), "is not trusted"),
        ] {
            let failure = explain(&error, "a.example", &AcmeConfig::default(), &[]);
            assert!(failure.cause.contains(cause), "{}", failure.cause);
        }
        let closed = ["h2".to_owned()];
        let failure = explain(
            &problem("connection"),
            "a.example",
            &AcmeConfig::default(),
            &closed,
        );
        assert!(failure.advice.contains("port 80 of h2"));
    }
}
