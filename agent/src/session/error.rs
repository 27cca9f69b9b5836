//! Why a session could not begin, or has ended.

use std::time::Duration;

use swarm_identity::identity::trust::Distrust;
use swarm_proto::errors::with_causes;

use super::leader_search::Found;

#[derive(Debug, thiserror::Error)]
pub(super) enum SessionError {
    #[error("no manager address is known: join a cluster first")]
    NoManager,
    #[error("{0}")]
    Address(swarm_identity::AddrError),
    #[error("manager {addr} rejected the session: {status}")]
    Refused { addr: String, status: String },
    #[error(
        "manager {addr} reports that this node was removed from the cluster; the node's tasks are stopped; run `swarm leave` to reset the node: {status}"
    )]
    Removed { addr: String, status: String },
    #[error("manager {addr} has a session with another machine: {status}")]
    Contested { addr: String, status: String },
    #[error("manager {addr} did not register this node within {waited:?}")]
    Slow { addr: String, waited: Duration },
    #[error(transparent)]
    Distrusted(#[from] Distrust),
    #[error("manager {0} closed the session with this node")]
    Closed(String),
    #[error("manager {0} sent an unexpected message")]
    Protocol(String),
    #[error("manager {0} has stopped reading messages from this node")]
    Stuck(String),
    #[error("manager {addr} cannot reach a leader; switching to manager {}", .other.addr)]
    Leaderless { addr: String, other: Box<Found> },
    #[error("manager {addr} does not respond; switching to a new connection to manager {}", .other.addr)]
    Overdue { addr: String, other: Box<Found> },
    #[error("manager {0} is ready; abandoning the attempt at another manager")]
    GivenReady(String),
    #[error(transparent)]
    Set(#[from] crate::assignments::state::SetError),
    #[error("cannot save the task assignments: {0}")]
    Local(#[from] crate::assignments::store::LocalError),
    #[error("the agent is stopping")]
    Stopping,
}

impl SessionError {
    pub fn of(addr: &str, status: &tonic::Status) -> Self {
        let removed = swarm_identity::is_removed(status);
        let contested = status.code() == tonic::Code::AlreadyExists;
        let (addr, status) = (addr.to_owned(), describe(status));
        if removed {
            Self::Removed { addr, status }
        } else if contested {
            Self::Contested { addr, status }
        } else {
            Self::Refused { addr, status }
        }
    }
}

/// Formats a gRPC status with its source errors, which is where tonic puts connection failures.
fn describe(status: &tonic::Status) -> String {
    with_causes(format!("{:?}: {}", status.code(), status.message()), status)
}
