//! The error type of image operations.

use std::io;

use swarm_image_format::platform::PlatformError;
use swarm_proto::v1::Cause;
use swarm_space::Shortage;
use tonic::Code;

/// An error from an image operation.
#[derive(Clone, Debug, thiserror::Error)]
pub enum ImageError {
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
    /// The request is invalid: for example, a malformed reference or archive.
    #[error("{0}")]
    Invalid(String),
    /// The image cannot be removed, because a container or another tag refers to it.
    #[error("{0}")]
    Conflict(String),
    /// The image does not fit on the disk.
    #[error("cannot store the image: not enough space: {0}")]
    NoSpace(Shortage),
    /// Any other failure.
    #[error("{step}: {reason}")]
    Failed {
        /// The step that failed, such as "cannot look up the image".
        step: &'static str,
        /// The cause of the failure.
        reason: String,
    },
}

impl From<PlatformError> for ImageError {
    fn from(error: PlatformError) -> Self {
        Self::Invalid(error.to_string())
    }
}

impl From<ImageError> for tonic::Status {
    fn from(error: ImageError) -> Self {
        let code = match error {
            ImageError::NoSuchImage { .. } => Code::NotFound,
            ImageError::Pull { .. } => Code::Unavailable,
            ImageError::Invalid(_) => Code::InvalidArgument,
            ImageError::Conflict(_) => Code::FailedPrecondition,
            ImageError::NoSpace(_) | ImageError::Failed { .. } => Code::Internal,
        };
        Self::new(code, error.to_string())
    }
}

/// Runs image store I/O on the blocking thread pool.
pub(crate) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> Result<T, ImageError> {
    let done = tokio::task::spawn_blocking(work).await;
    done.expect("image store I/O does not panic")
        .map_err(failed("cannot access the image store"))
}

/// Returns a function that reports an I/O error as a failure of `step`.
pub(crate) fn failed(step: &'static str) -> impl Fn(io::Error) -> ImageError {
    move |err| ImageError::Failed {
        step,
        reason: err.to_string(),
    }
}
