//! Validates and stores the description that an agent sends of its node.

use std::sync::atomic::Ordering;

use prost::Message as _;
use swarm_proto::level::Gate;
use swarm_proto::v1::{Departure, NodeDescription, NodeObservation, NodeStatus, store_action};
use swarm_store::State;
use tonic::Status;

use super::Session;
use crate::dispatcher::intake::Report;
use crate::dispatcher::machines::ip_of;
use crate::dispatcher::machines::rules::{Claimant, Tenure};
use crate::orchestrator::view::is_lost;
use crate::scheduler::constraint::same;

/// Maximum encoded size of a node description.
const DESCRIPTION_MAX: usize = 256 << 10;

impl Session {
    fn claimant<'a>(&self, described: &'a NodeDescription) -> Result<Claimant<'a>, Status> {
        Claimant::new(
            described.machine.as_ref(),
            ip_of(self.remote),
            &described.data_path_addr,
        )
    }

    /// Fails while the node may be running on another machine than the described one.
    pub(super) async fn admit_machine(
        &self,
        state: &State,
        described: &NodeDescription,
    ) -> Result<(), Status> {
        let claimant = self.claimant(described)?;
        if let Some(node) = state.node(&self.node_id) {
            self.sessions.machines.admit(node, &claimant).await?;
            *self.tenure.lock() = Tenure::new(node, &claimant);
        }
        // The agent may have given up during a probe, and opened a session that this one would end.
        if self.outbound.is_closed() {
            Err(Status::cancelled("the agent has closed the connection"))
        } else {
            Ok(())
        }
    }

    /// Whether another machine has registered as the node since this session began.
    pub(super) fn is_displaced(&self) -> bool {
        let state = self.store_state();
        state
            .node(&self.node_id)
            .is_some_and(|node| self.tenure.lock().is_over(node))
    }

    /// Whether another node has this WireGuard public key. Accepting a duplicate would cut off that
    /// node's traffic.
    fn is_key_taken(&self, state: &State, key: &[u8]) -> bool {
        let others = state.nodes().filter(|node| node.id != *self.node_id);
        !key.is_empty()
            && others
                .filter_map(|node| node.description.as_ref())
                .any(|known| known.tunnel_key == key)
    }

    /// If another node already has the hostname `wanted`, returns this node's stored hostname to
    /// keep instead. Allowing the rename would let this node match the other's placement
    /// constraints and so receive its tasks and secrets.
    fn refuse_rename(&self, state: &State, wanted: &str) -> Option<String> {
        let recorded = &state.node(&self.node_id)?.description.as_ref()?.hostname;
        let mut others = state.nodes().filter(|node| node.id != *self.node_id);
        (!same(recorded, wanted) && others.any(|node| same(node.hostname(), wanted)))
            .then(|| recorded.clone())
    }

    /// Waits until a node that announced its departure is Ready again, and returns the description
    /// that ends the announcement. Otherwise that would also excuse the node's next failure.
    pub(super) async fn description_after_return(&self) -> Option<Box<NodeDescription>> {
        if !self.is_returning.load(Ordering::Relaxed) {
            return std::future::pending().await;
        }
        let store = self.sessions.consensus.store();
        let mut state = store.state();
        while state.node(&self.node_id).is_some_and(|node| is_lost(node)) {
            state = store.wait_for(state.index() + 1).await;
        }
        self.is_returning.store(false, Ordering::Relaxed);
        let whole = self.withheld.lock().take();
        whole.filter(|_| !self.is_displaced())
    }

    /// Submits the node's description and address for writing, if they changed.
    pub(super) async fn describe(
        &self,
        state: &State,
        mut described: NodeDescription,
    ) -> Result<(), Status> {
        if described.encoded_len() > DESCRIPTION_MAX {
            return Err(Status::invalid_argument(format!(
                "the description of the node has {} bytes, more than the limit of {DESCRIPTION_MAX}",
                described.encoded_len()
            )));
        }
        // A manager of the previous release would drop the field, and its replica would diverge.
        let has_relay_needs = state.allows(Gate::RelayNeeds).is_ok();
        let is_partial = described.needs_relay && !has_relay_needs;
        *self.withheld.lock() = is_partial.then(|| Box::new(described.clone()));
        let recorded = state
            .node(&self.node_id)
            .and_then(|node| node.description.as_ref());
        let mut kept_name = self.refuse_rename(state, &described.hostname);
        if kept_name.is_none() && recorded.is_some_and(|old| old.hostname != described.hostname) {
            // Check again with a linearizable read: this replica may not know yet that another node
            // has the hostname.
            let newest = self.newest_state().await?;
            kept_name = self.refuse_rename(&newest, &described.hostname);
        }
        if let Some(name) = kept_name {
            *self.withheld.lock() = Some(Box::new(described.clone()));
            let wanted = std::mem::replace(&mut described.hostname, name);
            described.problems.push(format!(
                "its new hostname {wanted:?} is refused because another node has it: rename this host, or \
                 remove the other node with `swarm node rm`"
            ));
        }
        if self.is_key_taken(state, &described.tunnel_key) {
            described.tunnel_key.clear();
        }
        described.needs_relay &= has_relay_needs;
        // Keep the announcement until the node is Ready, or its slots would stop waiting for it.
        if let Some(node) = state.node(&self.node_id)
            && is_lost(node)
            && node.departure() != Departure::None
        {
            self.withheld
                .lock()
                .get_or_insert_with(|| Box::new(described.clone()));
            described.set_departure(node.departure());
            self.is_returning.store(true, Ordering::Relaxed);
        }

        let addr = ip_of(self.remote);
        let known = state.node(&self.node_id);
        described.machine = match known {
            Some(node) => self.claimant(&described)?.to_record(node),
            None => None,
        };
        let known_addr = known.and_then(|node| Some(node.status.as_ref()?.addr.as_str()));
        let same_addr = addr.is_empty() || known_addr == Some(addr.as_str());
        if same_addr && known.and_then(|node| node.description.as_ref()) == Some(&described) {
            return Ok(());
        }
        let seen = NodeObservation {
            node_id: self.node_id.to_string(),
            // Only the leader sets the node's state; see `liveness`.
            status: Some(NodeStatus {
                addr,
                ..NodeStatus::default()
            }),
            description: Some(described),
        };
        let action = store_action::Action::NodeObservation(seen);
        let report = Report {
            actions: vec![action.into()],
            ack: None,
        };
        self.sessions.intake.put(report).await
    }
}
