//! Validation of container options, shared by managers and the Compose loader.
//!
//! Each function takes untrusted input, does no I/O, and fails with an [`Invalid`] that names the
//! first invalid part. A rule must never become stricter: managers validate the whole spec on every
//! update, so an existing service that broke the new rule could no longer be scaled or rolled back.

pub mod container;
pub mod host;
pub mod network_option;
mod secret_env;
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
    /// An error in a field, with the field's dotted path in the validated message.
    #[error("{1}")]
    InField(String, Box<Invalid>),
}

/// Records in which field of a message a validation failed.
pub trait InField {
    /// Prepends `field` to the path of the error's field.
    #[must_use]
    fn in_field(self, field: &str) -> Self;
}

impl<T> InField for Result<T, Invalid> {
    fn in_field(self, field: &str) -> Self {
        self.map_err(|error| error.in_field(field))
    }
}

impl InField for Invalid {
    fn in_field(self, field: &str) -> Self {
        match self {
            Self::InField(inner, error) => Self::InField(format!("{field}.{inner}"), error),
            error => Self::InField(field.to_owned(), Box::new(error)),
        }
    }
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

/// The keys of placement constraints, for error messages.
pub const CONSTRAINT_KEYS: &str = "node.id, node.hostname, node.ip, node.role, node.platform.os, \
                                   node.platform.arch, node.labels.NAME or engine.labels.NAME";

/// Whether `key` is one of [`CONSTRAINT_KEYS`], ignoring case.
#[must_use]
pub fn is_constraint_key(key: &str) -> bool {
    let key = key.to_ascii_lowercase();
    let mut known = CONSTRAINT_KEYS
        .split([',', ' '])
        .filter(|word| word.contains('.'));
    known.any(|known| {
        known
            .strip_suffix("NAME")
            .map_or(key == known, |prefix| key.starts_with(prefix))
    })
}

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
