//! Estimates how many tasks of a service each node can hold. Pure.

use std::collections::BTreeMap;

use swarm_proto::v1::{Service, TaskState};
use swarm_store::State;

use super::filter::reserved;
use super::load::capacity;
use super::volume_affinity::next_task;
use crate::orchestrator::view::has_ended;

/// Returns how many of the service's tasks fit beside the CPU and memory reservations of other
/// services, by node ID. The map is empty if the service reserves neither.
pub(crate) fn by_node<'a>(state: &'a State, service: &Service) -> BTreeMap<&'a str, i64> {
    let each = reserved(&next_task(service, 0));
    if each == (0, 0) {
        return BTreeMap::new();
    }
    let fitting = |free: i64, needed: i64| free.checked_div(needed).unwrap_or(i64::MAX);
    let counts = state.nodes().map(|node| {
        let others = state.tasks_on_node(&node.id).filter(|task| {
            task.service_id != service.id && task.state() >= TaskState::Assigned && !has_ended(task)
        });
        let (cpus, memory) = others.fold(capacity(Some(&**node)), |free, task| {
            let taken = reserved(task);
            (
                free.0.saturating_sub(taken.0),
                free.1.saturating_sub(taken.1),
            )
        });
        (
            node.id.as_str(),
            fitting(cpus, each.0).min(fitting(memory, each.1)),
        )
    });
    counts.collect()
}
