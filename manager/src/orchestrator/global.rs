//! Orchestrates global services, which run one task on every eligible node.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use swarm_proto::v1::{Node, NodeAvailability, Service, Task, TaskState, UpdateOrder};

use super::CREATE_MAX;
use super::enforcer::{constraints, may_stay, meets, previous_constraints};
use super::slot::{Pass, Slot, SlotKey};
use super::view::{desire, is_serving, is_shutting_down, is_wanted};
use crate::scheduler::platform_fits;

/// The tasks on nodes that new constraints exclude. The rolling update stops them.
#[derive(Default)]
pub(crate) struct Retiring<'a> {
    /// Those that are running or stopping.
    pub(crate) tasks: Vec<&'a Arc<Task>>,
    /// Whether the service would be left without a node.
    pub(crate) are_last: bool,
    /// In stop-first order, the IDs of added nodes whose tasks are prepared, but start only when
    /// one of `tasks` has stopped.
    standby: HashSet<&'a str>,
}

impl Retiring<'_> {
    /// Whether the slot's task waits for one of these tasks to stop.
    pub(crate) fn delays(&self, slot: &Slot<'_>) -> bool {
        matches!(slot.place, SlotKey::Node(id) if self.standby.contains(id))
            && slot.is_in_progress()
    }

    /// Returns how many tasks may be stopping, given the successors that are prepared.
    pub(crate) fn replaceable(&self, slots: &[Slot<'_>]) -> usize {
        let (prepared, others): (Vec<_>, Vec<_>) = slots
            .iter()
            .filter(|slot| self.delays(slot))
            .partition(|slot| {
                slot.clean
                    .is_some_and(|task| task.state() == TaskState::Ready)
            });
        if others.is_empty() {
            self.tasks.len()
        } else {
            prepared.len()
        }
    }
}

/// An eligible node with the service's tasks on it.
type Eligible<'a> = (&'a Node, Vec<&'a Arc<Task>>);

/// Whether the update may have stopped tasks on the nodes that it excludes.
fn has_successor(pass: &Pass<'_>) -> bool {
    let (state, service) = (pass.state, pass.service);
    match service.rollout_config().order() {
        UpdateOrder::StartFirst => state
            .tasks_of_service(&service.id)
            .any(|task| task.spec_version == service.spec_version && is_serving(task)),
        UpdateOrder::StopFirst => state.nodes().any(|node| meets(node, &pass.constraints)),
    }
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
    let (mut eligible, mut retiring) = (Vec::new(), Retiring::default());
    let has_successor = has_successor(pass);
    for node in pass.state.nodes() {
        let mut tasks = by_node.remove(node.id.as_str()).unwrap_or_default();
        if is_excluded_but_kept(pass, node)
            && (!has_successor || tasks.iter().any(|it| is_wanted(it)))
        {
            retiring.tasks.extend(tasks.first());
            pass.settle(SlotKey::Node(&node.id), tasks, takes_new(node));
            continue;
        }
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
        eligible.push((&**node, tasks));
    }
    retiring.standby = standby_nodes(pass.service, &eligible, retiring.tasks.len());
    let (mut slots, mut created) = (Vec::new(), 0);
    for (node, tasks) in eligible {
        let (place, may_start) = (SlotKey::Node(&node.id), takes_new(node));
        pass.prepares_only = retiring.standby.contains(node.id.as_str());
        if tasks
            .iter()
            .any(|task| task.desired_state() != TaskState::Remove)
        {
            slots.push(pass.settle(place, tasks, may_start));
        } else if may_start && created < CREATE_MAX {
            created += 1;
            slots.push(pass.fill(place, tasks));
        }
    }
    pass.prepares_only = false;
    retiring.are_last = !retiring.tasks.is_empty() && slots.is_empty();
    // The remaining tasks belong to removed nodes.
    for tasks in by_node.into_values() {
        stop(pass, &tasks);
    }
    (slots, retiring)
}

/// Whether only the constraints of a paused update exclude the node, so that its old version stays.
fn is_excluded_but_kept<'a>(pass: &Pass<'a>, node: &'a Node) -> bool {
    pass.earlier_version(SlotKey::Node(&node.id))
        .is_some_and(|earlier| {
            !meets(node, &pass.constraints) && meets(node, &constraints(earlier.placement()))
        })
}

/// Chooses an added node for each of the `retiring` tasks. Prepared tasks are the first to start.
fn standby_nodes<'a>(
    service: &Service,
    eligible: &[Eligible<'a>],
    retiring: usize,
) -> HashSet<&'a str> {
    if retiring == 0 || service.rollout_config().order() != UpdateOrder::StopFirst {
        return HashSet::new();
    }
    let previous = previous_constraints(service);
    let was_started = |task: &Task| {
        if is_wanted(task) {
            task.desired_state() == TaskState::Running
        } else {
            task.spec_version == service.spec_version
        }
    };
    let mut added = Vec::from_iter(eligible.iter().filter(|(node, tasks)| {
        let is_new =
            tasks.iter().all(|task| task.running_since.is_none()) || !meets(node, &previous);
        is_new && takes_new(node) && !tasks.iter().any(|task| was_started(task))
    }));
    added.sort_by_key(|(_, tasks)| tasks.iter().any(|task| task.state() == TaskState::Ready));
    added
        .into_iter()
        .take(retiring)
        .map(|&(node, _)| node.id.as_str())
        .collect()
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
