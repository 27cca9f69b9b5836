//! Waits for the agent's session with a manager, so that `init`, `join` and recovery report success
//! only for a node that can run tasks.

use std::sync::Arc;

use swarm_agent::session::SessionState;
use swarm_proto::v1::{Network, NodeRole, ObjectKind};
use swarm_store::{Consensus as _, State};
use tokio::sync::watch;
use tonic::Status;

use super::{Node, not_in_swarm};
use crate::member::Membership;
use crate::timing::{CONNECT_TIMEOUT, RECORD_TIMEOUT};

/// The agent's attempts to connect, which can be awaited without the membership lock.
struct Attempts {
    session: watch::Receiver<SessionState>,
    /// Advice for a manager that does not listen at its advertised address.
    mismatch: Option<String>,
    /// Whether the node knows no manager but its own.
    is_alone: bool,
}

impl Attempts {
    fn of(member: &Membership) -> Self {
        let settings = &member.location.settings;
        let is_manager = member.identity.role() == NodeRole::Manager;
        let is_mismatch = is_manager && !settings.listens_at(member.location.local_manager);
        let mismatch = is_mismatch.then(|| {
            format!(
                "this node advertises {} but listens on {}: make --advertise-addr and \
                 --listen-addr agree",
                settings.advertise_addr, settings.listen_addr
            )
        });
        Self {
            session: member.agent.session(),
            mismatch,
            is_alone: settings.remotes.is_empty(),
        }
    }

    /// Returns once there is a session and the node is Ready. Fails with the cause and a remedy.
    async fn outcome(&mut self) -> Result<(), String> {
        // With a mismatch, the first failure shows that nothing forwards the advertised address.
        let is_first_final = self.mismatch.is_some() && self.is_alone;
        let is_decided = |state: &SessionState| {
            state.manager.is_some()
                || state.is_removed
                || (is_first_final && state.last_error.is_some())
        };
        let _ = tokio::time::timeout(CONNECT_TIMEOUT, self.session.wait_for(is_decided)).await;
        if self.session.borrow().manager.is_some() {
            let is_ready = |state: &SessionState| state.node().is_some_and(|node| node.is_ready());
            let _ = tokio::time::timeout(RECORD_TIMEOUT, self.session.wait_for(is_ready)).await;
            return Ok(());
        }
        let state = self.session.borrow();
        let cause = state
            .last_error
            .as_deref()
            .unwrap_or("no manager responded in time");
        let remedy = match &self.mismatch {
            _ if state.is_removed => "after that, join again",
            Some(advice) => advice,
            None => "check that the managers have a quorum, and that no firewall blocks their port",
        };
        Err(format!(
            "this node's agent cannot connect to a manager ({cause}); {remedy}"
        ))
    }
}

impl Node {
    /// Stores the membership of a node that has just created a swarm, and waits for its agent. If
    /// that does not connect, leaves an unused swarm again, so that the command can be repeated.
    pub(super) async fn confirm_init(
        &self,
        slot: &mut Option<Membership>,
        member: Membership,
    ) -> Result<(), Status> {
        let member = slot.insert(member);
        let Err(failure) = Attempts::of(member).outcome().await else {
            return Ok(());
        };
        // The manager has served requests meanwhile, and leaving would erase what they created.
        let is_unused = member.query_manager(|manager| is_unused(&manager.raft().store().state()));
        if is_unused.await != Some(true) {
            return Err(still_trying(&failure));
        }
        self.depart(slot).await?;
        Err(Status::unavailable(format!(
            "{failure}. This node is not part of a swarm; the command can be repeated"
        )))
    }

    /// Waits for the agent of a node that stays a member in any case, because the cluster has
    /// recorded it or may need it for a quorum. The caller must not hold the membership lock.
    pub(super) async fn confirm_connection(&self) -> Result<(), Status> {
        loop {
            let attempts = self.member.read().await.as_ref().map(Attempts::of);
            let mut attempts = attempts.ok_or_else(not_in_swarm)?;
            match attempts.outcome().await {
                Ok(()) => return Ok(()),
                // The node's components have restarted, for example after an address change.
                Err(_) if self.has_other_agent(&attempts).await => {}
                Err(failure) => return Err(still_trying(&failure)),
            }
        }
    }

    async fn has_other_agent(&self, attempts: &Attempts) -> bool {
        let member = self.member.read().await;
        member
            .as_ref()
            .is_some_and(|member| !member.agent.session().same_channel(&attempts.session))
    }
}

/// Whether the state has no other node, and no service, network, container, secret or config of a
/// user.
fn is_unused(state: &State) -> bool {
    use ObjectKind::{ClusterContainer, Config, Secret, Service};
    let is_empty = |kind| state.objects_of(kind).next().is_none();
    let is_ingress = |network: &Arc<Network>| network.is(|spec| spec.ingress);
    state.nodes().count() == 1
        && state.networks().all(is_ingress)
        && [Service, ClusterContainer, Secret, Config]
            .into_iter()
            .all(is_empty)
}

fn still_trying(failure: &str) -> Status {
    Status::unavailable(format!(
        "{failure}. The command has taken effect, and the agent keeps trying: `swarm info` shows its \
         state, and `swarm node set-address` changes this node's addresses"
    ))
}
