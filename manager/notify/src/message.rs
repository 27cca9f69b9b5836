//! Words a notice in the payload that a webhook takes. Pure.

use jiff::Timestamp;
use serde_json::json;
use swarm_proto::v1::{Cluster, Notice, Webhook, WebhookPayload};

use crate::chat::Chat;
use crate::notices::Status;
use crate::problems::bounded;

const CLUSTER_NAME_MAX: usize = 64;

/// A request. No header contains a user's text.
pub(crate) struct Body {
    pub headers: Vec<(&'static str, String)>,
    pub content: String,
}

pub(crate) fn of_notice(
    cluster: &Cluster,
    webhook: &Webhook,
    notice: &Notice,
    status: Status,
) -> Body {
    let status = match status {
        Status::Firing => "firing",
        Status::Resolved => "resolved",
    };
    body(cluster, webhook, notice, status)
}

pub(crate) fn test(cluster: &Cluster, webhook: &Webhook) -> Body {
    let notice = Notice {
        key: "test".to_owned(),
        code: "test".to_owned(),
        subject: "swarm".to_owned(),
        text: "this webhook receives the cluster's notifications".to_owned(),
        ..Notice::default()
    };
    body(cluster, webhook, &notice, "test")
}

fn body(cluster: &Cluster, webhook: &Webhook, notice: &Notice, status: &str) -> Body {
    let name = bounded(cluster.name(), CLUSTER_NAME_MAX);
    let severity = if notice.is_error { "error" } else { "warning" };
    let Notice {
        subject,
        text,
        advice,
        ..
    } = notice;
    let (title, lines) = match status {
        "firing" => (severity, format!("{subject}: {text}\nNext step: {advice}")),
        "resolved" => (status, format!("{subject} (was: {text})")),
        _ => (status, text.clone()),
    };
    let plain = format!("[{name}] {}: {lines}", title.to_uppercase());
    let mut headers = vec![("swarm-key", notice.key.clone())];
    let (content_type, content) = match (Chat::of(webhook), webhook.payload()) {
        (Some(chat), _) => ("application/json", chat.message(&plain).to_string()),
        (None, WebhookPayload::Json) => {
            let ended = if status == "resolved" {
                notice.gone_since_millis
            } else {
                0
            };
            let content = json!({
                "status": status,
                "key": notice.key,
                "cluster_id": cluster.id,
                "cluster_name": name,
                "severity": severity,
                "code": notice.code,
                "subject": subject,
                "text": text,
                "advice": advice,
                "since": time(notice.since_millis),
                "ended": time(ended),
            });
            ("application/json", content.to_string())
        }
        (None, _) => {
            let priority = if title == "error" { "high" } else { "default" };
            headers.push(("title", format!("swarm: {title}")));
            headers.push(("x-priority", priority.to_owned()));
            ("text/plain; charset=utf-8", plain)
        }
    };
    headers.push(("content-type", content_type.to_owned()));
    Body { headers, content }
}

/// Returns the time in RFC 3339; `None` for 0.
fn time(millis: u64) -> Option<String> {
    let seconds = i64::try_from(millis / 1000).ok().filter(|_| millis != 0)?;
    Some(Timestamp::from_second(seconds).ok()?.to_string())
}

#[cfg(test)]
mod tests {
    use serde_json::Value;
    use swarm_proto::v1::Finding;

    use super::*;
    use crate::problems::of_finding;

    #[test]
    fn the_text_of_users_stays_text_in_every_payload() {
        let text = "<!channel> @here <http://a|b> [a](http://b) \"}\r\nActions: hunter2";
        let notice = of_finding(&Finding {
            subject: text.into(),
            text: text.into(),
            ..Finding::default()
        });
        let sent = |payload: WebhookPayload| {
            let webhook = Webhook {
                url: "https://a.example".into(),
                payload: payload.into(),
                ..Webhook::default()
            };
            let body = of_notice(&Cluster::default(), &webhook, &notice, Status::Firing);
            assert!(!format!("{:?}", body.headers).contains("hunter2"));
            body.content
        };
        let json: Value = serde_json::from_str(&sent(WebhookPayload::Json)).unwrap();
        assert_eq!(json["text"], *swarm_text::escape(text));
        let slack: Value = serde_json::from_str(&sent(WebhookPayload::Slack)).unwrap();
        let slack = slack["text"].as_str().unwrap();
        assert!(slack.contains("&lt;!channel&gt;"), "{slack}");
        for markup in ["<", ">", "@here", "](", "\r"] {
            assert!(!slack.contains(markup), "{slack}");
        }
        assert_eq!(sent(WebhookPayload::Text).lines().count(), 2);
    }
}
