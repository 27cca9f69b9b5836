//! Decides which servers this node trusts as managers.
//!
//! A manager certificate does not prove that its holder is still a manager: a demoted or removed
//! manager keeps the certificate and also has the root key. The server of each new connection is
//! therefore checked against the managers known to this node. Each disaster recovery of the cluster
//! increases a number called the recovery epoch. This node accepts a higher epoch only if a current
//! manager or the local root user approves it. [`judge`] and [`objects`] do no I/O; other functions
//! query managers. This module starts no background tasks.

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::{BoxFuture, join_all, ready};
use parking_lot::Mutex;
use swarm_proto::NodeId;
use swarm_proto::errors::with_causes;
use swarm_proto::v1::survivor_client::SurvivorClient;
use swarm_proto::v1::{ManagerPeer, Nothing, Replica, SessionInfo};
use tokio::time::timeout;
use tonic::Status;

use super::{AddrError, CALLS, Identity, connect_checked};
use crate::ca::RootDigest;

/// Timeout for querying a manager's status. It must exceed the two seconds that a manager needs to
/// detect that it has no quorum.
const QUERY_MAX: Duration = Duration::from_secs(4);
/// Timeout for asking the known managers whether an unfamiliar server is legitimate. A manager with
/// a quorum responds at once. The check delays a connection attempt by up to this time.
const OBJECTION_MAX: Duration = Duration::from_secs(3);
/// A jump in the Raft log index of at least this size suggests a disaster recovery of the cluster.
/// Each recovery advances the index by at least twice this amount.
const EPOCH_GAP: u64 = 1 << 19;

/// Returns whether the Raft log index `later` is so far beyond `index` that the cluster may have
/// had a disaster recovery in between. Also returns true after that many ordinary log entries.
#[must_use]
pub fn may_be_later_epoch(index: u64, later: u64) -> bool {
    later.saturating_sub(index) >= EPOCH_GAP
}

/// The current managers and the latest disaster recovery of the cluster, as known to this node.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Known {
    /// A number that increases with each recovery of the cluster; 0 if it was never recovered.
    pub epoch: u64,
    /// The current managers; empty if none are known yet.
    pub managers: Vec<ManagerPeer>,
}

/// A callback that reads the current managers and recovery number from the local Raft member.
type ReplicaSource = Box<dyn Fn() -> Known + Send + Sync>;

/// This node's record of the current managers and of the cluster's latest disaster recovery, used
/// to check a server that claims to be a manager. A node that knows no managers has just joined,
/// and accepts any manager certificate issued by its root CA.
#[derive(Default)]
pub struct Trust {
    replica: Mutex<Option<ReplicaSource>>,
    session: Mutex<Known>,
    approved: Mutex<u64>,
}

impl Trust {
    /// Sets the callback that reads the managers from the local Raft member. While it is set, it
    /// takes precedence over the list from the agent's session.
    pub fn set_replica(&self, source: Option<ReplicaSource>) {
        *self.replica.lock() = source;
    }

    /// Returns the managers and the latest disaster recovery that this node knows of.
    #[must_use]
    pub fn known(&self) -> Known {
        let replica = self.replica.lock().as_ref().map(|source| source());
        replica
            .filter(|known| !known.managers.is_empty())
            .unwrap_or_else(|| self.session.lock().clone())
    }

    /// Records that the local root user or a current manager has approved the disaster recovery
    /// numbered `epoch`. Servers whose state predates that recovery are rejected from then on.
    pub fn approve(&self, epoch: u64) {
        let mut approved = self.approved.lock();
        *approved = epoch.max(*approved);
    }

    /// Returns the number of the latest approved disaster recovery, or 0 if there is none.
    #[must_use]
    pub fn approved(&self) -> u64 {
        *self.approved.lock()
    }
}

/// The reason why a server is not trusted.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Distrust {
    /// The server did not respond to the query.
    #[error("cannot verify the manager at {addr}: {error}")]
    Unreachable {
        /// The server's host:port.
        addr: String,
        /// The cause.
        error: String,
    },
    /// The server's state predates the latest recovery of the cluster.
    #[error("manager {0} is outdated: its state predates the cluster's last recovery")]
    Outdated(String),
    /// The server is neither a known manager nor part of the current quorum, and no disaster
    /// recovery explains that. It was probably demoted or removed.
    #[error("the server at {0} is not a current manager")]
    Former(String),
    /// The server has recovered or restored the cluster, but was not one of the known managers.
    #[error(
        "the server at {0} has recovered or restored the cluster, but is not a current manager; \
         to trust that server anyway, run `swarm join` with its address on this node"
    )]
    Unapproved(String),
}

/// A server's response to [`query`].
#[derive(Clone, Debug)]
pub struct Server {
    /// The node ID in the server's certificate.
    pub node_id: NodeId,
    /// The server's Raft status, with `addr` set to the address that was queried.
    pub replica: Replica,
}

impl Server {
    /// Returns whether the server has the node ID or the address of one of `managers`. The address
    /// counts because a restored manager has a new node ID.
    fn succeeds(&self, managers: &[ManagerPeer]) -> bool {
        managers
            .iter()
            .any(|manager| manager.node_id == *self.node_id || manager.addr == self.replica.addr)
    }
}

#[derive(Debug, PartialEq, Eq)]
enum Verdict {
    Trusted,
    /// Trust the server unless a known manager has a quorum without it (see [`objects`]).
    CheckWithOthers,
}

fn judge(known: &Known, approved: u64, server: &Server) -> Result<Verdict, Distrust> {
    let (epoch, addr) = (server.replica.epoch, server.replica.addr.clone());
    let is_listed = |manager: &ManagerPeer| manager.node_id == *server.node_id;
    if epoch < known.epoch.max(approved) {
        Err(Distrust::Outdated(addr))
    } else if known.managers.is_empty() {
        Ok(Verdict::Trusted)
    } else if epoch == known.epoch {
        if known.managers.iter().any(is_listed) {
            Ok(Verdict::Trusted)
        } else if server.replica.has_quorum {
            // This node may have missed the server's promotion. But a former sole manager that was
            // started from an old disk image also reports a quorum, so ask the known managers.
            Ok(Verdict::CheckWithOthers)
        } else {
            Err(Distrust::Former(addr))
        }
    } else if epoch == approved {
        Ok(Verdict::Trusted)
    } else if server.succeeds(&known.managers) {
        Ok(Verdict::CheckWithOthers)
    } else {
        Err(Distrust::Unapproved(addr))
    }
}

/// Returns whether the manager `other` is in a Raft quorum whose membership excludes `server`. This
/// detects that `server` was demoted while this node was offline.
fn objects(known: &Known, other: &Replica, server: &Server) -> bool {
    other.has_quorum
        && other.epoch >= known.epoch
        // An empty list excludes no server.
        && !other.managers.is_empty()
        && !server.succeeds(&other.managers)
}

/// Why a server has not reported its status.
#[derive(Debug, thiserror::Error)]
pub enum QueryError {
    /// The address is invalid.
    #[error(transparent)]
    Address(#[from] AddrError),
    /// The connection or the request has failed.
    #[error("{}", with_causes(.0.message().to_owned(), .0))]
    Request(Status),
    /// The server has not responded in time.
    #[error("the manager status request timed out")]
    TimedOut,
    /// The server has not identified itself.
    #[error("the server presented no certificate")]
    NoCertificate,
}

/// Asks the server at `addr` for the number of the cluster's latest disaster recovery and whether
/// it has a quorum. Verifies the server's certificate, but not that it is a current manager.
///
/// # Errors
/// Fails with the cause if the server does not respond.
pub async fn query(identity: &Arc<Identity>, addr: &str) -> Result<Server, QueryError> {
    let seen = Arc::new(Mutex::new(None));
    let (own, record) = (Arc::clone(identity), Arc::clone(&seen));
    let channel = connect_checked(
        Arc::clone(&identity.net),
        addr,
        CALLS,
        move || Arc::clone(&own.live.load().client),
        Some(Arc::new(move |node_id| {
            *record.lock() = Some(node_id);
            ready(Ok(())).boxed()
        })),
    );
    let mut client = SurvivorClient::new(channel?);
    let replica = match timeout(QUERY_MAX, client.get_replica(Nothing {})).await {
        Ok(Ok(response)) => response.into_inner(),
        Ok(Err(status)) => return Err(QueryError::Request(status)),
        Err(_) => return Err(QueryError::TimedOut),
    };
    let node_id = seen.lock().take().ok_or(QueryError::NoCertificate)?;
    Ok(Server {
        node_id,
        replica: Replica {
            addr: addr.to_owned(),
            ..replica
        },
    })
}

/// Checks that the server at `addr` can be trusted as a manager, and returns its node ID. If a
/// trusted server reports a newer disaster recovery of the cluster, records it as approved.
///
/// # Errors
/// Fails if the server is not trusted or does not respond.
pub fn verify<'a>(
    identity: &'a Arc<Identity>,
    addr: &'a str,
) -> BoxFuture<'a, Result<NodeId, Distrust>> {
    Box::pin(async move {
        let server = query(identity, addr)
            .await
            .map_err(|error| Distrust::Unreachable {
                addr: addr.to_owned(),
                error: error.to_string(),
            })?;
        let (trust, own_id) = (identity.trust(), identity.node_id());
        let known = trust.known();
        if judge(&known, trust.approved(), &server)? == Verdict::CheckWithOthers {
            let mut queries = Vec::new();
            for other in &known.managers {
                if other.addr != addr && other.node_id != *own_id {
                    queries.push(timeout(OBJECTION_MAX, query(identity, &other.addr)));
                }
            }
            let responses = join_all(queries).await;
            let mut others = responses.into_iter().flatten().flatten();
            if others.any(|other| objects(&known, &other.replica, &server)) {
                return Err(if server.replica.epoch == known.epoch {
                    Distrust::Former(addr.to_owned())
                } else {
                    Distrust::Unapproved(addr.to_owned())
                });
            }
            trust.approve(server.replica.epoch);
        }
        Ok(server.node_id)
    })
}

/// Checks that the server of a new connection is a current manager. Queries the server only if it
/// is not already known as one.
pub(super) async fn admit(
    identity: Arc<Identity>,
    addr: Arc<str>,
    node_id: NodeId,
) -> Result<(), Distrust> {
    let (known, approved) = (identity.trust().known(), identity.trust().approved());
    let is_listed = known
        .managers
        .iter()
        .any(|manager| manager.node_id == *node_id);
    let is_current = approved <= known.epoch && (is_listed || known.managers.is_empty());
    // Compare node IDs, because `verify` opens a new connection, which may reach another server
    // behind the same address.
    if is_current || node_id == identity.node_id() || verify(&identity, &addr).await? == node_id {
        return Ok(());
    }
    Err(Distrust::Former(addr.to_string()))
}

/// Checks the disaster recovery number (epoch) that the manager at `addr` reports in the agent's
/// session. Queries the manager only if the number is higher than the one known to this node.
///
/// # Errors
/// Fails if the manager's state predates the latest recovery, or its recovery is not approved.
pub async fn verify_epoch(
    identity: &Arc<Identity>,
    addr: &str,
    epoch: u64,
) -> Result<(), Distrust> {
    let (known, approved) = (identity.trust().known(), identity.trust().approved());
    match epoch.cmp(&known.epoch.max(approved)) {
        std::cmp::Ordering::Less => Err(Distrust::Outdated(addr.to_owned())),
        std::cmp::Ordering::Equal => Ok(()),
        std::cmp::Ordering::Greater => verify(identity, addr).await.map(drop),
    }
}

/// Records the managers listed in the agent's session. Ignores the list if the session has another
/// root CA than this node, which happens after `swarm recover --accept` has moved this node to a
/// new cluster.
pub fn learn(identity: &Identity, info: &SessionInfo) {
    // Accept both the old and the new root CA: during a CA rotation, the node's certificate and the
    // session's root change at different times.
    let own = [identity.root_digest(), identity.issuer_digest()].map(|root| root.to_string());
    let listed = RootDigest::of_pem(&info.root_ca_pem).map(|root| root.to_string());
    if listed.is_ok_and(|root| own.contains(&root)) || own.contains(&info.next_root_digest) {
        *identity.trust().session.lock() = Known {
            epoch: info.epoch,
            managers: info.managers.clone(),
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn managers(names: &[&str]) -> Vec<ManagerPeer> {
        let peer = |name: &&str| ManagerPeer {
            node_id: (*name).to_owned(),
            addr: format!("{name}:2377"),
        };
        names.iter().map(peer).collect()
    }

    fn known() -> Known {
        Known {
            epoch: 10,
            managers: managers(&["h2", "h3"]),
        }
    }

    fn server(node_id: &str, host: &str, epoch: u64, has_quorum: bool) -> Server {
        Server {
            node_id: node_id.into(),
            replica: Replica {
                addr: format!("{host}:2377"),
                epoch,
                has_quorum,
                ..Replica::default()
            },
        }
    }

    #[test]
    fn an_unknown_server_of_the_same_epoch_needs_a_quorum() {
        let verdict = |server| judge(&known(), 0, &server);
        assert_eq!(verdict(server("h2", "h2", 10, false)), Ok(Verdict::Trusted));
        assert_eq!(
            verdict(server("h9", "h9", 10, true)),
            Ok(Verdict::CheckWithOthers)
        );
        assert!(matches!(
            verdict(server("h1", "h1", 10, false)),
            Err(Distrust::Former(_))
        ));
    }

    #[test]
    fn a_later_epoch_needs_a_current_manager_or_local_root() {
        let verdict = |approved, server| judge(&known(), approved, &server);
        for current in [
            server("h2", "moved", 20, true),
            server("new", "h2", 20, true),
        ] {
            assert_eq!(verdict(0, current), Ok(Verdict::CheckWithOthers));
        }
        let removed = server("h1", "h1", 20, true);
        assert_eq!(verdict(20, removed.clone()), Ok(Verdict::Trusted));
        // An approval is for one epoch only.
        for approved in [0, 10, 15] {
            assert!(matches!(
                verdict(approved, removed.clone()),
                Err(Distrust::Unapproved(_))
            ));
        }
    }

    #[test]
    fn an_epoch_before_the_known_or_approved_one_is_refused() {
        for (approved, epoch) in [(0, 9), (20, 10)] {
            assert!(matches!(
                judge(&known(), approved, &server("h2", "h2", epoch, true)),
                Err(Distrust::Outdated(_))
            ));
        }
    }

    #[test]
    fn only_a_quorum_without_the_server_objects() {
        let objection = |epoch, has_quorum, names: &[&str]| {
            let other = Replica {
                epoch,
                has_quorum,
                managers: managers(names),
                ..Replica::default()
            };
            objects(&known(), &other, &server("h2", "h2", 20, true))
        };
        assert!(objection(10, true, &["h3", "h4"]));
        assert!(objection(15, true, &["h3"]));
        assert!(!objection(10, true, &["h2", "h3", "h4"]));
        assert!(!objection(10, false, &["h3", "h4"]));
        assert!(!objection(5, true, &["h3"]));
        assert!(!objection(10, true, &[]));
    }
}
