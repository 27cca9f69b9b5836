//! Chooses the ports on which a new task without a health check must listen before it serves.

use swarm_proto::level;
use swarm_proto::task_model::is_serving;
use swarm_proto::v1::{PredecessorPorts, Task};

use super::Pass;
use crate::orchestrator::members;

impl Pass<'_> {
    /// Returns the ports of the `predecessor`. A slot's first task has none, and takes after a
    /// serving task of its service instead.
    pub(super) fn awaited_ports(&self, predecessor: Option<&Task>) -> Option<PredecessorPorts> {
        let (state, service) = (self.state, self.service);
        if service.is_job() || state.feature_level() < level::SERVING {
            return None;
        }
        let spec = service.task_spec()?;
        let ports = if let Some(predecessor) = predecessor {
            predecessor.ports_for_successor(spec)?
        } else {
            let mut tasks = state.tasks_of_service(&service.id);
            let peer = tasks.find(|task| is_serving(task))?;
            // Another slot may use other ports, so only the declared ones count.
            PredecessorPorts {
                spec_changed: true,
                ..peer.ports_for_successor(spec)?
            }
        };
        Some(members::common_ports(state, service, ports))
    }
}
