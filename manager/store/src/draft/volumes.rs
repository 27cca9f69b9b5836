//! Records each node's restricted volumes: those that are admin-only or have an admin-chosen owner.

use std::sync::Arc;

use swarm_proto::v1::UsageReport;

use super::Draft;

impl Draft {
    /// Replaces the node's list of restricted volumes. Creates no new node version and no event.
    pub(crate) fn record_restricted_volumes(&mut self, report: &UsageReport) {
        if let Some(node) = self.state.objects.nodes.get_mut(report.node_id.as_str()) {
            let known = &mut Arc::make_mut(node).restricted_volumes;
            known.clone_from(&report.restricted_volumes);
        }
    }
}
