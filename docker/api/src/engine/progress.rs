//! The messages that report the progress of a pull, push, load or import.

use serde::{Deserialize, Serialize};

use crate::serialize::{is_default, to_json};

/// One line of a progress stream: text to print, a status, or an error.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct ProgressMessage {
    #[serde(skip_serializing_if = "is_default")]
    pub stream: Option<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub status: Option<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub progress_detail: Option<ProgressDetail>,
    /// The layer or node that the status is about.
    #[serde(skip_serializing_if = "is_default")]
    pub id: Option<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub error_detail: Option<ErrorDetail>,
    #[serde(skip_serializing_if = "is_default")]
    pub error: Option<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub aux: Option<PushResult>,
}

/// The result of a push, for programs.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct PushResult {
    pub tag: String,
    pub digest: String,
    pub size: u64,
}

/// The progress of a transfer, in bytes.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct ProgressDetail {
    #[serde(skip_serializing_if = "is_default")]
    pub current: Option<u64>,
    #[serde(skip_serializing_if = "is_default")]
    pub total: Option<u64>,
}

/// The error that ends a progress stream.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct ErrorDetail {
    pub message: String,
}

impl ProgressMessage {
    /// Creates a status message about `id`, or about the whole operation if `id` is empty.
    pub fn status(id: &str, status: impl Into<String>) -> Self {
        Self {
            status: Some(status.into()),
            id: (!id.is_empty()).then(|| id.to_owned()),
            ..Self::default()
        }
    }

    /// Adds the numbers of completed and total bytes.
    #[must_use]
    pub fn with_bytes(self, current: u64, total: u64) -> Self {
        let (current, total) = (Some(current), Some(total));
        Self {
            progress_detail: Some(ProgressDetail { current, total }),
            ..self
        }
    }

    /// Creates an error message. Errors are reported inside the progress stream, because the HTTP
    /// status has already been sent. Secrets in the message are masked.
    pub fn error(message: impl AsRef<str>) -> Self {
        let message = swarm_text::secrets::mask(message.as_ref()).into_owned();
        Self {
            error: Some(message.clone()),
            error_detail: Some(ErrorDetail { message }),
            ..Self::default()
        }
    }
}

/// Encodes a progress message as a line of the stream.
pub fn line(message: &impl Serialize) -> String {
    format!("{}\r\n", to_json(message))
}
