//! What the session loop publishes to the rest of the node.

use std::time::Duration;

use swarm_proto::SessionId;
use swarm_proto::v1::{Node, SessionInfo};
use tokio::time::Instant;

use crate::timing::WITHDRAWAL_TIMEOUT;

/// The state of the session, as published to the daemon.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct SessionState {
    /// Address of the manager that holds the session; `None` while there is none.
    pub manager: Option<String>,
    /// The session's ID.
    pub session_id: Option<SessionId>,
    /// The latest information from a manager: this node, all managers and the root certificate.
    pub info: Option<SessionInfo>,
    /// Why the last connection attempt failed or the last session ended.
    pub last_error: Option<String>,
    /// Whether a manager has reported, since the last session, that this node was removed.
    pub is_removed: bool,
    /// Whether a manager has reported, since the last session, that another machine runs this node.
    pub is_contested: bool,
    /// The latest measurements. Only the renewal of an expired lease wakes receivers.
    pub timing: SessionTiming,
}

/// What the responses to heartbeats have shown; see [`swarm_proto::liveness`].
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct SessionTiming {
    /// The typical round trip to the manager; zero if it is unknown.
    pub round_trip: Duration,
    /// The largest allowance of any node, which extends the timeouts of work that crosses the cluster.
    pub allowance: Duration,
    /// The end of the node's lease; `None` until this process has had a session.
    pub lease_end: Option<Instant>,
    /// Like `lease_end`, but `None` until this process has been granted a lease.
    pub granted_until: Option<Instant>,
    /// How long a manager may take to respond before others are tried.
    pub patience: Option<Duration>,
}

impl SessionTiming {
    /// Whether the node has had a session, and has no lease now.
    pub(crate) fn is_expired(&self, now: Instant) -> bool {
        self.lease_end.is_some_and(|end| end <= now)
    }
}

impl SessionState {
    /// Returns how long a task waits to be removed from load balancing. Distance extends it only
    /// while the node is in contact with a leader, so that it does not delay `--on-silence stop`.
    pub(crate) fn withdrawal_timeout(&self) -> Duration {
        if self.has_leader() && self.timing.lease_end > Some(Instant::now()) {
            WITHDRAWAL_TIMEOUT + self.timing.allowance
        } else {
            WITHDRAWAL_TIMEOUT
        }
    }

    /// Returns this node as a manager last described it.
    #[must_use]
    pub fn node(&self) -> Option<&Node> {
        self.info.as_ref()?.node.as_ref()
    }

    /// Returns the advertised address of the node with this ID, if it is a manager.
    pub(crate) fn manager_addr(&self, node_id: &str) -> Option<String> {
        let mut managers = self.info.as_ref()?.managers.iter();
        let manager = managers.find(|peer| peer.node_id == node_id)?;
        Some(manager.addr.clone())
    }

    /// Whether there is a session with a manager that can reach the leader.
    #[must_use]
    pub fn has_leader(&self) -> bool {
        self.manager.is_some() && self.info.as_ref().is_some_and(|info| !info.leaderless)
    }
}
