//! The errors of registry requests, and the reading of responses within limits.

use std::time::Duration;

use reqwest::header::RETRY_AFTER;
use reqwest::{Response, StatusCode};
use serde::Deserialize;
use swarm_proto::errors::chain;

/// Maximum size of a token or error response, in bytes.
pub(super) const RESPONSE_MAX: usize = 256 << 10;

/// An error from a registry request.
#[derive(Debug, thiserror::Error)]
pub(crate) enum RegistryError {
    /// No connection could be made, or the registry did not respond in time.
    #[error("{0}")]
    Unreachable(String),
    /// The TLS handshake failed, or the certificate files are invalid.
    #[error("{0}")]
    Tls(String),
    /// The registry rate-limited the request, returned a server error, or dropped the connection.
    #[error("{reason}")]
    Busy {
        reason: String,
        /// The pause that the registry asks for.
        retry_after: Option<Duration>,
    },
    /// The manifest or blob does not exist.
    #[error("manifest or blob not found in the registry")]
    Missing,
    /// The credentials are missing or were rejected.
    #[error("access refused by the registry: the credentials are missing or invalid")]
    Denied,
    /// The redirects did not end.
    #[error("too many redirects")]
    RedirectLoop,
    /// The response is invalid or unexpected.
    #[error("{0}")]
    Unusable(String),
}

impl RegistryError {
    /// Reports a connection that ended before the response did.
    pub fn interrupted(error: &reqwest::Error) -> Self {
        Self::Busy {
            reason: chain(error),
            retry_after: None,
        }
    }

    /// Returns whether the registry could not be asked, as opposed to having rejected the request.
    pub fn is_outage(&self) -> bool {
        matches!(
            self,
            Self::Unreachable(_) | Self::Tls(_) | Self::Busy { .. }
        )
    }
}

/// Parses a registry's error body. Returns whether it means "not found", and the error text.
pub(crate) fn parse_errors(body: &[u8]) -> (bool, String) {
    #[derive(Deserialize)]
    struct ErrorBody {
        errors: Vec<Entry>,
    }
    #[derive(Deserialize)]
    struct Entry {
        #[serde(default)]
        code: String,
        #[serde(default)]
        message: String,
    }
    let Ok(parsed) = serde_json::from_slice::<ErrorBody>(body) else {
        return (false, String::new());
    };
    let missing = [
        "MANIFEST_UNKNOWN",
        "NAME_UNKNOWN",
        "NAME_INVALID",
        "NOT_FOUND",
    ];
    let is_missing = |entry: &Entry| missing.contains(&entry.code.as_str());
    let messages: Vec<String> = parsed
        .errors
        .iter()
        .map(|entry| format!("{}: {}", entry.code, entry.message))
        .collect();
    (parsed.errors.iter().any(is_missing), messages.join("; "))
}

/// Turns a response without a success status into an error.
pub(super) async fn checked(response: Response) -> Result<Response, RegistryError> {
    let status = response.status();
    if status.is_success() {
        return Ok(response);
    }
    if matches!(status, StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN) {
        return Err(RegistryError::Denied);
    }
    let retry_after = response.headers().get(RETRY_AFTER);
    let retry_after = retry_after
        .and_then(|value| parse_retry_after(value.to_str().ok()?, jiff::Timestamp::now()));
    let body = read(response, RESPONSE_MAX).await.unwrap_or_default();
    let (missing, messages) = parse_errors(&body);
    if missing || status == StatusCode::NOT_FOUND {
        return Err(RegistryError::Missing);
    }
    let mut reason = format!("the registry returned {status}");
    if let Some(pause) = retry_after {
        reason += &format!(" (retry after {} s)", pause.as_secs());
    }
    if !messages.is_empty() {
        reason += &format!(": {messages}");
    }
    let is_busy = match status {
        StatusCode::TOO_MANY_REQUESTS => {
            reason += "; log in for a higher rate limit, or use a mirror";
            true
        }
        StatusCode::REQUEST_TIMEOUT => true,
        StatusCode::NOT_IMPLEMENTED => false,
        _ => status.is_server_error(),
    };
    Err(if is_busy {
        RegistryError::Busy {
            reason,
            retry_after,
        }
    } else {
        RegistryError::Unusable(reason)
    })
}

/// Parses a `Retry-After` header, which is a number of seconds or a date.
pub(super) fn parse_retry_after(value: &str, now: jiff::Timestamp) -> Option<Duration> {
    if let Ok(seconds) = value.trim().parse() {
        return Some(Duration::from_secs(seconds));
    }
    let date = jiff::fmt::rfc2822::DateTimeParser::new().parse_timestamp(value);
    Some(
        date.ok()?
            .duration_since(now)
            .try_into()
            .unwrap_or_default(),
    )
}

/// Reads the whole body. Fails if it exceeds `limit` bytes.
pub(super) async fn read(mut response: Response, limit: usize) -> Result<Vec<u8>, RegistryError> {
    let mut body = Vec::new();
    loop {
        let chunk = response.chunk().await;
        let Some(chunk) = chunk.map_err(|err| RegistryError::interrupted(&err))? else {
            return Ok(body);
        };
        if body.len() + chunk.len() > limit {
            return Err(RegistryError::Unusable(format!(
                "the registry's response is too large: more than {limit} bytes"
            )));
        }
        body.extend_from_slice(&chunk);
    }
}

pub(super) async fn within<T>(
    timeout: Duration,
    work: impl Future<Output = Result<T, RegistryError>>,
) -> Result<T, RegistryError> {
    let done = tokio::time::timeout(timeout, work).await;
    done.unwrap_or_else(|_| {
        Err(RegistryError::Unreachable(format!(
            "the registry did not respond within {timeout:?}"
        )))
    })
}
