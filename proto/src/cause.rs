//! Typed causes of failures. Code that branches on a failure reads its [`Cause`], never its message.
//!
//! A cause is set where the failure arises, and travels in a task's `Reason` or in the header
//! [`HEADER`].

mod start;

pub use self::start::of_start_error;
use crate::v1::{Cause, Diagnosis, Task, TaskStatus, UpdateStatus};

/// The gRPC metadata key and HTTP header that names the cause of an error response.
pub const HEADER: &str = "swarm-cause";

/// Returns the cause of an error response, given the value of its [`HEADER`].
#[must_use]
pub fn of_response(header: Option<impl AsRef<[u8]>>) -> Cause {
    let named = |name: &[u8]| Cause::from_str_name(&String::from_utf8_lossy(name));
    header.and_then(|it| named(it.as_ref())).unwrap_or_default()
}

/// Returns the cause of a gRPC error.
#[must_use]
pub fn of_status(status: &tonic::Status) -> Cause {
    of_response(status.metadata().get(HEADER))
}

/// Whether a node's request has failed because the peer's release lacks the method.
#[must_use]
pub fn is_unknown_method(status: &tonic::Status) -> bool {
    status.code() == tonic::Code::Unimplemented || of_status(status) == Cause::UnknownEndpoint
}

impl Diagnosis {
    /// Creates a diagnosis. `subject` and `summary` may be empty.
    #[must_use]
    pub fn new(cause: Cause, subject: &str, summary: &str) -> Self {
        Self {
            cause: cause.into(),
            subject: subject.to_owned(),
            summary: summary.to_owned(),
        }
    }

    /// Returns the summary of `message`, which this diagnosis belongs to.
    #[must_use]
    pub fn summarize<'a>(&'a self, message: &'a str) -> &'a str {
        if self.summary.is_empty() {
            message
        } else {
            &self.summary
        }
    }
}

impl From<Cause> for Diagnosis {
    fn from(cause: Cause) -> Self {
        Self::new(cause, "", "")
    }
}

impl Cause {
    /// Whether the location of a task's volumes keeps it from being placed.
    #[must_use]
    pub fn is_volume_affinity(self) -> bool {
        matches!(self, Self::VolumesOnNode | Self::VolumesSplit)
    }
}

impl Task {
    /// Returns why the task has failed or is waiting.
    #[must_use]
    pub fn diagnosis(&self) -> Diagnosis {
        let of = |status: &TaskStatus| {
            let typed = status.reason.as_ref().and_then(|it| it.diagnosis.clone());
            typed.unwrap_or_else(|| of_start_error(&status.err).into())
        };
        self.status.as_ref().map(of).unwrap_or_default()
    }
}

impl UpdateStatus {
    /// Returns the ID of the task whose failure has paused the update or begun its rollback.
    #[must_use]
    pub fn failed_task(&self) -> Option<&str> {
        Some(self.failed_task_id.as_str()).filter(|id| !id.is_empty())
    }
}

#[cfg(test)]
mod tests;
