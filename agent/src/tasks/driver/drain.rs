//! The step that drains a task's connections before its container stops.

use swarm_network::Routed;
use swarm_proto::v1::{EndpointEntry, Task};
use swarm_sys::owner::Owner;
use tokio::time::Instant;

use super::Deps;
use crate::assignments::state::networks_of;
use crate::assignments::tables::Programmed;
use crate::tasks::spec::stop_grace;

/// Waits until the task's connections have ended. `on_wait` gets their number if that takes long.
pub(super) async fn drain(
    deps: &Deps,
    owner: &Owner,
    task: &Task,
    on_wait: &(dyn Fn(usize) + Sync),
) {
    let (grace, began) = (stop_grace(task), Instant::now());
    let mut programmed = deps.programmed.clone();
    let alone = async {
        let is_other = |row: &EndpointEntry| {
            row.ready && row.service_id == task.service_id && row.task_id != task.id
        };
        let tables = programmed
            .wait_for(|tables| !rows(tables, task).any(is_other))
            .await
            .ok()?;
        Some(routed(&tables, task))
    };
    let routed = tokio::select! {
        biased;
        Some(routed) = alone => routed,
        () = deps.dataplane.drain_sandbox(owner, grace, on_wait) => return,
    };
    let rest = grace.saturating_sub(began.elapsed());
    deps.dataplane
        .drain_last_backend(owner, rest, &routed, on_wait)
        .await;
}

fn rows<'a>(tables: &'a Programmed, task: &Task) -> impl Iterator<Item = &'a EndpointEntry> {
    let views = networks_of(task)
        .into_iter()
        .filter_map(|id| tables.networks.get(&id));
    views
        .flat_map(|view| view.endpoints.values())
        .map(|row| &**row)
}

fn routed(tables: &Programmed, task: &Task) -> Routed {
    let routes = task.endpoint.iter().flat_map(|endpoint| &endpoint.routes);
    Routed {
        proxies: rows(tables, task)
            .filter(|row| row.is_node())
            .flat_map(EndpointEntry::addrs)
            .collect(),
        ports: routes
            .filter_map(|route| route.task_port()?.try_into().ok())
            .collect(),
    }
}
