//! The certificate authority: serves the root certificate and issues node certificates.
//!
//! Runs on every manager: the root key is in the replicated cluster object, so any manager can
//! sign. Reads are linearizable, and a new node is proposed through [`Consensus`]. Starts no loops.
//! The CA chooses a certificate's subject, names and lifetime; the applicant never does.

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
use swarm_proto::actions::create;
use swarm_proto::defaults::AWAITED;
use swarm_proto::v1::ca_server::Ca;
use swarm_proto::v1::{
    GetRootCaRequest, GetRootCaResponse, IssueCertificateRequest, IssueCertificateResponse,
    IssueServerCertificateRequest, IssueServerCertificateResponse, Node, NodeDescription,
    NodeObservation, NodeRole, NodeSpec, NodeState, NodeStatus, StoreAction, Transaction,
    store_action,
};
use swarm_proto::{ClusterId, NodeId};
use swarm_store::{Consensus, ProposeError, ReadError, State, Store};
use tokio::time::Instant;
use tonic::{Request, Response, Status};

pub use init::{Bootstrap, InitParams, first_node, initial_transaction, new_root};
pub(crate) use roots::root_of;
use roots::{cert_life, issuer_of, root_pem};
pub use roots::{certify_self, new_tokens};

use crate::clock::Clock;
use crate::timing::EXPIRED_RENEWAL_WINDOW;

/// The error for every write and join while the cluster is being recovered from its agents.
pub const GATHERING: &str = "the swarm is being recovered from its agents: run `swarm recover --finish` on its manager when all nodes have accepted it";

/// Maximum length of an applicant's hostname.
const HOSTNAME_MAX: usize = 253;

/// Length in bytes of the SHA-256 digest that identifies a node when it asks for its former ID
/// during a recovery.
const CLAIM_LEN: usize = 32;

/// Maximum number of names and addresses in a node's server certificate.
const SERVER_NAMES_MAX: usize = 64;

/// The `Ca` gRPC service.
pub struct CaService {
    consensus: Arc<dyn Consensus>,
    node_id: NodeId,
    clock: Clock,
    /// The time until which this manager accepts requests to renew expired certificates.
    renews_expired: Mutex<Option<Instant>>,
}

impl CaService {
    /// Creates the service for the manager `node_id`.
    #[must_use]
    pub fn new(consensus: Arc<dyn Consensus>, node_id: NodeId, clock: Clock) -> Self {
        Self {
            consensus,
            node_id,
            clock,
            renews_expired: Mutex::default(),
        }
    }

    /// Lets members renew expired certificates at this manager for one hour.
    pub fn allow_expired(&self) {
        *self.renews_expired.lock() = Some(Instant::now() + EXPIRED_RENEWAL_WINDOW);
    }

    /// Reissues an expired certificate with a new lifetime. Needs no quorum: the new certificate
    /// has the same identity and role, and each later use of it is checked against the cluster
    /// state.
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
                "this node's certificate has expired: run `swarm recover --certificates` on a manager to allow its renewal",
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
        // Refuse a certificate that predates the node's promotion. Otherwise the holder of the old
        // worker certificate could renew it and get a manager certificate.
        if node.role() == NodeRole::Manager && subject.as_of < node.role_since {
            return Err(Status::permission_denied(format!(
                "cannot renew the expired certificate of {subject}: the node was promoted after the certificate was issued; demote the node first"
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

    /// Creates a node for the holder of a join token. Returns the node's ID and role, and a Raft
    /// index at which the node exists.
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
        // Mark the connection as authenticated, so that the server does not close it to make room
        // for others. Closing it now would leave a registered node without a certificate.
        if let Some(ticket) = ticket.upgrade() {
            ticket.authenticated();
        }
        let (id, role) = match (state.is_gathering(), request.former_node_id.as_str()) {
            (false, "") => (NodeId::random(), role),
            (false, _) => {
                return Err(Status::failed_precondition(
                    "this swarm is not being recovered from its agents: run `swarm leave`, then `swarm join`",
                ));
            }
            (true, "") => return Err(Status::failed_precondition(GATHERING)),
            (true, id) if id == self.node_id.as_str() => {
                return Err(Status::permission_denied(
                    "cannot rejoin: the former node ID is the ID of this manager",
                ));
            }
            (true, _) if request.claim.len() != CLAIM_LEN => {
                return Err(Status::invalid_argument(
                    "cannot rejoin under a former node ID: the request lacks the SHA-256 digest that identifies the node",
                ));
            }
            (true, id) => match state.node(id) {
                None => (id.into(), NodeRole::Worker),
                // The same node is retrying an interrupted join.
                Some(node) if node.claim == request.claim => {
                    return Ok((id.into(), NodeRole::Worker, state.index()));
                }
                Some(node) => {
                    return Err(Status::already_exists(format!(
                        "{} has accepted this manager under the ID {id} already; if that was not this node, run `swarm leave --force` on the manager and restart the recovery",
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
        let actions = replaced_by(state, &request.hostname).chain([create(node)]);
        let transaction =
            Transaction::new(actions.collect(), self.node_id.as_str(), (self.clock)());
        let index = self.consensus.propose(transaction).await;
        Ok((id, role, index.map_err(propose_status)?))
    }
}

/// Ends the wait for the nodes of a restored backup whose hostname a new node has.
fn replaced_by<'a>(state: &'a State, hostname: &'a str) -> impl Iterator<Item = StoreAction> + 'a {
    let is_awaited = |node: &Node| {
        node.state() == NodeState::Unknown && node.status.iter().any(|it| it.message == AWAITED)
    };
    let replaced = state.nodes().filter(move |it| {
        it.hostname() == hostname && it.role() == NodeRole::Worker && is_awaited(it)
    });
    replaced.map(|node| {
        let status = NodeStatus {
            state: NodeState::Down.into(),
            message: "a new node has its hostname".to_owned(),
            ..NodeStatus::default()
        };
        let seen = NodeObservation {
            node_id: node.id.clone(),
            status: Some(status),
            description: None,
        };
        store_action::Action::NodeObservation(seen).into()
    })
}

/// Returns the check that [`swarm_identity::AuthorizeLayer`] runs on each request of a peer.
///
/// Removed nodes are rejected. A demoted manager has a worker's rights as soon as the demotion is
/// applied, regardless of its certificate. See [`swarm_store::State::effective_role`].
#[must_use]
pub fn admission(store: Arc<Store>) -> Check {
    Arc::new(move |peer: &PeerIdentity| {
        store
            .state()
            .effective_role(&peer.node_id, peer.role, peer.as_of)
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
    Status::unavailable("this manager has not initialized or joined a cluster yet")
}

impl Ca for CaService {
    async fn get_root_ca(
        &self,
        _: Request<GetRootCaRequest>,
    ) -> Result<Response<GetRootCaResponse>, Status> {
        // Read the local replica: the root must be available without a leader.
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
                    tracing::warn!(from, node = %peer.node_id, "certificate renewal refused: the node is not in the cluster");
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
                // Sign once before creating the node, so that an invalid request leaves no node
                // behind.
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
        let peer = caller.peer().ok_or_else(|| {
            Status::unauthenticated("only nodes can request a server certificate for Docker's API")
        })?;
        let request = request.into_inner();
        if request.names.len() > SERVER_NAMES_MAX {
            return Err(Status::invalid_argument(format!(
                "a node's certificate can have at most {SERVER_NAMES_MAX} names"
            )));
        }
        let state = self.consensus.read().await.map_err(read_status)?;
        let cluster = state.cluster().ok_or_else(no_cluster)?;
        let (refused, names) = request
            .names
            .into_iter()
            .partition(|name| belongs_to_other_node(name, &peer.node_id, &state));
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

/// Whether `name` is another node's hostname or address. A certificate for such a name could be
/// used to impersonate that node.
fn belongs_to_other_node(name: &str, node_id: &str, state: &State) -> bool {
    // Compare IP addresses in parsed form, because one address has several spellings.
    let same = |known: &str| match (known.parse::<IpAddr>(), name.parse::<IpAddr>()) {
        (Ok(known), Ok(name)) => known.to_canonical() == name.to_canonical(),
        _ => known.eq_ignore_ascii_case(name),
    };
    // "h2.example.com" also matches the hostname h2.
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

/// Whether the first DNS label of `known` equals `host`. Numeric labels (IP addresses) never match.
fn same_host(known: &str, host: &str) -> bool {
    let known = known.split('.').next().unwrap_or(known);
    !known.is_empty()
        && !known.bytes().all(|byte| byte.is_ascii_digit())
        && known.eq_ignore_ascii_case(host)
}

#[cfg(test)]
mod tests;
