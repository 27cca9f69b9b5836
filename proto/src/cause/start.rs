//! Types the errors of starting a container. OCI runtimes pass them on only as text, and Docker
//! defines its exit codes by that text.

use crate::v1::Cause;

const MISSING: [&str; 3] = [
    "executable file not found",
    "no such file or directory",
    "not a directory",
];
const UNUSABLE: [&str; 3] = [
    "permission denied",
    "is a directory",
    "the mount target is a directory",
];

/// Returns the cause of an error of the form "step: path: system error". Only the last part
/// decides, because the others quote the user's command and paths.
#[must_use]
pub fn of_start_error(message: &str) -> Cause {
    // Docker's engine appends containerd's error class.
    let mut parts = message.trim_end_matches(": unknown").rsplit(": ");
    let error = parts.next().unwrap_or_default();
    let is_any = |errors: [&str; 3]| errors.iter().any(|it| error.starts_with(it));
    if parts.any(|step| step == "exec") {
        if is_any(MISSING) {
            Cause::CommandNotFound
        } else if is_any(UNUSABLE) {
            Cause::CommandNotExecutable
        } else {
            Cause::Other
        }
    } else if error.starts_with("not a directory") {
        Cause::PathNotDirectory
    } else if is_any(MISSING) {
        Cause::PathNotFound
    } else if is_any(UNUSABLE) {
        Cause::PathUnusable
    } else {
        Cause::Other
    }
}

impl Cause {
    /// Returns the exit code with which Docker, like a shell, reports this failure to start.
    #[must_use]
    pub fn exit_code(self) -> Option<u8> {
        match self {
            Self::CommandNotFound | Self::PathNotFound | Self::PathNotDirectory => Some(127),
            Self::CommandNotExecutable | Self::PathUnusable => Some(126),
            _ => None,
        }
    }
}
