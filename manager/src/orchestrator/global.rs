//! Orchestrates global services, which run one task on every eligible node.

use std::collections::HashMap;
use std::sync::Arc;

use swarm_proto::v1::{Node, NodeAvailability, Service, Task, TaskState, UpdateOrder};

use super::CREATE_MAX;
use super::dirty::config;
use super::enforcer::may_stay;
use super::slot::{Pass, Slot, SlotKey};
use super::view::{desire, is_shutting_down, is_wanted};
use crate::scheduler::platform_fits;

/// The tasks on nodes that new constraints exclude. The rolling update stops them.
#[derive(Default)]
pub(crate) struct Retiring<'a> {
    /// Those that are running or stopping.
    pub(crate) tasks: Vec<&'a Arc<Task>>,
    /// Whether the service would be left without a node.
    pub(crate) are_last: bool,
}

/// Keeps one task on each eligible node and none on the others.
pub(crate) fn decide<'a>(pass: &mut Pass<'a>) -> (Vec<Slot<'a>>, Retiring<'a>) {
    let mut by_node: HashMap<&str, Vec<&Arc<Task>>> = HashMap::new();
    for task in pass.state.tasks_of_service(&pass.service.id) {
        if task.slot != 0 && task.desired_state() != TaskState::Remove {
            // Remove a task that is left over from when the service was replicated.
            pass.decision.push(vec![desire(task, TaskState::Remove)]);
        } else if task.slot == 0 {
            by_node.entry(&task.node_id).or_default().push(task);
        }
    }
    let (mut slots, mut empty, mut retiring) = (Vec::new(), Vec::new(), Retiring::default());
    for node in pass.state.nodes() {
        let mut tasks = by_node.remove(node.id.as_str()).unwrap_or_default();
        let is_awaited = tasks
            .iter()
            .any(|task| pass.keeps(task) || (pass.is_stranded(task) && !pass.is_displaced(task)));
        if !(is_awaited || may_stay(node, &pass.constraints)) || !fits(node, pass.service) {
            retiring.tasks.extend(tasks.extract_if(.., |task| {
                task.state() == TaskState::Running && may_stay(node, &[]) && pass.is_displaced(task)
            }));
            stop(pass, &tasks);
            continue;
        }
        let place = SlotKey::Node(&node.id);
        let may_start = takes_new(node);
        let kept = tasks
            .iter()
            .any(|task| task.desired_state() != TaskState::Remove);
        if kept {
            slots.push(pass.settle(place, tasks, may_start));
        } else if may_start {
            empty.push((place, tasks));
        }
    }
    retiring.are_last = !retiring.tasks.is_empty() && slots.is_empty() && empty.is_empty();
    if config(pass.service).order() == UpdateOrder::StopFirst {
        empty.truncate(empty.len().saturating_sub(retiring.tasks.len()));
    }
    for (place, tasks) in empty.into_iter().take(CREATE_MAX) {
        slots.push(pass.fill(place, tasks));
    }
    // The remaining tasks belong to removed nodes.
    for tasks in by_node.into_values() {
        stop(pass, &tasks);
    }
    (slots, retiring)
}

fn stop(pass: &mut Pass<'_>, tasks: &[&Arc<Task>]) {
    for task in tasks.iter().filter(|task| is_wanted(task)) {
        pass.decision.push(vec![desire(task, TaskState::Shutdown)]);
    }
}

/// Whether the node accepts new tasks.
pub(crate) fn takes_new(node: &Node) -> bool {
    node.is_ready() && !is_shutting_down(node) && node.availability() == NodeAvailability::Active
}

/// Whether the node's platform matches the service's image, as far as is known.
pub(crate) fn fits(node: &Node, service: &Service) -> bool {
    let placement = service.placement();
    placement.is_none_or(|placement| platform_fits(node, &placement.platforms))
}
