//! Store logic for nodes and their reported status and usage.

use std::sync::Arc;

use swarm_proto::NodeId;
use swarm_proto::v1::rejection::Code;
use swarm_proto::v1::{Node, NodeObservation, NodeState, Rejection, UsageReport};

use crate::draft::{Draft, Kind};
use crate::migrations::old_rules;
use crate::objects::after;
use crate::rejection::reject;
use crate::state::State;

impl Kind for Node {
    fn create(mut self, draft: &mut Draft) -> Result<(), Rejection> {
        draft.check_new(&self)?;
        strip_observations(&mut self);
        self.meta = draft.created_meta();
        // `role_since` revokes certificates issued before it, and a new node has none to revoke.
        self.role_since = 0;
        self.ingress = None;
        draft.attach_to_ingress(&mut self);
        draft.put(self);
        Ok(())
    }

    fn update(mut self, draft: &mut Draft) -> Result<(), Rejection> {
        let old = draft.get_checked::<Self>(&self.id, Some(self.version()))?;
        strip_observations(&mut self);
        let raft_id = |node: &Self| node.manager_status.as_ref().map(|status| status.raft_id);
        if self.manager_status.is_some() && raft_id(&self) != raft_id(&old) {
            let message = format!(
                "the raft ID of node {} is assigned by the cluster and cannot be set",
                self.id
            );
            return Err(reject(Code::Invalid, message));
        }
        let keeps_certificates =
            self.role == old.role || old_rules::has_unversioned_manager(&draft.state);
        self.role_since = if keeps_certificates {
            old.role_since
        } else {
            draft.index()
        };
        self.ingress.clone_from(&old.ingress);
        self.usage.clone_from(&old.usage);
        self.restricted_volumes.clone_from(&old.restricted_volumes);
        self.volumes_recorded |= old.volumes_recorded;
        self.meta = draft.updated_meta(&old.meta);
        draft.put(self);
        Ok(())
    }

    fn remove(draft: &mut Draft, id: &str, expected: u64) -> Result<(), Rejection> {
        draft.get_checked::<Self>(id, (expected != 0).then_some(expected))?;
        draft.delete::<Self>(id);
        draft.delete_containers_of(id);
        Ok(())
    }

    fn update_derived(draft: &mut Draft, old: Option<&Self>, new: Option<&Self>) {
        if let Some(node) = new.or(old) {
            let id = NodeId::from(&node.id);
            draft.state.ipam.index_routes(&id, old, new);
        }
        let attachment = |node: Option<&Self>| node.and_then(|node| node.ingress.clone());
        if let Some(left) = attachment(old).filter(|held| Some(held) != attachment(new).as_ref()) {
            for address in &left.addresses {
                draft.release_address(&left.network_id, address);
            }
        }
    }

    fn restore(self: Arc<Self>, state: &mut State) -> Result<(), String> {
        let id = NodeId::from(&self.id);
        state.ipam.index_routes(&id, None, Some(&self));
        state.insert_restored(self)
    }

    /// Matches nodes by hostname.
    fn named(state: &State, name: &str) -> Vec<String> {
        let named = |node: &&Arc<Self>| {
            let description = node.description.as_ref();
            description.is_some_and(|description| description.hostname == name)
        };
        let found = state.nodes().filter(named);
        found.map(|node| node.id.clone()).collect()
    }
}

impl State {
    /// Returns a node by its full ID.
    #[must_use]
    pub fn node(&self, id: &str) -> Option<&Arc<Node>> {
        self.objects.nodes.get(id)
    }

    /// Returns a node's hostname, or `id` if the node or its hostname is unknown.
    #[must_use]
    pub fn hostname_of<'a>(&'a self, id: &'a str) -> &'a str {
        self.node(id).map_or(id, |node| node.hostname())
    }

    /// Returns all nodes in ID order.
    pub fn nodes(&self) -> impl Iterator<Item = &Arc<Node>> {
        self.objects.nodes.values()
    }

    /// Returns the nodes whose IDs sort after `id`, in ID order.
    pub fn nodes_after(&self, id: &str) -> impl Iterator<Item = &Arc<Node>> + use<'_> {
        after(&self.objects.nodes, id)
    }
}

impl Draft {
    /// Stores a node's resource usage without creating an event or a new node version. Reports are
    /// frequent, and new versions would make concurrent node updates fail as out of sequence.
    pub(crate) fn record_usage(&mut self, report: &UsageReport) {
        if let Some(node) = self.state.objects.nodes.get_mut(report.node_id.as_str()) {
            Arc::make_mut(node).usage.clone_from(&report.usage);
        }
    }

    pub(crate) fn observe(&mut self, seen: &NodeObservation) -> Result<(), Rejection> {
        // Ignore a removed node, so that the other reports in the transaction still apply.
        let Some(old) = self.state.node(&seen.node_id).cloned() else {
            return Ok(());
        };
        let mut new = (*old).clone();
        if let Some(status) = &seen.status {
            let merged = new.status.get_or_insert_default();
            if status.state() != NodeState::Unknown {
                merged.state = status.state;
                // The message explains the node's state, so replace the two together.
                merged.message.clone_from(&status.message);
            }
            if !status.addr.is_empty() {
                merged.addr.clone_from(&status.addr);
            }
        }
        if let Some(description) = &seen.description {
            new.description = Some(description.clone());
            new.volumes_recorded &= !old_rules::ignores_volume_records(description);
        }
        if new != *old {
            new.meta = self.updated_meta(&old.meta);
            self.put(new);
        }
        Ok(())
    }
}

/// Clears the manager's leader and reachability fields, which are computed on read, not stored.
fn strip_observations(node: &mut Node) {
    if let Some(status) = &mut node.manager_status {
        status.leader = false;
        status.reachability = 0;
    }
}
