//! Chooses the ports on which a new task without a health check must listen before it serves.

use swarm_proto::task_model::is_serving;
use swarm_proto::v1::{PredecessorPorts, Task};

use super::Pass;
use crate::orchestrator::members;

impl Pass<'_> {
    /// Returns the ports of the `predecessor`. If none are known, as for a slot's first task,
    /// returns those of another task that serves.
    pub(super) fn awaited_ports(&self, predecessor: Option<&Task>) -> Option<PredecessorPorts> {
        let (state, service) = (self.state, self.service);
        if service.is_job() {
            return None;
        }
        let spec = service.task_spec()?;
        let of_peer = || {
            let peers = state
                .tasks_of_service(&service.id)
                .filter(|task| is_serving(task) && predecessor.is_none_or(|it| it.id != task.id));
            let ports = peers
                .filter_map(|peer| peer.ports_for_successor(spec))
                .next()?;
            // Another slot may use other ports, so only the declared ones count.
            Some(PredecessorPorts {
                spec_changed: true,
                ..ports
            })
        };
        let own = predecessor.and_then(|it| it.ports_for_successor(spec));
        let ports = own.or_else(of_peer)?;
        Some(members::common_ports(state, service, ports))
    }
}
