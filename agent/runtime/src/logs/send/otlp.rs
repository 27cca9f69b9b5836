//! The OpenTelemetry (OTLP) log driver, using JSON over HTTP.

use std::collections::BTreeMap;

use reqwest::{ClientBuilder, StatusCode, redirect};
use serde_json::{Value, json};
use swarm_proto::log_driver::Otlp;
use swarm_sys::http::HttpClient;

use super::{LogMetadata, SendError, text};
use crate::LogLine;

const REDIRECTS_MAX: usize = 5;

/// The HTTP client that all containers share.
static CLIENT: HttpClient = HttpClient::new(configure);

/// Restricts redirects to the origin of the configured endpoint, because the user was authorised to
/// send logs only to that address.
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
    /// The OpenTelemetry resource attributes that identify the container in each request.
    resource: Value,
}

impl Collector {
    pub fn new(to: Otlp, metadata: &LogMetadata) -> Self {
        let hostname = nix::unistd::gethostname().unwrap_or_default();
        Self {
            to,
            resource: resource(metadata, &hostname.to_string_lossy()),
        }
    }

    pub async fn send(&self, lines: &[LogLine]) -> Result<(), SendError> {
        let records: Vec<Value> = lines.iter().map(record).collect();
        let body = json!({"resourceLogs": [{
            "resource": self.resource,
            "scopeLogs": [{"scope": {"name": "swarm"}, "logRecords": records}],
        }]});
        let url = format!("{}/v1/logs", self.to.endpoint);
        let client = CLIENT.get().map_err(SendError::Unavailable)?;
        let mut request = (client.post(&url))
            .header("Content-Type", "application/json")
            .body(body.to_string());
        for (name, value) in &self.to.headers {
            request = request.header(name, value);
        }
        // Keep the URL's `user:password@` part out of error messages.
        let endpoint = url
            .rsplit_once('@')
            .map_or(url.as_str(), |(_, endpoint)| endpoint);
        let unavailable = |err: reqwest::Error| {
            SendError::Unavailable(CLIENT.explain(&err, format!("{endpoint}: {}", root(&err))))
        };
        let mut response = request.send().await.map_err(unavailable)?;
        let status = response.status();
        if status.is_success() {
            return Ok(());
        }
        // Read only the first chunk of the error response, because its size is unbounded.
        let excerpt = response.chunk().await.ok().flatten().unwrap_or_default();
        let excerpt: String = String::from_utf8_lossy(&excerpt)
            .chars()
            .take(200)
            .collect();
        let reason = format!("{endpoint} returned {status}: {excerpt}");
        // The OTLP specification defines which status codes are retryable.
        Err(match status {
            StatusCode::TOO_MANY_REQUESTS
            | StatusCode::BAD_GATEWAY
            | StatusCode::SERVICE_UNAVAILABLE
            | StatusCode::GATEWAY_TIMEOUT => SendError::Unavailable(reason),
            _ => SendError::Refused(reason),
        })
    }
}

/// Returns the innermost cause, such as "connection refused".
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

/// Builds the resource attributes, named by OpenTelemetry's semantic conventions.
fn resource(metadata: &LogMetadata, hostname: &str) -> Value {
    let mut all = BTreeMap::from([
        ("container.id", metadata.id.as_str()),
        ("container.image.name", &metadata.image),
        ("container.name", &metadata.name),
        ("host.name", hostname),
        (
            "service.name",
            metadata.service.as_ref().unwrap_or(&metadata.name),
        ),
        ("tag", &metadata.tag),
    ]);
    for (key, value) in &metadata.fields {
        all.entry(key).or_insert(value);
    }
    json!({"attributes": attributes(all)})
}

fn record(line: &LogLine) -> Value {
    // Do not derive a severity from the stream, because many programs write everything to stderr.
    let stream = if line.stderr { "stderr" } else { "stdout" };
    json!({
        "timeUnixNano": line.time_nanos.to_string(),
        "observedTimeUnixNano": line.time_nanos.to_string(),
        "body": {"stringValue": String::from_utf8_lossy(text(line))},
        "attributes": attributes([("log.iostream", stream)]),
    })
}
