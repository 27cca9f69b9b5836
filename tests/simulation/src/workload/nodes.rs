//! The simulated administrator, which changes and removes nodes.

use swarm_proto::v1::{
    ListNodesRequest, Node, NodeAvailability, NodeRole, NodeSpec, RemoveNodeRequest,
    UpdateNodeRequest,
};

use super::{Client, DONE, Outcome};
use crate::units::SECOND;
use crate::{check, scenario, updates, world};

impl Client {
    /// Acts as the administrator: changes roles and availability, and removes stale nodes.
    pub async fn administer(mut self) {
        loop {
            let healing = scenario::healing();
            let outcome =
                self.call(|mut client| async move {
                    client.list_nodes(ListNodesRequest::default()).await
                })
                .await;
            if let Outcome::Done(list) = outcome {
                let busy = self.remove_stale_nodes(&list.nodes).await;
                self.remove_worker(&list.nodes).await;
                if healing {
                    // A drain during the update phase lasts until its end.
                    let open = updates::ledger::is_active() || self.activate(&list.nodes).await;
                    let done = !open && !busy;
                    DONE.with(|known| known.borrow_mut().insert(self.name.clone(), done));
                } else if !busy {
                    self.change_node(&list.nodes).await;
                }
            }
            let pause = if healing { SECOND } else { 2 * SECOND };
            let pause = self.rng.around(pause);
            world::sleep(pause).await;
        }
    }

    /// Demotes and removes nodes whose machine has rejoined under a new ID. Returns whether any
    /// exist.
    async fn remove_stale_nodes(&mut self, nodes: &[Node]) -> bool {
        let Some(state) = check::newest() else {
            return false;
        };
        let stale = scenario::stale(&state);
        for node in &stale {
            let Some(listed) = nodes.iter().find(|listed| listed.id == node.id) else {
                continue;
            };
            let spec = listed.spec.clone().unwrap_or_default();
            if spec.desired_role() == NodeRole::Manager {
                let spec = NodeSpec {
                    desired_role: NodeRole::Worker.into(),
                    ..spec
                };
                self.update_node(listed, spec).await;
            } else {
                let request = RemoveNodeRequest {
                    r#ref: listed.id.clone(),
                    force: true,
                };
                self.write(|mut client| async move { client.remove_node(request).await })
                    .await;
            }
        }
        !stale.is_empty()
    }

    /// Removes the running worker that the scenario selected, if any.
    pub(super) async fn remove_worker(&mut self, nodes: &[Node]) {
        let Some(id) = scenario::node_to_remove() else {
            return;
        };
        let worker = nodes.iter().find(|node| {
            let spec = node.spec.as_ref();
            node.id == id && spec.is_some_and(|spec| spec.desired_role() == NodeRole::Worker)
        });
        if worker.is_some() {
            let request = RemoveNodeRequest {
                r#ref: id,
                force: true,
            };
            self.write(|mut client| async move { client.remove_node(request).await })
                .await;
        }
    }

    pub(super) async fn update_node(&mut self, node: &Node, spec: NodeSpec) {
        let version = node.meta.as_ref().and_then(|meta| meta.version.as_ref());
        let request = UpdateNodeRequest {
            node_id: node.id.clone(),
            version: version.map_or(0, |version| version.index),
            spec: Some(spec),
        };
        self.write(|mut client| async move { client.update_node(request).await })
            .await;
    }

    /// Sets all nodes to active, and returns whether any was not.
    pub(super) async fn activate(&mut self, nodes: &[Node]) -> bool {
        let mut open = false;
        for node in nodes {
            let spec = node.spec.clone().unwrap_or_default();
            if spec.availability() != NodeAvailability::Active {
                open = true;
                let spec = NodeSpec {
                    availability: NodeAvailability::Active.into(),
                    ..spec
                };
                self.update_node(node, spec).await;
            }
        }
        open
    }

    async fn change_node(&mut self, nodes: &[Node]) {
        let Some(node) = self.rng.pick(nodes).cloned() else {
            return;
        };
        let mut spec = node.spec.clone().unwrap_or_default();
        let managers = nodes.iter().filter(|node| {
            let spec = node.spec.as_ref();
            spec.is_some_and(|spec| spec.desired_role() == NodeRole::Manager)
        });
        let managers = managers.count();
        match self.rng.below(100) {
            0..40 => {
                let all = [
                    NodeAvailability::Active,
                    NodeAvailability::Active,
                    NodeAvailability::Pause,
                    NodeAvailability::Drain,
                ];
                let chosen = self.rng.pick(&all).copied().unwrap_or_default();
                spec.set_availability(chosen);
            }
            40..55 => {
                let value = self.rng.below(3).to_string();
                let annotations = spec.annotations.get_or_insert_default();
                annotations.labels.insert("zone".to_owned(), value);
            }
            55..75 if spec.desired_role() == NodeRole::Worker && managers < 5 => {
                spec.set_desired_role(NodeRole::Manager);
            }
            75..95 if spec.desired_role() == NodeRole::Manager && managers > 3 => {
                spec.set_desired_role(NodeRole::Worker);
            }
            _ => return,
        }
        self.update_node(&node, spec).await;
    }
}
