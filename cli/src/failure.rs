//! How a command ends badly: one sentence on standard error, and an exit status.

use std::io::ErrorKind;
use std::path::Path;

use http::StatusCode;
use tonic::Status;

/// The daemon has answered before, or the command would not have begun.
const GONE: &str = "The connection to the swarm daemon has ended: swarmd has stopped or was restarted. What was asked for may have been done; look before you ask again.";

/// Why a command did not do what it was asked.
#[derive(Debug)]
pub enum Failure {
    /// The daemon refused, or could not.
    Daemon(Box<Status>),
    /// It refused something about this node's containers, images or volumes.
    Engine {
        /// What kind of refusal.
        status: StatusCode,
        /// One sentence.
        message: String,
    },
    /// What the command line itself found, whole.
    Plain(String),
    /// Several problems, or a problem and its remedy: one line each.
    Lines(Vec<String>),
    /// Everything has been said; only the exit status is left.
    Exit(u8),
}

/// What commands return.
pub type Result<T = ()> = std::result::Result<T, Failure>;

impl From<Status> for Failure {
    fn from(status: Status) -> Self {
        // What the daemon answers has no cause on this side.
        match std::error::Error::source(&status) {
            Some(_) => Self::Plain(GONE.to_owned()),
            None => Self::Daemon(Box::new(status)),
        }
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
    /// The sentence, without an end of line; `None` when there is nothing left to say.
    pub fn text(&self) -> Option<String> {
        match self {
            Self::Daemon(status) => {
                Some(format!("Error response from daemon: {}", status.message()))
            }
            Self::Engine { message, .. } => Some(format!("Error response from daemon: {message}")),
            Self::Plain(text) => Some(text.clone()),
            Self::Lines(lines) => Some(lines.join("; ")),
            Self::Exit(_) => None,
        }
    }

    /// The exit status.
    pub fn code(&self) -> u8 {
        match self {
            Self::Daemon(_) | Self::Engine { .. } | Self::Plain(_) | Self::Lines(_) => 1,
            Self::Exit(code) => *code,
        }
    }

    /// Why there is no connection to a socket of swarmd's.
    pub fn unreached(socket: &Path, error: &std::io::Error) -> Self {
        let shown = socket.display();
        Self::Plain(match error.kind() {
            ErrorKind::PermissionDenied => format!(
                "permission denied while trying to connect to the swarm daemon at unix://{shown}: the socket is root's"
            ),
            _ => {
                format!("Cannot connect to the swarm daemon at unix://{shown}. Is swarmd running?")
            }
        })
    }

    /// There is no such thing.
    pub fn is_missing(&self) -> bool {
        matches!(self, Self::Engine { status, .. } if *status == StatusCode::NOT_FOUND)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_daemon_that_goes_away_is_told_from_one_that_refuses() {
        let broken = std::io::Error::from(ErrorKind::ConnectionRefused);
        let gone = Failure::from(Status::from_error(Box::new(broken)));
        assert!(
            gone.text()
                .is_some_and(|text| text.contains("swarmd has stopped"))
        );
        let refused = Failure::from(Status::unavailable("no leader"));
        let said = "Error response from daemon: no leader";
        assert_eq!(refused.text().as_deref(), Some(said));
    }
}
