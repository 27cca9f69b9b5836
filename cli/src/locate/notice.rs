//! Says that a command uses only one task of a service.

use swarm_proto::v1::{Filters, ListServicesRequest};

use super::select::Candidate;
use crate::daemon::Daemon;
use crate::engine::Target;
use crate::node_choice::HINT_TIMEOUT;
use crate::output;

/// The command that shows all tasks of a service.
#[derive(Clone, Copy, Debug)]
pub enum Overview {
    /// `service logs`
    Logs,
    /// `service ps`
    Tasks,
}

/// Prints the notice unless `task` is the only one of its service. `found` is the number of tasks
/// that the search has found, which leaves out those that fail or are on other nodes.
pub async fn print(task: &Candidate, found: usize, overview: Overview, target: &Target) {
    let Candidate { name, service, .. } = task;
    let remedy = match overview {
        Overview::Logs => format!("`swarm service logs {service}` shows all"),
        Overview::Tasks => format!("`swarm service ps {service}` lists all"),
    };
    let has_several = if found > 1 {
        Some(true)
    } else {
        let asked = tokio::time::timeout(HINT_TIMEOUT, has_several_tasks(service, target));
        asked.await.ok().flatten()
    };
    match has_several {
        Some(true) => output::warn(&format!(
            "Using {name}, one of several tasks of service {service}: {remedy}."
        )),
        Some(false) => {}
        None => output::warn(&format!(
            "Using {name}; other nodes may run more tasks of service {service}: on a manager, {remedy}."
        )),
    }
}

/// Asks the connected manager, which needs no quorum for this. Returns `None` on a worker.
async fn has_several_tasks(service: &str, target: &Target) -> Option<bool> {
    let request = ListServicesRequest {
        filters: Some(Filters {
            names: vec![service.to_owned()],
            ..Filters::default()
        }),
        with_status: true,
        allow_stale: true,
        ..ListServicesRequest::default()
    };
    let daemon = Daemon::connect(target).await.ok()?;
    let services = daemon.services(request).await.ok()?;
    let named = services.into_iter().find(|it| it.name() == service);
    let status = named.and_then(|it| it.status).unwrap_or_default();
    Some(status.desired_tasks.max(status.running_tasks) + status.completed_tasks > 1)
}
