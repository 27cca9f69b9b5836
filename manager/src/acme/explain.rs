//! Explains why a request to the CA has failed, and what to do. Pure.

use instant_acme::Error;
use swarm_proto::errors::chain;
use swarm_proto::v1::{AcmeConfig, OrderFailure};

use super::fault::{Fault, Step};

/// Maximum length of text from the CA, in bytes. A finding has room for it.
const DETAIL_MAX: usize = 1600;

/// Returns text from the CA as one line of bounded length.
pub(super) fn one_line(text: &str) -> String {
    let spaced = text
        .chars()
        .map(|it| if it.is_control() { ' ' } else { it });
    let mut line = String::new();
    for next in spaced {
        if line.len() + next.len_utf8() > DETAIL_MAX {
            break;
        }
        line.push(next);
    }
    line
}

/// Returns all that the CA has said, or else what has gone wrong.
fn detail(Fault { error, reply, .. }: &Fault) -> String {
    let mut words = reply.words.clone();
    if let Error::Api(problem) = error {
        if words.is_empty() {
            words.extend(problem.detail.clone().or_else(|| problem.r#type.clone()));
        }
        words.extend(
            problem
                .subproblems
                .iter()
                .filter_map(|it| it.detail.clone()),
        );
    }
    one_line(&match (error, reply.status) {
        _ if !words.is_empty() => words.join(" "),
        (_, Some(status @ 300..)) => format!("HTTP status {status}"),
        (Error::Other(error), _) => chain(&**error),
        (Error::Str(text), _) => (*text).to_owned(),
        (other, _) => other.to_string(),
    })
}

/// `closed` has the hostnames of the nodes that did not answer the leader's own challenge.
pub(super) fn explain(
    fault: &Fault,
    host: &str,
    config: &AcmeConfig,
    closed: &[String],
) -> OrderFailure {
    let (cause, advice) = of_connection(fault, config.url())
        .or_else(|| of_account(fault, config))
        .unwrap_or_else(|| of_order(fault, host, closed));
    let prefix = match fault.step {
        Step::Revoke => "the old certificate is not revoked: ",
        _ => "",
    };
    OrderFailure {
        cause: format!("{prefix}{cause}: {}", detail(fault)),
        advice,
        config: Some(config.clone()),
        ..OrderFailure::default()
    }
}

/// Explains a failure that concerns every request.
fn of_connection(fault: &Fault, url: &str) -> Option<(String, String)> {
    let (cause, advice) = match (&fault.error, fault.reply.status) {
        (Error::Other(error), None) if swarm_tls::is_invalid_certificate(&**error) => (
            "is not trusted",
            "install ca-certificates on the managers, or run `swarm cluster update --acme-ca FILE`",
        ),
        (_, None) => (
            "is unreachable",
            "check that the managers can resolve and reach it",
        ),
        _ if fault.kind() == "rateLimited" && fault.mentions("pause") => (
            "has paused the host name",
            "remove the cause of the earlier failures, then open the link in the message",
        ),
        (_, status) if status == Some(429) || fault.kind() == "rateLimited" => {
            ("has applied a rate limit", "wait until it has passed")
        }
        (_, Some(status)) if status >= 500 || fault.kind() == "serverInternal" => {
            ("is down", "wait, and check the CA's status page")
        }
        _ if fault.step == Step::Account && !fault.reply.is_signed => (
            "does not answer as an ACME directory",
            "correct the URL with `swarm cluster update --acme-directory`",
        ),
        _ => return None,
    };
    let url = swarm_text::secrets::mask_address(url);
    Some((format!("the CA at {url} {cause}"), advice.to_owned()))
}

fn of_account(fault: &Fault, config: &AcmeConfig) -> Option<(String, String)> {
    const BIND: &str = "get a key ID and a key from the CA, and run `swarm cluster update --acme-eab-kid ID --acme-eab-key-file FILE`";
    let (cause, advice) = match fault.kind() {
        "externalAccountRequired" => ("requires an external account", BIND),
        "invalidContact" | "unsupportedContact" => (
            "refuses the contact address",
            "set another with `swarm cluster update --acme-email`",
        ),
        "userActionRequired" => ("requires an action", "follow the link in the message"),
        _ if fault.has_lost_account() => (
            "does not accept the account",
            "ask the CA why; the next attempt registers a new one",
        ),
        _ if fault.step != Step::Account => return None,
        _ if config.external_account.is_some() => ("refuses the external account", BIND),
        _ if fault.mentions("external") => ("requires an external account", BIND),
        _ => (
            "refuses the account",
            "follow its message, or choose another CA with `swarm cluster update --acme-directory`",
        ),
    };
    Some((format!("the CA {cause}"), advice.to_owned()))
}

fn of_order(fault: &Fault, host: &str, closed: &[String]) -> (String, String) {
    let point = format!("point the DNS records (A and AAAA) of {host} at nodes of this cluster");
    let here = match closed {
        [] => String::new(),
        some => format!("; port 80 of {} does not serve routes", some.join(", ")),
    };
    let is_verdict = fault.has_failed_order();
    let is_late = matches!(fault.error, Error::Timeout(_));
    let wait = "wait, and check the CA's status page".to_owned();
    match (fault.step, fault.kind()) {
        (Step::Revoke, _) => (
            "the CA refuses".to_owned(),
            "ask the CA to revoke it".to_owned(),
        ),
        (Step::Check | Step::Mature, _) => (
            "the CA has returned an unusable certificate".to_owned(),
            "check the clocks of the managers and of the CA, and the CA's settings".to_owned(),
        ),
        (_, "dns") => (
            format!("the CA cannot resolve {host}"),
            format!("check the name's spelling, and {point}"),
        ),
        (_, "connection") => (
            format!("the CA cannot connect to port 80 of {host}"),
            format!("open port 80 in every firewall, and {point}{here}"),
        ),
        (_, "caa") => (
            format!("a CAA record of {host} forbids this CA"),
            "add the CA to that record".to_owned(),
        ),
        (_, "unauthorized" | "incorrectResponse" | "tls") if is_verdict => (
            format!("another server answers for {host}"),
            format!("{point}{here}"),
        ),
        (_, "rejectedIdentifier" | "unsupportedIdentifier")
        | (Step::Place, "malformed" | "unauthorized")
            if fault.reply.status != Some(404) =>
        {
            (
                format!("the CA issues no certificate for {host}"),
                "use a public host name, or give the route a tls-secret".to_owned(),
            )
        }
        (Step::Validate, _) if is_late => (
            format!("the CA has not validated {host} in time"),
            format!("check that port 80 of {host} is open to the CA, and the CA's status page"),
        ),
        (Step::Validate, "") if is_verdict => (
            format!("the CA cannot validate {host}"),
            format!("open port 80 in every firewall, and {point}{here}"),
        ),
        (Step::Download, _) => (
            "the CA does not deliver the issued certificate".to_owned(),
            wait,
        ),
        _ if is_late => ("the CA has not completed the order yet".to_owned(), wait),
        _ if matches!(fault.reply.status, Some(404 | 410)) => {
            ("the CA does not find the order".to_owned(), wait)
        }
        _ => (
            "the CA refuses the order".to_owned(),
            "follow its message, or give the route a tls-secret".to_owned(),
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::super::client::other;
    use super::super::fault::Reply;
    use super::super::fault::tests::fault;
    use super::*;

    fn explained(fault: &Fault) -> String {
        let failure = explain(fault, "a.example", &AcmeConfig::default(), &["h2".into()]);
        format!("{}; {}", failure.cause, failure.advice)
    }

    #[test]
    fn each_failure_names_its_cause() {
        use Step::{Account, Download, Place, Validate};
        for (step, status, kind, text) in [
            (Validate, 200, "dns", "cannot resolve a.example: why"),
            (Validate, 200, "connection", "port 80 of a.example: why"),
            (Validate, 200, "connection", "port 80 of h2"),
            (Validate, 200, "unauthorized", "another server"),
            (Place, 429, "rateLimited", "rate limit"),
            (Place, 400, "new", "refuses the order: why"),
            (Place, 400, "rejectedIdentifier", "issues no certificate"),
            (Place, 401, "unauthorized", "does not accept the account"),
            (Download, 404, "malformed", "does not deliver"),
            (Account, 503, "", "is down: HTTP status 503"),
            (Account, 400, "externalAccountRequired", "--acme-eab-kid"),
        ] {
            let explained = explained(&fault(step, status, kind, "why"));
            assert!(explained.contains(text), "{explained}");
        }
        let mut empty = fault(Validate, 200, "", "");
        empty.error = Error::Api(serde_json::from_str("{}").unwrap());
        assert!(explained(&empty).contains("cannot validate a.example"));
        let untrusted = rustls::Error::from(rustls::CertificateError::UnknownIssuer);
        for (error, text) in [
            (other("refused"), "is unreachable: refused"),
            (other("cannot resolve certificates.example"), "unreachable"),
            (other(std::io::Error::other(untrusted)), "is not trusted"),
        ] {
            let (step, reply) = (Account, Reply::default());
            assert!(explained(&Fault { step, error, reply }).contains(text));
        }
    }

    #[test]
    fn a_long_message_keeps_its_link_and_loses_its_control_characters() {
        let link = format!("https://portal.example/unpause?jwt={}", "x".repeat(900));
        let detail = format!("paused\x1b[2J\nvisit {link}");
        let text = explained(&fault(Step::Place, 429, "rateLimited", &detail));
        assert!(text.contains(&link) && text.contains("open the link"));
        assert!(!text.contains(char::is_control));
        assert_eq!(one_line(&"é".repeat(DETAIL_MAX)).len(), DETAIL_MAX);
    }
}
