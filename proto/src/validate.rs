//! Validation of container options, shared by managers and the Compose loader.
//!
//! Each function takes untrusted input, does no I/O, and fails with an [`Invalid`] that names the
//! first invalid part. A rule must never become stricter: managers validate the whole spec on every
//! update, so an existing service that broke the new rule could no longer be scaled or rolled back.

pub mod container;
pub mod host;
pub mod text;

use std::time::Duration;

/// A validation error, with a one-sentence message for the user.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Invalid {
    /// A value that is never accepted.
    #[error("{0}")]
    Argument(String),
    /// A well-formed value that this version does not support.
    #[error("{0}")]
    Unsupported(String),
}

impl Invalid {
    /// Creates an [`Invalid::Argument`].
    pub fn argument(message: impl Into<String>) -> Self {
        Self::Argument(message.into())
    }

    /// Creates an [`Invalid::Unsupported`].
    pub fn unsupported(message: impl Into<String>) -> Self {
        Self::Unsupported(message.into())
    }
}

/// Maximum number of entries in a list of plain strings (arguments, environment variables).
pub const VALUES_MAX: usize = 4096;
/// Maximum number of entries in a list whose entries each use kernel resources, such as mounts.
pub const PARTS_MAX: usize = 256;
/// Maximum duration in a spec: ten years.
const DURATION_MAX: Duration = Duration::from_secs(10 * 365 * 24 * 3600);

/// Parses an optional duration; `what` names it in errors.
pub fn duration(
    what: &str,
    value: Option<&prost_types::Duration>,
) -> Result<Option<Duration>, Invalid> {
    let Some(value) = value else { return Ok(None) };
    let parts = (u64::try_from(value.seconds), u32::try_from(value.nanos));
    match parts {
        (Ok(seconds), Ok(nanos)) if nanos < 1_000_000_000 => {
            let parsed = Duration::new(seconds, nanos);
            if parsed > DURATION_MAX {
                return Err(Invalid::argument(format!(
                    "{what} must not be longer than ten years"
                )));
            }
            Ok(Some(parsed))
        }
        _ => Err(Invalid::argument(format!(
            "{what} must not be negative and its nanoseconds must be below one second"
        ))),
    }
}
