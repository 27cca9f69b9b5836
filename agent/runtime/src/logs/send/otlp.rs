//! The OpenTelemetry (OTLP) log driver, using JSON over HTTP.

use std::collections::BTreeMap;
use std::time::Duration;

use jiff::Timestamp;
use reqwest::header::RETRY_AFTER;
use reqwest::{ClientBuilder, Response, redirect};
use serde_json::{Value, json};
use swarm_proto::log_driver::Otlp;

use super::http_client::HttpClient;
use super::{LogMetadata, SendError, text};
use crate::LogLine;
use crate::timing::{LOG_RESPONSE_TIMEOUT, LOG_RETRY_AFTER_MAX};

const REDIRECTS_MAX: usize = 5;
/// Number of bytes after which the rest of a response is ignored.
const BODY_MAX: usize = 64 << 10;

/// The HTTP client that all containers share.
static CLIENT: HttpClient = HttpClient::new(configure);

/// Restricts redirects to the origin of the configured endpoint, because the user was authorised to
/// send logs only to that address.
fn configure(builder: ClientBuilder) -> ClientBuilder {
    builder.redirect(redirect::Policy::custom(|attempt| {
        let origin = attempt.previous().first().map(reqwest::Url::origin);
        if origin == Some(attempt.url().origin()) && attempt.previous().len() <= REDIRECTS_MAX {
            attempt.follow()
        } else {
            attempt.stop()
        }
    }))
}

pub(super) struct Collector {
    to: Otlp,
    /// The OpenTelemetry resource attributes that identify the container in each request.
    resource: Value,
}

impl Collector {
    pub fn new(to: Otlp, metadata: &LogMetadata, hostname: &str) -> Self {
        Self {
            to,
            resource: resource(metadata, hostname),
        }
    }

    pub async fn send(&self, lines: &[LogLine]) -> Result<(), SendError> {
        let records: Vec<Value> = lines.iter().map(record).collect();
        let body = json!({"resourceLogs": [{
            "resource": self.resource,
            "scopeLogs": [{"scope": {"name": "swarm"}, "logRecords": records}],
        }]});
        let url = format!("{}/v1/logs", self.to.endpoint);
        let client = CLIENT
            .get()
            .map_err(|err| SendError::Unavailable(err.to_string()))?;
        let mut request = client
            .post(&url)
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
        let response = request.send().await.map_err(unavailable)?;
        let status = response.status();
        let delay = response
            .headers()
            .get(RETRY_AFTER)
            .and_then(|value| retry_after(value.to_str().ok()?, Timestamp::now()));
        let body = read_body(response).await;
        if status.is_success() {
            return check_accepted(endpoint, &body);
        }
        let reason = format!("{endpoint} returned {status}: {}", excerpt(&body));
        // The OTLP specification defines which status codes are retryable.
        Err(match (status.as_u16(), delay) {
            (429 | 502..=504, Some(delay)) => SendError::Throttled { reason, delay },
            (429 | 502..=504, None) => SendError::Unavailable(reason),
            _ => SendError::Refused(reason),
        })
    }
}

/// Reads as much of a response's body as arrives in time, up to about [`BODY_MAX`] bytes.
async fn read_body(mut response: Response) -> String {
    let mut body = Vec::new();
    let read = async {
        while body.len() < BODY_MAX
            && let Ok(Some(chunk)) = response.chunk().await
        {
            body.extend_from_slice(&chunk);
        }
    };
    // The status alone decides whether to retry, so an incomplete body is not an error.
    let _ = tokio::time::timeout(LOG_RESPONSE_TIMEOUT, read).await;
    String::from_utf8_lossy(&body).into_owned()
}

fn excerpt(text: &str) -> &str {
    &text[..text.floor_char_boundary(200)]
}

/// Fails if the body of a successful response reports rejected lines, which must not be sent again.
fn check_accepted(endpoint: &str, body: &str) -> Result<(), SendError> {
    let response: Value = serde_json::from_str(body).unwrap_or_default();
    let partial = &response["partialSuccess"];
    let message = excerpt(partial["errorMessage"].as_str().unwrap_or_default());
    // Protobuf's JSON encoding allows a 64-bit number with or without quotes.
    let rejected = &partial["rejectedLogRecords"];
    match rejected
        .as_u64()
        .or_else(|| rejected.as_str()?.parse().ok())
    {
        Some(count @ 1..) => {
            let reason = format!("{endpoint} rejected {count} of the lines: {message}");
            return Err(SendError::Refused(reason));
        }
        _ if message.is_empty() => {}
        _ => tracing::warn!(
            endpoint,
            warning = message,
            "the log receiver sent a warning"
        ),
    }
    Ok(())
}

/// Parses a `Retry-After` header, which holds a number of seconds or an HTTP date.
fn retry_after(value: &str, now: Timestamp) -> Option<Duration> {
    let delay = match value.parse() {
        Ok(seconds) => Duration::from_secs(seconds),
        Err(_) => {
            let date = jiff::fmt::rfc2822::parse(value).ok()?.timestamp();
            date.duration_since(now).try_into().ok()?
        }
    };
    Some(delay.min(LOG_RETRY_AFTER_MAX))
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_partial_success_reports_the_rejected_lines() {
        for count in ["2", "\"2\""] {
            let body = format!(
                r#"{{"partialSuccess":{{"rejectedLogRecords":{count},"errorMessage":"too old"}}}}"#
            );
            let error = check_accepted("otel", &body).unwrap_err();
            assert!(matches!(error, SendError::Refused(_)));
            assert_eq!(error.to_string(), "otel rejected 2 of the lines: too old");
        }
        for body in [
            "",
            "ok",
            "[]",
            r#"{"partialSuccess":{"errorMessage":"slow"}}"#,
        ] {
            assert!(check_accepted("otel", body).is_ok(), "{body}");
        }
    }

    #[test]
    fn retry_after_is_seconds_or_a_date_and_is_bounded() {
        let now = "2015-10-21T07:28:00Z".parse().unwrap();
        let seconds = |value| retry_after(value, now).map(|delay| delay.as_secs());
        assert_eq!(seconds("3"), Some(3));
        assert_eq!(seconds("Wed, 21 Oct 2015 07:28:40 GMT"), Some(40));
        assert_eq!(seconds("99999999999"), Some(LOG_RETRY_AFTER_MAX.as_secs()));
        for ignored in ["Wed, 21 Oct 2015 07:00:00 GMT", "-1", "soon"] {
            assert_eq!(seconds(ignored), None);
        }
    }
}
