//! A collector of OpenTelemetry, over HTTP with JSON.

use std::collections::BTreeMap;

use reqwest::{ClientBuilder, StatusCode, redirect};
use serde_json::{Value, json};
use swarm_proto::log_driver::Otlp;

use super::{SendError, Sent, text};
use crate::runtime::LogLine;
use crate::runtime::http::HttpClient;

const REDIRECTS_MAX: usize = 5;

/// Shared by all containers.
static CLIENT: HttpClient = HttpClient::new(configure);

/// Follows redirects within the endpoint's origin only: that is the address the user was allowed to name.
fn configure(builder: ClientBuilder) -> ClientBuilder {
    builder.redirect(redirect::Policy::custom(|attempt| {
        let origin = attempt.previous().first().map(reqwest::Url::origin);
        match origin == Some(attempt.url().origin()) && attempt.previous().len() <= REDIRECTS_MAX {
            true => attempt.follow(),
            false => attempt.stop(),
        }
    }))
}

pub(super) struct Collector {
    to: Otlp,
    /// What is said of the container with each request.
    resource: Value,
}

impl Collector {
    pub fn new(to: Otlp, sent: &Sent) -> Self {
        let hostname = nix::unistd::gethostname().unwrap_or_default();
        Self {
            to,
            resource: resource(sent, &hostname.to_string_lossy()),
        }
    }

    pub async fn send(&self, lines: &[LogLine]) -> Result<(), SendError> {
        let records: Vec<Value> = lines.iter().map(record).collect();
        let body = json!({"resourceLogs": [{
            "resource": self.resource,
            "scopeLogs": [{"scope": {"name": "swarm"}, "logRecords": records}],
        }]});
        let url = format!("{}/v1/logs", self.to.endpoint);
        let client = CLIENT.get().map_err(SendError::Away)?;
        let mut request = (client.post(&url))
            .header("Content-Type", "application/json")
            .body(body.to_string());
        for (name, value) in &self.to.headers {
            request = request.header(name, value);
        }
        // A password may be in it, before the host.
        let place = url
            .rsplit_once('@')
            .map_or(url.as_str(), |(_, place)| place);
        let away = |err: reqwest::Error| {
            SendError::Away(CLIENT.explain(&err, format!("{place}: {}", root(&err))))
        };
        let mut answer = request.send().await.map_err(away)?;
        let status = answer.status();
        if status.is_success() {
            return Ok(());
        }
        // One chunk only: the body may be endless.
        let said = answer.chunk().await.ok().flatten().unwrap_or_default();
        let said: String = String::from_utf8_lossy(&said).chars().take(200).collect();
        let reason = format!("{place} answers {status}: {said}");
        // The protocol says which answers are worth another attempt.
        Err(match status {
            StatusCode::TOO_MANY_REQUESTS
            | StatusCode::BAD_GATEWAY
            | StatusCode::SERVICE_UNAVAILABLE
            | StatusCode::GATEWAY_TIMEOUT => SendError::Away(reason),
            _ => SendError::Refused(reason),
        })
    }
}

/// The cause that says something: "connection refused".
fn root(err: &dyn std::error::Error) -> String {
    let mut err = err;
    while let Some(cause) = err.source() {
        err = cause;
    }
    err.to_string()
}

fn attributes<'a>(of: impl IntoIterator<Item = (&'a str, &'a str)>) -> Value {
    let of = of.into_iter();
    let attribute = |(key, value)| json!({"key": key, "value": {"stringValue": value}});
    of.map(attribute).collect()
}

/// With the names that OpenTelemetry has for them.
fn resource(sent: &Sent, hostname: &str) -> Value {
    let mut all = BTreeMap::from([
        ("container.id", sent.id.as_str()),
        ("container.image.name", &sent.image),
        ("container.name", &sent.name),
        ("host.name", hostname),
        ("service.name", sent.service.as_ref().unwrap_or(&sent.name)),
        ("tag", &sent.tag),
    ]);
    for (key, value) in &sent.fields {
        all.entry(key).or_insert(value);
    }
    json!({"attributes": attributes(all)})
}

fn record(line: &LogLine) -> Value {
    // How bad it is, only the program knows: many write everything to standard error.
    let stream = if line.stderr { "stderr" } else { "stdout" };
    json!({
        "timeUnixNano": line.time_nanos.to_string(),
        "observedTimeUnixNano": line.time_nanos.to_string(),
        "body": {"stringValue": String::from_utf8_lossy(text(line))},
        "attributes": attributes([("log.iostream", stream)]),
    })
}
