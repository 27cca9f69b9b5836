//! The CLI's error type: a message for standard error and an exit status.

use std::io::ErrorKind;
use std::path::Path;

use http::StatusCode;
use swarm_backup::inventory::ListError;
use swarm_proto::v1::Cause;
use tonic::{Code, Status};

const CONNECTION_LOST: &str = "The connection to the swarm daemon was lost: swarmd has stopped or was restarted. The request may have taken effect; check before you retry.";

/// The error for a request that swarmd does not know.
pub const TOO_OLD: &str =
    "swarmd is too old for this command: finish the upgrade with `swarm upgrade`";

/// The reason that a command failed.
#[derive(Clone, Debug)]
pub enum Failure {
    /// An error response from the gRPC API.
    Daemon(Box<Status>),
    /// An error response from the Docker API.
    Engine {
        /// The HTTP status.
        status: StatusCode,
        /// The daemon's message.
        message: String,
        /// The typed cause.
        cause: Cause,
    },
    /// A transport error after the initial connection succeeded.
    ConnectionLost,
    /// The CLI has found that a named object does not exist.
    Missing(String),
    /// The errors of a command that continues after each, one per line.
    Several(Vec<Failure>),
    /// An error detected by the CLI itself, printed without a prefix.
    Plain(String),
    /// An error of several lines: either several problems, or a problem and its remedy.
    Lines(Vec<String>),
    /// An error with an exit status other than 1.
    WithCode(Box<Failure>, u8),
    /// Only an exit status; any message has already been printed.
    Exit(u8),
}

/// The result of a command.
pub type Result<T = ()> = std::result::Result<T, Failure>;

impl From<Status> for Failure {
    fn from(status: Status) -> Self {
        // Only transport errors have a source; a status sent by the daemon has none.
        match std::error::Error::source(&status) {
            Some(_) => Self::ConnectionLost,
            None => Self::Daemon(Box::new(status)),
        }
    }
}

impl From<ListError> for Failure {
    fn from(error: ListError) -> Self {
        Self::Plain(error.to_string())
    }
}

impl From<String> for Failure {
    fn from(text: String) -> Self {
        Self::Plain(text)
    }
}

impl From<&str> for Failure {
    fn from(text: &str) -> Self {
        Self::Plain(text.to_owned())
    }
}

impl Failure {
    /// Returns the message without a trailing newline; `None` if there is nothing to print.
    pub fn text(&self) -> Option<String> {
        match self {
            _ if self.is_too_old() => Some(TOO_OLD.to_owned()),
            Self::Daemon(status) => {
                Some(format!("Error response from daemon: {}", status.message()))
            }
            Self::Engine { message, .. } => Some(format!("Error response from daemon: {message}")),
            Self::Plain(text) | Self::Missing(text) => Some(text.clone()),
            Self::ConnectionLost => Some(CONNECTION_LOST.to_owned()),
            Self::WithCode(failure, _) => failure.text(),
            Self::Lines(_) | Self::Several(_) => Some(self.lines().join("; ")),
            Self::Exit(_) => None,
        }
    }

    /// Returns the message for use within a sentence.
    pub fn reason(&self) -> String {
        match self {
            Self::Daemon(status) if !self.is_too_old() => status.message().to_owned(),
            other => other.text().unwrap_or_default(),
        }
    }

    /// Returns the lines of the message.
    pub fn lines(&self) -> Vec<String> {
        match self {
            Self::Lines(lines) => lines.clone(),
            Self::Several(all) => all.iter().filter_map(Self::text).collect(),
            other => other.text().into_iter().collect(),
        }
    }

    /// Returns the exit status.
    pub fn code(&self) -> u8 {
        match self {
            Self::WithCode(_, code) | Self::Exit(code) => *code,
            _ => 1,
        }
    }

    /// Returns the typed cause.
    pub fn cause(&self) -> Cause {
        match self {
            Self::Daemon(status) => swarm_proto::cause::of_status(status),
            Self::Engine { cause, .. } => *cause,
            Self::Missing(_) => Cause::ObjectNotFound,
            _ => Cause::Other,
        }
    }

    /// Builds the error for a failed connection to a swarmd socket.
    pub fn connect_failed(socket: &Path, error: &std::io::Error) -> Self {
        let shown = socket.display();
        Self::Plain(match error.kind() {
            ErrorKind::PermissionDenied => format!(
                "permission denied while trying to connect to the swarm daemon at unix://{shown}: the socket is owned by root"
            ),
            _ => {
                format!("Cannot connect to the swarm daemon at unix://{shown}. Is swarmd running?")
            }
        })
    }

    /// Returns whether the gRPC API responded with this code.
    pub fn has_code(&self, code: Code) -> bool {
        matches!(self, Self::Daemon(status) if status.code() == code)
    }

    /// Returns whether a new request may succeed, e.g. after a manager restart or a leader change.
    pub fn is_transient(&self) -> bool {
        match self {
            Self::Daemon(status) => matches!(
                status.code(),
                Code::Unavailable | Code::OutOfRange | Code::Unknown | Code::Aborted
            ),
            Self::ConnectionLost => true,
            _ => false,
        }
    }

    /// Returns whether swarmd does not know the request's method or path.
    pub fn is_too_old(&self) -> bool {
        match self {
            // With a message, this code means an unsupported change, such as renaming a service.
            Self::Daemon(status) if status.code() == Code::Unimplemented => {
                status.message().is_empty() || self.cause() == Cause::UnknownEndpoint
            }
            _ => self.cause() == Cause::UnknownEndpoint,
        }
    }

    /// Returns whether the Docker API responded that an object does not exist.
    pub fn is_missing(&self) -> bool {
        self.has_status(StatusCode::NOT_FOUND) && !self.is_too_old()
    }

    /// Returns whether the Docker API responded with this status.
    pub fn has_status(&self, expected: StatusCode) -> bool {
        matches!(self, Self::Engine { status, .. } if *status == expected)
    }
}

/// Rewrites an error line about a missing role, so that it names the user's `command` instead of
/// the gRPC method or HTTP route that was refused.
pub fn naming_command(line: &str, command: &str) -> Option<String> {
    let (start, rest) = line.split_once("permission denied: ")?;
    let (request, needed) = rest.split_once(" needs ")?;
    let (method, path) = request.split_once(' ').unwrap_or((request, "/"));
    let needed = needed.replace("that covers the whole cluster", "without `--limit`");
    (method.starts_with(char::is_uppercase) && path.starts_with('/'))
        .then(|| format!("{start}permission denied: `swarm {command}` needs {needed}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refusal_names_the_command() {
        let named = |why: &str| naming_command(&format!("permission denied: {why}"), "why");
        assert_eq!(
            named("Explain needs a role that covers the whole cluster; a has b").unwrap(),
            "permission denied: `swarm why` needs a role without `--limit`; a has b"
        );
        assert_eq!(
            named("GET /a/b needs the admin role").unwrap(),
            "permission denied: `swarm why` needs the admin role"
        );
        assert_eq!(named("a bind mount needs the admin role"), None);
    }

    #[test]
    fn only_an_unknown_method_or_path_means_that_swarmd_is_too_old() {
        let path = Failure::Engine {
            status: StatusCode::NOT_FOUND,
            message: "page not found".to_owned(),
            cause: Cause::UnknownEndpoint,
        };
        assert!(!path.is_missing());
        for unknown in [path, Status::unimplemented("").into()] {
            assert_eq!(unknown.text().as_deref(), Some(TOO_OLD));
            assert_eq!(unknown.reason(), TOO_OLD);
        }
        let unsupported = "renaming services is not supported";
        let failure = Failure::from(Status::unimplemented(unsupported));
        assert_eq!(failure.reason(), unsupported);
    }

    #[test]
    fn a_lost_connection_differs_from_an_error_response() {
        let broken = std::io::Error::from(ErrorKind::ConnectionRefused);
        let gone = Failure::from(Status::from_error(Box::new(broken)));
        assert!(
            gone.text()
                .is_some_and(|text| text.contains("swarmd has stopped"))
        );
        let refused = Failure::from(Status::unavailable("no leader"));
        let expected = "Error response from daemon: no leader";
        assert_eq!(refused.text().as_deref(), Some(expected));
    }
}
