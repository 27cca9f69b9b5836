//! Validates and applies an admin's changes. Pure.

use std::time::Duration;

use reqwest::Url;
use rustls::pki_types::CertificateDer;
use swarm_proto::time::span;
use swarm_proto::v1::update_notifications_request::Change;
use swarm_proto::v1::{HeartbeatUrl, Notifications, Webhook, WebhookPayload};
use tonic::Status;

const MINUTE: Duration = Duration::from_secs(60);
/// With all their notices, this many fit into one transaction.
const WEBHOOKS_MAX: usize = 5;
const NAME_MAX: usize = 64;
const URL_MAX: usize = 2048;
const PEM_MAX: usize = 16 << 10;

/// Returns how long a finding must last, and then be gone, before the webhook is told.
pub(crate) fn after(webhook: &Webhook) -> Duration {
    span(webhook.after.as_ref(), MINUTE)
}

/// Returns the time between two heartbeats.
pub(crate) fn every(heartbeat: &HeartbeatUrl) -> Duration {
    span(heartbeat.every.as_ref(), MINUTE)
}

pub(crate) fn certificates(pem: &str) -> Vec<CertificateDer<'static>> {
    swarm_pem::roots(pem.as_bytes()).unwrap_or_default()
}

/// Returns the position of a webhook.
pub(crate) fn find(stored: &Notifications, name: &str) -> Result<usize, Status> {
    check_name(name)?;
    let found = stored.webhooks.iter().position(|it| it.name == name);
    found.ok_or_else(|| {
        Status::not_found(format!(
            "webhook {name} not found: `swarm notify ls` lists the webhooks"
        ))
    })
}

pub(crate) fn apply(stored: &mut Notifications, change: &Change) -> Result<(), Status> {
    match change {
        Change::AddWebhook(new) => {
            check_name(&new.name)?;
            check_target(&new.url, &new.trusted_pem)?;
            check_duration("the time that a finding must last", after(new))?;
            if WebhookPayload::try_from(new.payload).is_err() {
                return Err(Status::invalid_argument(
                    "unknown payload: use json, slack or text",
                ));
            }
            if find(stored, &new.name).is_ok() {
                return Err(Status::already_exists(format!(
                    "webhook {0} already exists: run `swarm notify rm {0}` first",
                    new.name
                )));
            }
            if stored.webhooks.len() >= WEBHOOKS_MAX {
                return Err(Status::resource_exhausted(format!(
                    "a cluster has at most {WEBHOOKS_MAX} webhooks: remove one first"
                )));
            }
            stored.webhooks.push(Webhook {
                notices: Vec::new(),
                failure: String::new(),
                ..new.clone()
            });
        }
        Change::RemoveWebhook(name) => {
            let position = find(stored, name)?;
            stored.webhooks.remove(position);
        }
        Change::Heartbeat(new) if new.url.is_empty() => stored.heartbeat = None,
        Change::Heartbeat(new) => {
            check_target(&new.url, &new.trusted_pem)?;
            check_duration("the time between heartbeats", every(new))?;
            stored.heartbeat = Some(HeartbeatUrl {
                failure: String::new(),
                ..new.clone()
            });
        }
    }
    Ok(())
}

/// The error does not repeat the name, which may be a URL in the wrong place.
fn check_name(name: &str) -> Result<(), Status> {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || "_.-".contains(c);
    let begins = name.starts_with(|c: char| c.is_ascii_alphanumeric());
    if begins && name.len() <= NAME_MAX && name.chars().all(is_allowed) {
        Ok(())
    } else {
        Err(Status::invalid_argument(format!(
            "invalid name of a webhook: use up to {NAME_MAX} letters, digits, '_', '.' and '-', starting with a letter or a digit"
        )))
    }
}

fn check_target(url: &str, pem: &str) -> Result<(), Status> {
    let problem = if url.len() > URL_MAX {
        format!("the URL has more than {URL_MAX} bytes: use a shorter one")
    } else if url.contains(|c: char| c.is_whitespace() || swarm_text::is_control(c)) {
        "the URL contains a space or a control character: percent-encode it".to_owned()
    } else if !Url::parse(url).is_ok_and(|url| matches!(url.scheme(), "http" | "https")) {
        "invalid URL: use the form https://HOST/PATH or http://HOST/PATH".to_owned()
    } else if pem.len() > PEM_MAX {
        format!("the CA file has more than {PEM_MAX} bytes: keep only the server's CA in it")
    } else if !pem.is_empty()
        && let Err(error) = swarm_pem::roots(pem.as_bytes())
    {
        format!("the CA file {error}")
    } else {
        return Ok(());
    };
    Err(Status::invalid_argument(problem))
}

fn check_duration(what: &str, given: Duration) -> Result<(), Status> {
    if (Duration::from_secs(1)..=MINUTE * 60 * 24).contains(&given) {
        Ok(())
    } else {
        Err(Status::invalid_argument(format!(
            "{what} must be between 1s and 24h"
        )))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn add(name: &str, url: &str) -> Change {
        Change::AddWebhook(Webhook {
            name: name.into(),
            url: url.into(),
            ..Webhook::default()
        })
    }

    #[test]
    fn bad_settings_are_refused_without_repeating_the_url() {
        let (mut stored, good) = (Notifications::default(), "https://a.example/hunter2");
        apply(&mut stored, &add("ops", good)).unwrap();
        let before = stored.clone();
        for change in [
            add("ops", good),
            add(good, "ops"),
            add("", good),
            add("a", "a.example/hunter2"),
            add("a", "file:///hunter2"),
            add("a", "https://a.example/hunter2\r\nHost: b"),
            add("a", &good.repeat(100)),
            Change::RemoveWebhook(good.into()),
            Change::RemoveWebhook("other".into()),
            Change::Heartbeat(HeartbeatUrl {
                url: good.into(),
                every: Some(Default::default()),
                ..HeartbeatUrl::default()
            }),
        ] {
            let error = apply(&mut stored, &change).unwrap_err();
            assert!(!error.message().contains("hunter2"), "{error}");
            assert_eq!(stored, before);
        }
        assert!(!format!("{stored:?}").contains("hunter2"));
        let added = (0..9).filter(|n| apply(&mut stored, &add(&n.to_string(), good)).is_ok());
        assert_eq!(added.count(), WEBHOOKS_MAX - 1);
    }
}
