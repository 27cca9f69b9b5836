//! Docker's plugin protocol: JSON over HTTP on a Unix socket, with one connection per request.

use std::path::Path;
use std::time::Duration;

use http::header::{ACCEPT, CONTENT_TYPE, HOST};
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::body::Bytes;
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use swarm_proto::v1::Cause;
use tokio::net::UnixStream;

use crate::error::{ContainerError, ErrorKind};

const MEDIA_TYPE: &str = "application/vnd.docker.plugins.v1.2+json";
/// Maximum size of a response.
const RESPONSE_MAX: usize = 4 << 20;
/// Maximum number of characters shown of a plugin's error message.
const ERROR_MAX: usize = 1000;

/// A failed request to a plugin.
#[derive(Debug, thiserror::Error)]
pub(crate) enum PluginError {
    #[error("error looking up volume plugin {0}: plugin \"{0}\" not found")]
    NotFound(String),
    #[error("plugin \"{0}\" is not a volume plugin")]
    OtherKind(String),
    #[error("cannot connect to volume plugin {plugin}: {reason}: check that it is running")]
    Down { plugin: String, reason: String },
    #[error("volume plugin {plugin} gave no valid response to {method}: {reason}")]
    NoResponse {
        plugin: String,
        method: &'static str,
        reason: String,
    },
    #[error("{method}: {message:.ERROR_MAX$}")]
    Refused {
        method: &'static str,
        message: String,
    },
}

impl PluginError {
    /// Whether the plugin answered with an error.
    pub fn is_refusal(&self) -> bool {
        matches!(self, Self::Refused { .. })
    }

    /// Whether the plugin is not running.
    pub fn is_absent(&self) -> bool {
        matches!(self, Self::NotFound(_) | Self::Down { .. })
    }

    /// Whether the plugin may have performed the request.
    pub fn may_have_acted(&self) -> bool {
        matches!(self, Self::NoResponse { .. })
    }

    /// Converts this to the error of an operation on a volume.
    pub fn during(self, operation: &str, volume: &str) -> ContainerError {
        let kind = match self {
            // For any other operation, clients would conclude that the volume does not exist.
            Self::NotFound(_) if operation == "create" => ErrorKind::NotFound,
            Self::OtherKind(_) => ErrorKind::Invalid,
            _ => ErrorKind::Failed,
        };
        let error = ContainerError::new(kind, format!("{operation} {volume}: {self}"));
        match self {
            Self::OtherKind(_) => error,
            Self::NotFound(_) => error.temporary().with_cause(Cause::VolumePluginMissing),
            // A plugin's own error is free text, and may mean that its storage server is not up yet.
            _ => error.temporary(),
        }
    }
}

/// The error field that every response may have.
#[derive(Default, Deserialize)]
struct Outcome {
    #[serde(rename = "Err", alias = "err")]
    error: Option<String>,
}

/// Sends one request to a plugin and decodes the response.
pub(super) async fn call<T: DeserializeOwned>(
    plugin: &str,
    socket: &Path,
    method: &'static str,
    request: &Value,
    timeout: Duration,
) -> Result<T, PluginError> {
    let invalid = |reason: String| PluginError::NoResponse {
        plugin: plugin.to_owned(),
        method,
        reason,
    };
    let stream = UnixStream::connect(socket)
        .await
        .map_err(|error| PluginError::Down {
            plugin: plugin.to_owned(),
            reason: format!("{}: {error}", socket.display()),
        })?;
    let exchanged = tokio::time::timeout(timeout, exchange(stream, method, request)).await;
    let exchanged = exchanged.map_err(|_| invalid(format!("timed out after {timeout:?}")))?;
    let (status, body) = exchanged.map_err(|error| invalid(error.to_string()))?;
    let outcome: Outcome = serde_json::from_slice(&body).unwrap_or_default();
    let message = match outcome.error.filter(|message| !message.is_empty()) {
        Some(message) => message,
        None if status.is_success() => {
            let body = match body.trim_ascii() {
                b"" | b"null" => b"{}",
                body => body,
            };
            let decoded = serde_json::from_slice(body);
            return decoded.map_err(|error| invalid(format!("{:.ERROR_MAX$}", error.to_string())));
        }
        None => format!("{status}: {}", String::from_utf8_lossy(&body).trim()),
    };
    Err(PluginError::Refused { method, message })
}

async fn exchange(
    stream: UnixStream,
    method: &str,
    body: &Value,
) -> Result<(http::StatusCode, Bytes), Box<dyn std::error::Error + Send + Sync>> {
    let request = http::Request::post(format!("/{method}"))
        .header(HOST, "plugin")
        .header(ACCEPT, MEDIA_TYPE)
        .header(CONTENT_TYPE, MEDIA_TYPE)
        .body(Full::new(Bytes::from(body.to_string())))?;
    let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await?;
    let response = async move {
        let (head, body) = sender.send_request(request).await?.into_parts();
        let body = Limited::new(body, RESPONSE_MAX).collect().await?;
        Ok((head.status, body.to_bytes()))
    };
    // The connection ends when `sender` is dropped. Its errors also reach the response.
    tokio::join!(response, connection).0
}
