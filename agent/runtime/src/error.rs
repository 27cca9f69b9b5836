//! The error type of the runtime.

use std::io;

use swarm_image::ImageError;
use swarm_proto::metadata::with_cause;
use swarm_proto::v1::Cause;
use swarm_sys::owner::Owner;

/// An error from a container or image operation.
#[derive(Debug, thiserror::Error)]
pub enum RuntimeError {
    /// The image does not exist. Retrying on this node cannot succeed.
    #[error("no such image: {image}")]
    NoSuchImage {
        /// The image reference as the user wrote it.
        image: String,
    },
    /// The pull failed for another reason and may be retried.
    #[error("cannot pull {image}: {reason}")]
    Pull {
        /// The image reference as the user wrote it.
        image: String,
        /// The registry or network error.
        reason: String,
        /// The type of that error.
        cause: Cause,
    },
    /// The container's configuration cannot work on this node.
    #[error("{0}")]
    InvalidConfig(String),
    /// The container needs a service of the host that is not running.
    #[error("{0}")]
    ServiceDown(String),
    /// The container does not exist on this node.
    #[error("no container for {}", .0.describe())]
    NotFound(Owner),
    /// The operation conflicts with the current state: for example, an image is in use or a
    /// container is not running.
    #[error("{0}")]
    Conflict(String),
    /// The path does not exist in the container.
    #[error("{0}")]
    NoSuchPath(String),
    /// The shim or the OCI runtime could not create the container.
    #[error("create container: {1}")]
    Create(Cause, String),
    /// Any other failure.
    #[error("{step}: {reason}")]
    Failed {
        /// The step that failed, such as "mount overlay".
        step: &'static str,
        /// The cause of the failure.
        reason: String,
    },
}

impl RuntimeError {
    pub(crate) fn failed(step: &'static str, reason: impl std::fmt::Display) -> Self {
        let reason = reason.to_string();
        Self::Failed { step, reason }
    }

    /// Returns the typed cause.
    #[must_use]
    pub fn cause(&self) -> Cause {
        match self {
            Self::NoSuchImage { .. } => Cause::ImageNotFound,
            Self::Pull { cause, .. } | Self::Create(cause, _) => *cause,
            _ => Cause::Other,
        }
    }

    /// Returns whether this node cannot run the task, so that the task must be rejected.
    #[must_use]
    pub fn is_fatal(&self) -> bool {
        matches!(
            self,
            Self::NoSuchImage { .. } | Self::InvalidConfig(_) | Self::ServiceDown(_)
        )
    }
}

impl From<ImageError> for RuntimeError {
    fn from(error: ImageError) -> Self {
        match error {
            ImageError::NoSuchImage { image } => Self::NoSuchImage { image },
            ImageError::Pull {
                image,
                reason,
                cause,
            } => Self::Pull {
                image,
                reason,
                cause,
            },
            ImageError::Invalid(reason) => Self::InvalidConfig(reason),
            ImageError::Conflict(reason) => Self::Conflict(reason),
            ImageError::NoSpace(shortage) => {
                Self::failed("cannot store the image", std::io::Error::from(shortage))
            }
            ImageError::Failed { step, reason } => Self::Failed { step, reason },
        }
    }
}

impl From<RuntimeError> for tonic::Status {
    fn from(error: RuntimeError) -> Self {
        let text = error.to_string();
        match error {
            RuntimeError::NoSuchImage { .. }
            | RuntimeError::NotFound(_)
            | RuntimeError::NoSuchPath(_) => Self::not_found(text),
            RuntimeError::Conflict(_) => Self::failed_precondition(text),
            RuntimeError::InvalidConfig(_) | RuntimeError::ServiceDown(_) => {
                Self::invalid_argument(text)
            }
            RuntimeError::Pull { cause, .. } => with_cause(Self::unavailable(text), cause),
            RuntimeError::Create(..) | RuntimeError::Failed { .. } => Self::internal(text),
        }
    }
}

/// Returns a function that reports an I/O error as a failure of `step`.
pub(crate) fn failed(step: &'static str) -> impl Fn(io::Error) -> RuntimeError {
    move |err| RuntimeError::failed(step, err)
}

/// Reports a failure to create a container.
pub(crate) fn failed_to_create(reason: String) -> RuntimeError {
    RuntimeError::Create(swarm_proto::cause::of_start_error(&reason), reason)
}

/// Runs `work` on the blocking thread pool, and reports its error as a failure of `step`.
pub(crate) async fn blocking<T: Send + 'static>(
    step: &'static str,
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> Result<T, RuntimeError> {
    let done = tokio::task::spawn_blocking(work).await;
    done.expect("the blocking file task should not panic")
        .map_err(failed(step))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_image_error_keeps_its_text_and_is_fatal_only_if_retrying_cannot_help() {
        let text = || "text".to_owned();
        for (error, is_fatal) in [
            (ImageError::NoSuchImage { image: text() }, true),
            (ImageError::Invalid(text()), true),
            (
                ImageError::Pull {
                    image: text(),
                    reason: text(),
                    cause: Cause::Other,
                },
                false,
            ),
            (ImageError::Conflict(text()), false),
            (
                ImageError::Failed {
                    step: "step",
                    reason: text(),
                },
                false,
            ),
        ] {
            let message = error.to_string();
            let converted = RuntimeError::from(error);
            assert_eq!(
                (converted.to_string(), converted.is_fatal()),
                (message, is_fatal)
            );
        }
    }
}
