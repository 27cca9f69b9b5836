//! The identity of a request's sender, taken from the connection and never from the request.
//!
//! Every connection that [`crate::Listener`] or [`crate::LocalListener`] yields carries a
//! [`ConnectionInfo`], which tonic puts into the extensions of each of its requests.

use std::fmt;
use std::net::SocketAddr;
use std::sync::{Arc, Weak};

use swarm_proto::v1::NodeRole;
use swarm_proto::{ClusterId, NodeId};

use crate::admission::{QuotaPermit, Ticket};
use crate::principal::Principal;

/// The identity of a node, from its verified certificate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerIdentity {
    /// The node's ID, from the certificate subject's common name (CN).
    pub node_id: NodeId,
    /// The node's role, from the certificate subject's organisational unit (OU).
    pub role: NodeRole,
    /// The cluster's ID, from the certificate subject's organisation (O).
    pub cluster_id: ClusterId,
    /// The Raft log index at which the CA issued the certificate, from the subject's `serialNumber`
    /// attribute. 0 if the attribute is absent, as in the certificate of the first manager.
    pub as_of: u64,
}

impl fmt::Display for PeerIdentity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.role.word(), self.node_id)
    }
}

/// The client of a connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Caller {
    /// A node with a certificate issued by the cluster's root CA.
    Peer(PeerIdentity),
    /// A user authenticated by this node: see [`ConnectionInfo::principal`].
    Local,
    /// A TLS connection without a client certificate.
    Anonymous,
}

impl Caller {
    /// Returns the sender of a request, or [`Caller::Anonymous`] if it is unknown.
    #[must_use]
    pub fn of<T>(request: &tonic::Request<T>) -> Self {
        let extensions = request.extensions();
        if let Some(caller) = extensions.get::<Self>() {
            return caller.clone();
        }
        extensions
            .get::<ConnectionInfo>()
            .map_or(Self::Anonymous, |info| info.caller.clone())
    }

    /// Returns the node's identity if the caller is a node.
    #[must_use]
    pub fn peer(&self) -> Option<&PeerIdentity> {
        match self {
            Self::Peer(peer) => Some(peer),
            Self::Local | Self::Anonymous => None,
        }
    }
}

impl fmt::Display for Caller {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Peer(peer) => peer.fmt(f),
            Self::Local => f.write_str("the local socket"),
            Self::Anonymous => f.write_str("a caller without a certificate"),
        }
    }
}

/// Properties of a connection, attached to each of its requests.
#[derive(Clone, Debug)]
pub struct ConnectionInfo {
    /// The client's identity.
    pub caller: Caller,
    /// The client's address; `None` on the local socket.
    pub remote_addr: Option<SocketAddr>,
    /// The user, if the caller is [`Caller::Local`].
    pub principal: Option<Arc<Principal>>,
    // Keeps the connection counted against the listener's limits until its last request is dropped.
    pub(crate) _slot: Option<Slot>,
}

/// The reservation that counts a TLS connection against its listener's connection limits.
#[derive(Clone, Debug)]
pub(crate) enum Slot {
    /// A permit from the connection quota of the peer node.
    Node { _permit: Arc<QuotaPermit> },
    /// A slot in the listener's pool of unauthenticated connections, for a client without a
    /// certificate.
    Anonymous(Weak<Ticket>, Arc<crate::read_budget::OpenBodies>),
}

impl ConnectionInfo {
    /// Creates the info for a user who authenticated on a unix socket or with a client certificate.
    #[must_use]
    pub fn local(principal: Arc<Principal>) -> Self {
        Self {
            principal: Some(principal),
            caller: Caller::Local,
            remote_addr: None,
            _slot: None,
        }
    }
}

/// Returns the source address of a request; `None` on the local socket.
#[must_use]
pub fn remote_addr<T>(request: &tonic::Request<T>) -> Option<SocketAddr> {
    request.extensions().get::<ConnectionInfo>()?.remote_addr
}

/// Returns the entry of the request's connection in the listener's pool of unauthenticated
/// connections. If the client is authenticated, the returned `Weak` cannot be upgraded.
#[must_use]
pub fn ticket_of<T>(request: &tonic::Request<T>) -> Weak<Ticket> {
    let info = request.extensions().get::<ConnectionInfo>();
    match info.and_then(|info| info._slot.as_ref()) {
        Some(Slot::Anonymous(ticket, _)) => Weak::clone(ticket),
        _ => Weak::new(),
    }
}

/// Returns the name and rights of a request's sender. A manager node has admin rights.
#[must_use]
pub fn principal_of<T>(request: &tonic::Request<T>) -> Arc<Principal> {
    let info = request.extensions().get::<ConnectionInfo>();
    info.and_then(|info| info.principal.clone())
        .unwrap_or_else(|| {
            let mut principal = Principal::admin(Caller::of(request).to_string());
            principal.author.from = remote_addr(request)
                .map(|addr| addr.ip().to_string())
                .unwrap_or_default();
            Arc::new(principal)
        })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_that_came_over_no_connection_is_anonymous() {
        assert_eq!(Caller::of(&tonic::Request::new(())), Caller::Anonymous);
    }

    #[test]
    fn a_request_has_the_caller_of_its_connection() {
        let mut request = tonic::Request::new(());
        request.extensions_mut().insert(ConnectionInfo {
            principal: None,
            caller: Caller::Local,
            remote_addr: None,
            _slot: None,
        });
        assert_eq!(Caller::of(&request), Caller::Local);
    }
}
