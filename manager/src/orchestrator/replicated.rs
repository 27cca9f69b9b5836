//! Orchestrates replicated services.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use swarm_proto::v1::{Task, TaskState};
use swarm_store::State;

use super::slot::{Pass, Slot, SlotKey};
use super::view::{desire, give_up, is_live, is_serving, on_lost_node};
use super::{CREATE_MAX, Decision, slot_data};

/// Brings the service to `replicas` slots. New ones take the lowest free numbers, except that a
/// service without slots resumes with those whose volumes it used last.
pub(crate) fn decide<'a>(pass: &mut Pass<'a>, replicas: u64) -> Vec<Slot<'a>> {
    let mut slots: BTreeMap<u64, Vec<&Arc<Task>>> = BTreeMap::new();
    let mut leaving: HashMap<u64, Vec<&Arc<Task>>> = HashMap::new();
    for task in pass.state.tasks_of_service(&pass.service.id) {
        if task.desired_state() == TaskState::Remove {
            leaving.entry(task.slot).or_default().push(task);
        } else if task.slot == 0 {
            // Remove a task that is left over from when the service was global.
            pass.decision.push(vec![desire(task, TaskState::Remove)]);
        } else {
            slots.entry(task.slot).or_default().push(task);
        }
    }
    let wanted = usize::try_from(replicas).unwrap_or(usize::MAX);
    for number in surplus(pass, &slots, slots.len().saturating_sub(wanted)) {
        let gone = slots.remove(&number).unwrap_or_default();
        let group = gone.iter().map(|task| desire(task, TaskState::Remove));
        pass.decision.push(group.collect());
    }
    let missing = wanted.saturating_sub(slots.len()).min(CREATE_MAX);
    let resumed = if slots.is_empty() && missing > 0 {
        slot_data::used_last(pass.state, pass.service, pass.now)
    } else {
        BTreeSet::new()
    };
    let others = (1..).filter(|number| !slots.contains_key(number) && !resumed.contains(number));
    let free: Vec<u64> = resumed
        .iter()
        .copied()
        .chain(others)
        .take(missing)
        .collect();
    let mut settled = Vec::with_capacity(slots.len() + missing);
    for (number, mut tasks) in slots {
        tasks.extend(leaving.remove(&number).unwrap_or_default());
        settled.push(pass.settle(SlotKey::Number(number), tasks, true));
    }
    for number in free {
        let before = leaving.remove(&number).unwrap_or_default();
        settled.push(pass.fill(SlotKey::Number(number), before));
    }
    settled
}

/// Chooses the slots to remove. Slots with the service's original data go last. If each slot's number
/// selects its data, the highest go, so that the same spec always runs the same data.
fn surplus(pass: &Pass<'_>, slots: &BTreeMap<u64, Vec<&Arc<Task>>>, count: usize) -> Vec<u64> {
    if count == 0 {
        return Vec::new();
    }
    if slot_data::is_numbered(pass.service) {
        return slots.keys().rev().take(count).copied().collect();
    }
    let kept = slot_data::with_originals(pass.state, pass.service, |one| slots.contains_key(&one));
    let (last, first): (Vec<_>, Vec<_>) = slots.iter().partition(|(one, _)| kept.contains(one));
    let mut chosen = least_useful(pass.state, first, count);
    chosen.extend(least_useful(pass.state, last, count - chosen.len()));
    chosen
}

/// Chooses up to `count` slots: first those that are not running, then those on the nodes with the
/// most tasks of the service, then the highest numbers.
fn least_useful(state: &State, slots: Vec<(&u64, &Vec<&Arc<Task>>)>, count: usize) -> Vec<u64> {
    let mut idle = Vec::new();
    let mut by_node: HashMap<&str, Vec<u64>> = HashMap::new();
    for (&number, tasks) in slots {
        match tasks
            .iter()
            .find(|task| is_serving(task) && !on_lost_node(state, task))
        {
            Some(task) => by_node.entry(&task.node_id).or_default().push(number),
            None => {
                let live = tasks.iter().any(|task| is_live(task));
                idle.push((live, std::cmp::Reverse(number)));
            }
        }
    }
    idle.sort_unstable();
    let mut chosen: Vec<u64> = idle
        .into_iter()
        .map(|(_, number)| number.0)
        .take(count)
        .collect();
    // Remove each slot from the node that has the most remaining slots.
    let mut nodes: std::collections::BinaryHeap<_> = by_node
        .into_values()
        .map(|numbers| (numbers.len(), numbers.last().copied(), numbers))
        .collect();
    while chosen.len() < count
        && let Some((_, _, mut numbers)) = nodes.pop()
    {
        chosen.extend(numbers.pop());
        if !numbers.is_empty() {
            nodes.push((numbers.len(), numbers.last().copied(), numbers));
        }
    }
    chosen
}

/// Removes the tasks of a deleted service.
pub(crate) fn remove_all(state: &State, service_id: &str, decision: &mut Decision) {
    for task in state.tasks_of_service(service_id) {
        if task.desired_state() != TaskState::Remove {
            decision.push(vec![give_up(task)]);
        }
    }
}
