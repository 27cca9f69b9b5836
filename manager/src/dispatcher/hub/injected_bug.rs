//! The code of a deliberately injected bug (`docs/internals/bug-injection.md`).

use swarm_proto::NodeId;
use swarm_proto::v1::assignment_change::Change as Kind;
use swarm_proto::v1::{AssignmentChange, EndpointKey};

use super::{Registry, Subscriber, Update};

impl Registry {
    /// Makes all other sessions delete the endpoints of a node.
    pub(super) fn delete_endpoints(&mut self, node_id: &NodeId, lost: Option<Subscriber>) {
        let networks = lost.iter().flat_map(|entry| entry.set.networks());
        for network in networks.cloned().collect::<Vec<_>>() {
            let on_node = self
                .state
                .tasks_on_network(&network)
                .filter(|task| task.node_id == **node_id);
            let rows: Vec<AssignmentChange> = on_node
                .map(|task| AssignmentChange {
                    change: Some(Kind::RemoveEndpoint(EndpointKey {
                        network_id: network.to_string(),
                        task_id: task.id.clone(),
                    })),
                })
                .collect();
            let holders = self.holders.get(&network).cloned().unwrap_or_default();
            for holder in holders {
                let Some(revision) = self.sessions.get(&holder).map(|entry| entry.revision) else {
                    continue;
                };
                let update = Update::Assignments {
                    applies_to: Some(revision),
                    results_in: revision,
                    shared: Vec::new(),
                    own: rows.clone(),
                };
                self.send(&holder, update);
            }
        }
    }
}
