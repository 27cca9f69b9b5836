//! The CA: gives out the root, and certificates to those who may have one.
//!
//! Runs on every manager: the root's key is in the replicated cluster object, so
//! any of them signs. Reads are linearizable, a new node is proposed through
//! [`Consensus`]; starts no loops. A certificate's subject, names and life are
//! chosen here, never by the applicant.

mod init;
mod roots;
pub(crate) mod rotation;

use std::net::IpAddr;
use std::sync::{Arc, Weak};
use std::time::SystemTime;

use parking_lot::Mutex;
use swarm_identity::admission::Ticket;
use swarm_identity::caller::ticket_of;
use swarm_identity::{Caller, Check, PeerIdentity, expired, remote_addr, role_of};
use swarm_proto::v1::ca_server::Ca;
use swarm_proto::v1::{
    GetRootCaRequest, GetRootCaResponse, IssueCertificateRequest, IssueCertificateResponse,
    IssueServerCertificateRequest, IssueServerCertificateResponse, Node, NodeDescription, NodeRole,
    NodeSpec, NodeStatus, Object, StoreAction, Transaction, object, store_action,
};
use swarm_proto::{ClusterId, NodeId};
use swarm_store::{Consensus, ProposeError, ReadError, State, Store};
use tokio::time::Instant;
use tonic::{Request, Response, Status};

pub use init::{Founding, InitParams, first_node, initial_transaction};
pub(crate) use roots::root_of;
use roots::{cert_life, issuer_of, root_pem};
pub use roots::{certify_self, new_tokens};

use crate::adoption::GATHERING;
use crate::clock::{Clock, timestamp};
use crate::timing::EXPIRED_RENEWED;

/// Longest hostname that is taken from an applicant.
const HOSTNAME_MAX: usize = 253;

/// Bytes of a SHA-256.
const CLAIM_LEN: usize = 32;

/// Names and addresses of one node.
const SERVER_NAMES_MAX: usize = 64;

/// The `Ca` service.
pub struct CaService {
    consensus: Arc<dyn Consensus>,
    node_id: NodeId,
    clock: Clock,
    /// Until then, certificates that have expired are renewed.
    renews_expired: Mutex<Option<Instant>>,
}

impl std::fmt::Debug for CaService {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "CaService({})", self.node_id)
    }
}

impl CaService {
    /// The service on the manager `node_id`.
    #[must_use]
    pub fn new(consensus: Arc<dyn Consensus>, node_id: NodeId, clock: Clock) -> Self {
        Self {
            consensus,
            node_id,
            clock,
            renews_expired: Mutex::default(),
        }
    }

    /// For an hour, members whose certificates have expired get new ones from this manager.
    pub fn allow_expired(&self) {
        *self.renews_expired.lock() = Some(Instant::now() + EXPIRED_RENEWED);
    }

    /// The same certificate with a new life. That needs no quorum: it says nothing that the old one did not, and each of its
    /// requests is checked against the state.
    fn renew_expired(
        &self,
        request: &IssueCertificateRequest,
        from: &str,
    ) -> Result<IssueCertificateResponse, Status> {
        if self
            .renews_expired
            .lock()
            .is_none_or(|until| until < Instant::now())
        {
            return Err(Status::permission_denied(
                "this node's certificate has expired: `swarm recover --certificates` on a manager lets it have a new one",
            ));
        }
        let state = self.consensus.store().state();
        let cluster = state.cluster().ok_or_else(no_cluster)?;
        let holder = expired::holder(request, root_of(cluster)?.cert_pem());
        let subject = holder
            .map_err(|error| Status::permission_denied(error.to_string()))?
            .identity;
        let Some(node) = state.node(&subject.node_id) else {
            return Err(Status::permission_denied(format!(
                "{subject} is not in the cluster"
            )));
        };
        // Its next renewal would make a manager's key of an old worker's key.
        if node.role() == NodeRole::Manager && subject.as_of < node.role_since {
            return Err(Status::permission_denied(format!(
                "{subject} was promoted after this certificate was made: demote it first"
            )));
        }
        let now = SystemTime::UNIX_EPOCH + (self.clock)();
        let chain = issuer_of(cluster)?.sign(&request.csr_pem, &subject, cert_life(cluster), now);
        let chain = chain.map_err(|error| Status::invalid_argument(error.to_string()))?;
        tracing::warn!(from, %subject, "an expired certificate was renewed");
        Ok(IssueCertificateResponse {
            cert_chain_pem: chain.into(),
            node_id: subject.node_id.into(),
            role: subject.role.into(),
            ..Default::default()
        })
    }

    /// Makes the node that a token's holder becomes. Also returns the index of the state that has it.
    async fn admit(
        &self,
        state: &State,
        request: &IssueCertificateRequest,
        from: &str,
        ticket: &Weak<Ticket>,
    ) -> Result<(NodeId, NodeRole, u64), Status> {
        let root = state.cluster().and_then(|cluster| cluster.root_ca.as_ref());
        let tokens = root.and_then(|root| root.join_tokens.as_ref());
        let Some(role) = tokens.and_then(|tokens| role_of(&request.token, tokens)) else {
            tracing::warn!(from, hostname = %request.hostname, "join refused: invalid join token");
            return Err(Status::permission_denied("invalid join token"));
        };
        // An eviction from here on would leave a node without a certificate in the state.
        if let Some(ticket) = ticket.upgrade() {
            ticket.authenticated();
        }
        let (id, role) = match (state.is_gathering(), request.former_node_id.as_str()) {
            (false, "") => (NodeId::random(), role),
            (false, _) => {
                return Err(Status::failed_precondition(
                    "this swarm adopts no nodes now: `swarm leave`, then `swarm join`",
                ));
            }
            (true, "") => return Err(Status::failed_precondition(GATHERING)),
            (true, id) if id == self.node_id.as_str() => {
                return Err(Status::permission_denied("that is the ID of the manager"));
            }
            (true, _) if request.claim.len() != CLAIM_LEN => {
                return Err(Status::invalid_argument("a former ID needs its claim"));
            }
            (true, id) => match state.node(id) {
                None => (id.into(), NodeRole::Worker),
                // Its first attempt was cut short.
                Some(node) if node.claim == request.claim => {
                    return Ok((id.into(), NodeRole::Worker, state.index()));
                }
                Some(node) => {
                    return Err(Status::already_exists(format!(
                        "{} has accepted this manager under the ID {id} already; if that was not this node, begin anew: `swarm leave --force` on the manager",
                        node.hostname()
                    )));
                }
            },
        };
        let node = Node {
            id: id.to_string(),
            spec: Some(NodeSpec {
                desired_role: role.into(),
                availability: request.availability,
                ..NodeSpec::default()
            }),
            description: Some(NodeDescription {
                hostname: request.hostname.clone(),
                ..NodeDescription::default()
            }),
            status: Some(NodeStatus::default()),
            claim: if state.is_gathering() {
                request.claim.clone()
            } else {
                Vec::new().into()
            },
            role: role.into(),
            ..Node::default()
        };
        let transaction = Transaction {
            actions: vec![StoreAction {
                action: Some(store_action::Action::Create(Object {
                    object: Some(object::Object::Node(node)),
                })),
            }],
            proposed_at: Some(timestamp((self.clock)())),
            proposer: self.node_id.to_string(),
            ..Transaction::default()
        };
        let index = self.consensus.propose(transaction).await;
        Ok((id, role, index.map_err(propose_status)?))
    }
}

/// What [`swarm_identity::AuthorizeLayer`] asks at each request of a peer: removed
/// nodes are refused, and a manager that was demoted has a worker's rights from
/// the moment the cluster says so, whatever its certificate says. See [`swarm_store::State::standing`].
#[must_use]
pub fn admission(store: Arc<Store>) -> Check {
    Arc::new(move |peer: &PeerIdentity| {
        let standing = (store.state()).standing(&peer.node_id, peer.role, peer.as_of);
        standing.ok_or_else(|| format!("node {} was removed from the cluster", peer.node_id))
    })
}

fn propose_status(error: ProposeError) -> Status {
    match error {
        ProposeError::NoLeader(_)
        | ProposeError::Unknown(_)
        | ProposeError::Denied(_)
        | ProposeError::Stopping => Status::unavailable(error.to_string()),
        ProposeError::Rejected(_) | ProposeError::TooLarge { .. } | ProposeError::TooNew(_) => {
            Status::internal(error.to_string())
        }
    }
}

fn read_status(error: ReadError) -> Status {
    Status::unavailable(error.to_string())
}

fn no_cluster() -> Status {
    Status::unavailable("this manager has no cluster yet")
}

#[tonic::async_trait]
impl Ca for CaService {
    async fn get_root_ca(
        &self,
        _: Request<GetRootCaRequest>,
    ) -> Result<Response<GetRootCaResponse>, Status> {
        // From the replica as it is: the root must be had without a leader too.
        let state = self.consensus.store().state();
        let root = state.cluster().and_then(|cluster| cluster.root_ca.as_ref());
        let cert_pem = root.ok_or_else(no_cluster)?.cert_pem.clone();
        Ok(Response::new(GetRootCaResponse { cert_pem }))
    }

    async fn issue_certificate(
        &self,
        request: Request<IssueCertificateRequest>,
    ) -> Result<Response<IssueCertificateResponse>, Status> {
        let caller = Caller::of(&request);
        let from = remote_addr(&request).map_or_else(|| "?".to_owned(), |addr| addr.to_string());
        let ticket = ticket_of(&request);
        let request = request.into_inner();
        if !request.expired_chain_pem.is_empty() {
            return self.renew_expired(&request, &from).map(Response::new);
        }
        if request.hostname.len() > HOSTNAME_MAX {
            return Err(Status::invalid_argument(format!(
                "the hostname has more than {HOSTNAME_MAX} characters"
            )));
        }
        let state = self.consensus.read().await.map_err(read_status)?;
        let cluster = state.cluster().ok_or_else(no_cluster)?;
        let root = issuer_of(cluster)?;
        let now = SystemTime::UNIX_EPOCH + (self.clock)();
        let life = cert_life(cluster);
        let subject = |node_id: NodeId, role, as_of| PeerIdentity {
            node_id,
            role,
            cluster_id: ClusterId::from(&cluster.id),
            as_of,
        };
        let sign = |subject: &PeerIdentity| {
            root.sign(&request.csr_pem, subject, life, now)
                .map_err(|error| {
                    tracing::warn!(from, %subject, %error, "certificate refused");
                    Status::invalid_argument(error.to_string())
                })
        };

        let (subject, chain) = match caller {
            Caller::Peer(peer) => {
                let Some(node) = state.node(&peer.node_id) else {
                    tracing::warn!(from, node = %peer.node_id, "renewal refused: not a member");
                    return Err(Status::permission_denied(format!(
                        "node {} is not in the cluster any more",
                        peer.node_id
                    )));
                };
                let subject = subject(peer.node_id, node.role(), state.index());
                let chain = sign(&subject)?;
                (subject, chain)
            }
            Caller::Local | Caller::Anonymous => {
                // Tried before the node is made: a bad request leaves no node behind.
                sign(&subject(NodeId::from("applicant"), NodeRole::Worker, 0))?;
                let (id, role, index) = self.admit(&state, &request, &from, &ticket).await?;
                let subject = subject(id, role, index);
                let chain = sign(&subject)?;
                (subject, chain)
            }
        };
        tracing::info!(from, node = %subject.node_id, role = subject.role.as_str_name(), "certificate issued");
        Ok(Response::new(IssueCertificateResponse {
            cert_chain_pem: chain.into(),
            node_id: subject.node_id.into(),
            role: subject.role.into(),
            root_pem: root_pem(cluster),
        }))
    }

    async fn issue_server_certificate(
        &self,
        request: Request<IssueServerCertificateRequest>,
    ) -> Result<Response<IssueServerCertificateResponse>, Status> {
        let caller = Caller::of(&request);
        let peer = caller
            .peer()
            .ok_or_else(|| Status::unauthenticated("only nodes serve Docker's API"))?;
        let request = request.into_inner();
        if request.names.len() > SERVER_NAMES_MAX {
            return Err(Status::invalid_argument(format!(
                "a node has at most {SERVER_NAMES_MAX} names"
            )));
        }
        let state = self.consensus.read().await.map_err(read_status)?;
        let cluster = state.cluster().ok_or_else(no_cluster)?;
        let (refused, names) =
            (request.names.into_iter()).partition(|name| is_another_s(name, &peer.node_id, &state));
        let chain = root_of(cluster)?
            .sign_server(
                &request.csr_pem,
                &peer.node_id,
                &peer.cluster_id,
                names,
                cert_life(cluster),
                SystemTime::UNIX_EPOCH + (self.clock)(),
            )
            .map_err(|error| Status::invalid_argument(error.to_string()))?;
        tracing::info!(node = %peer.node_id, ?refused, "certificate for Docker's API issued");
        let former = cluster.root_ca.iter().flat_map(|root| &root.former);
        Ok(Response::new(IssueServerCertificateResponse {
            client_roots_pem: former.flat_map(|former| former.cert_pem.clone()).collect(),
            cert_chain_pem: chain.into(),
            refused,
        }))
    }
}

/// Names that are another node's, by which its clients would be led to this one.
fn is_another_s(name: &str, node_id: &str, state: &State) -> bool {
    // An address has several spellings.
    let same = |known: &str| match (known.parse::<IpAddr>(), name.parse::<IpAddr>()) {
        (Ok(known), Ok(name)) => known.to_canonical() == name.to_canonical(),
        _ => known.eq_ignore_ascii_case(name),
    };
    // "h2.example.com" is h2, too.
    let host = name.split('.').next().unwrap_or(name);
    let mut others = state.nodes().filter(|node| node.id != node_id);
    others.any(|other| {
        let description = other.description.as_ref();
        let status = other.status.as_ref();
        let manager = other.manager_status.as_ref();
        let addr = manager.and_then(|manager| manager.addr.rsplit_once(':'));
        description.is_some_and(|found| same(&found.hostname) || same_host(&found.hostname, host))
            || description.is_some_and(|found| same(&found.data_path_addr))
            || status.is_some_and(|found| same(&found.addr))
            || addr.is_some_and(|(host, _)| same(host.trim_matches(['[', ']'])))
    })
}

/// The first parts of two names are the same, and no numbers as in addresses.
fn same_host(known: &str, host: &str) -> bool {
    let known = known.split('.').next().unwrap_or(known);
    !known.is_empty()
        && !known.bytes().all(|byte| byte.is_ascii_digit())
        && known.eq_ignore_ascii_case(host)
}

#[cfg(test)]
mod tests;
