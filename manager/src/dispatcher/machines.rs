//! Keeps a node's identity on one machine, although its data directory may have been copied.
//!
//! The machine that responds as the node keeps it. [`rules`] decides when a caller may be another
//! machine; the manager then probes the node's session, on whichever manager it is. Copies report
//! themselves repeatedly, so only the fact that two machines have run is stored.

pub(super) mod rules;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use swarm_identity::Caller;
use swarm_proto::NodeId;
use swarm_proto::actions::update;
use swarm_proto::liveness::RESTART_MAX;
use swarm_proto::v1::machines_server::{self, MachinesServer};
use swarm_proto::v1::{
    ClaimRequest, ClaimResponse, Departure, Node, NodeCopy, ReportCopyResponse, Transaction,
};
use swarm_store::Consensus;
use tokio::time::{Instant, timeout};
use tonic::{Request, Response, Status};

use self::rules::{Claimant, Suspicion};
use super::liveness::Liveness;
use super::relay::Relay;
use crate::clock::Clock;
use crate::orchestrator::node_down::down_since;
use crate::orchestrator::view::is_lost;

/// Timeout of a probe if the node has probably just changed its address. Its tasks are running, and
/// wait for their session.
const BRIEF_PROBE: Duration = Duration::from_millis(500);
/// Timeout of any other probe.
const PROBE: Duration = Duration::from_secs(2);
/// Limit to which distance extends a probe; shorter than an agent's timeout for registering.
const PROBE_MAX: Duration = Duration::from_secs(3);
/// How long a response waits for a divergence to be stored.
const WRITE_MAX: Duration = Duration::from_millis(500);
/// How long another machine waits for a node that neither responds nor is marked down, as without a
/// quorum.
const SILENCE_MAX: Duration = Duration::from_secs(10);
/// How long a machine is remembered after its last request; longer than an agent's backoff.
const MEMORY: Duration = Duration::from_secs(12);
/// Maximum number of other machines remembered for one node.
const CALLERS_MAX: usize = 16;
/// Maximum size of a request in bytes.
const MESSAGE_MAX: usize = 4 << 10;

/// The `Machines` gRPC service. Clones share their state.
#[derive(Clone)]
pub struct Machines {
    consensus: Arc<dyn Consensus>,
    clock: Clock,
    /// This manager's node.
    node_id: NodeId,
    boot_id: Arc<OnceLock<String>>,
    relay: Relay,
    liveness: Liveness,
    /// The other machines of each node, by node ID and address.
    callers: Arc<Mutex<BTreeMap<String, BTreeMap<String, Contact>>>>,
}

/// The recent requests of a machine that does not run its node.
struct Contact {
    last: Instant,
    /// When the machine first found the node unresponsive.
    silent_since: Option<Instant>,
    copy: Option<NodeCopy>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Verdict {
    Free,
    Undecided,
    Held,
}

impl Machines {
    pub(super) fn new(
        consensus: Arc<dyn Consensus>,
        clock: Clock,
        node_id: NodeId,
        relay: Relay,
        liveness: Liveness,
    ) -> Self {
        Self {
            consensus,
            clock,
            node_id,
            boot_id: Arc::default(),
            relay,
            liveness,
            callers: Arc::default(),
        }
    }

    pub(crate) fn service(&self) -> MachinesServer<Self> {
        MachinesServer::new(self.clone()).max_decoding_message_size(MESSAGE_MAX)
    }

    /// Sets the boot ID of this manager's machine. Only the first call has an effect.
    pub fn set_boot_id(&self, boot_id: &str) {
        self.boot_id.get_or_init(|| boot_id.to_owned());
    }

    /// Returns the copies of nodes that were recently reported to this manager.
    #[must_use]
    pub fn copies(&self) -> Vec<NodeCopy> {
        let callers = self.callers.lock();
        let contacts = callers.values().flat_map(BTreeMap::values);
        let recent = contacts.filter(|contact| contact.last.elapsed() < MEMORY);
        recent.filter_map(|contact| contact.copy.clone()).collect()
    }

    /// Lists a copy among [`Self::copies`] for the next seconds.
    pub fn record(&self, copy: &NodeCopy) {
        self.with_contact(&copy.node_id, &copy.addr, |contact| {
            contact.copy = Some(copy.clone());
            contact.silent_since = None;
        });
    }

    /// Calls `f` on a machine's entry. Returns `None` if the node has too many.
    fn with_contact<T>(
        &self,
        node_id: &str,
        addr: &str,
        f: impl FnOnce(&mut Contact) -> T,
    ) -> Option<T> {
        let mut callers = self.callers.lock();
        callers.retain(|_, contacts| {
            contacts.retain(|_, contact| contact.last.elapsed() < MEMORY);
            !contacts.is_empty()
        });
        let contacts = callers.entry(node_id.to_owned()).or_default();
        if contacts.len() >= CALLERS_MAX && !contacts.contains_key(addr) {
            return None;
        }
        let last = Instant::now();
        let new = Contact {
            last,
            silent_since: None,
            copy: None,
        };
        let contact = contacts.entry(addr.to_owned()).or_insert(new);
        contact.last = last;
        Some(f(contact))
    }

    /// Checks that the machine may open a session as `node`.
    pub(super) async fn admit(&self, node: &Node, claimant: &Claimant<'_>) -> Result<(), Status> {
        let holder = node.machine_addr();
        match self.judge(node, claimant).await {
            Verdict::Free => Ok(()),
            Verdict::Undecided => Err(Status::unavailable(format!(
                "this node last ran on the machine at {holder}; waiting to see whether that machine returns"
            ))),
            Verdict::Held => {
                // An older agent does not report itself.
                if claimant.machine.is_none() {
                    self.record(&NodeCopy {
                        node_id: node.id.clone(),
                        addr: claimant.addr.clone(),
                        ..NodeCopy::default()
                    });
                }
                Err(Status::already_exists(format!(
                    "this machine is a copy of the node that runs at {holder}: run `swarm leave --force` here, and join again"
                )))
            }
        }
    }

    /// Whether the claimant is this manager's machine; `None` if it claims another node.
    fn is_own_machine(&self, node: &Node, claimant: &Claimant<'_>) -> Option<bool> {
        let own = self.boot_id.get().filter(|_| node.id == *self.node_id)?;
        Some(claimant.machine.is_some_and(|it| it.boot_id == *own))
    }

    async fn judge(&self, node: &Node, claimant: &Claimant<'_>) -> Verdict {
        let suspicion = match self.is_own_machine(node, claimant) {
            Some(true) => return Verdict::Free,
            Some(false) => return Verdict::Held,
            None => claimant.suspicion(node),
        };
        if suspicion == Suspicion::None {
            return Verdict::Free;
        }
        let is_copy = self.with_contact(&node.id, &claimant.addr, |it| it.copy.is_some());
        let is_likely = suspicion == Suspicion::Strong || is_copy != Some(false);
        // An agent has one session at a time, so a session that responds is not the claimant's.
        let limit = if is_likely { PROBE } else { BRIEF_PROBE };
        let node_id = NodeId::from(&node.id);
        let limit = PROBE_MAX.min(limit + *self.liveness.allowance().borrow() / 2);
        // After a brief probe one machine or the other runs the node, so it is alive either way.
        let is_alive = !is_likely && !is_lost(node);
        let responds = tokio::select! {
            biased;
            opened = timeout(limit, self.relay.connect(&node_id)) => matches!(opened, Ok(Ok(_))),
            never = self.keep_alive(&node_id), if is_alive => never,
        };
        if responds {
            self.store_divergence(node, claimant).await;
            return Verdict::Held;
        }
        let is_free = self.with_contact(&node.id, &claimant.addr, |contact| {
            let silence = contact
                .silent_since
                .get_or_insert_with(Instant::now)
                .elapsed();
            let is_free = !is_likely || silence >= patience(node, (self.clock)());
            contact.copy.take_if(|_| is_free);
            is_free
        });
        if is_free.unwrap_or(is_lost(node)) {
            Verdict::Free
        } else {
            Verdict::Undecided
        }
    }

    /// Reports heartbeats for a node whose registration waits for a probe.
    async fn keep_alive(&self, node_id: &NodeId) -> ! {
        loop {
            self.liveness.opened(node_id);
            tokio::time::sleep(BRIEF_PROBE).await;
        }
    }

    /// Stores that a refused machine has been the node too. The node's version guards against
    /// concurrent changes; a failed write is repeated at the machine's next claim.
    async fn store_divergence(&self, node: &Node, claimant: &Claimant<'_>) {
        let Some(marked) = claimant.mark_diverged(node) else {
            return;
        };
        let transaction =
            Transaction::new(vec![update(marked)], self.node_id.as_str(), (self.clock)());
        let _ = timeout(WRITE_MAX, self.consensus.propose(transaction)).await;
    }

    /// Returns the caller's node and IP address.
    fn caller<T>(&self, request: &Request<T>) -> Result<(Arc<Node>, String), Status> {
        let (caller, state) = (Caller::of(request), self.consensus.store().state());
        let node = caller.peer().and_then(|peer| state.node(&peer.node_id));
        let node =
            node.ok_or_else(|| Status::not_found("this manager does not know the caller's node"))?;
        Ok((
            Arc::clone(node),
            ip_of(swarm_identity::remote_addr(request)),
        ))
    }
}

/// Returns how long another machine waits for a node that does not respond.
fn patience(node: &Node, now: Duration) -> Duration {
    // The containers of a swarmd that restarts still run and write.
    let restarts = node.departure() == Departure::Restart
        && down_since(node).is_some_and(|since| now < since + RESTART_MAX);
    match (restarts, is_lost(node)) {
        (true, _) => RESTART_MAX,
        (false, true) => Duration::ZERO,
        (false, false) => SILENCE_MAX,
    }
}

/// Formats the IP address of a connection's peer; empty if it is unknown.
pub(super) fn ip_of(remote: Option<SocketAddr>) -> String {
    remote.map_or_else(String::new, |remote| remote.ip().to_canonical().to_string())
}

impl machines_server::Machines for Machines {
    async fn claim(
        &self,
        request: Request<ClaimRequest>,
    ) -> Result<Response<ClaimResponse>, Status> {
        let (node, addr) = self.caller(&request)?;
        let claim = request.into_inner();
        let claimant = Claimant::new(claim.machine.as_ref(), addr, &claim.data_path_addr)?;
        if self.is_own_machine(&node, &claimant) == Some(true) {
            return Err(Status::failed_precondition(
                "a manager cannot confirm its own machine",
            ));
        }
        let verdict = self.judge(&node, &claimant).await;
        Ok(Response::new(ClaimResponse {
            held_by: match verdict {
                Verdict::Held => node.machine_addr().to_owned(),
                Verdict::Free | Verdict::Undecided => String::new(),
            },
            undecided: verdict == Verdict::Undecided,
            epoch: self.consensus.store().state().epoch(),
        }))
    }

    async fn report_copy(
        &self,
        request: Request<NodeCopy>,
    ) -> Result<Response<ReportCopyResponse>, Status> {
        let (node, addr) = self.caller(&request)?;
        self.record(&NodeCopy {
            node_id: node.id.clone(),
            addr,
            ..request.into_inner()
        });
        Ok(Response::new(ReportCopyResponse {}))
    }
}
