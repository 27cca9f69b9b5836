//! Deletes tasks beyond the history limit, and orphans the tasks of nodes that stay down.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use swarm_proto::defaults::{ORPHAN_AFTER, TASK_HISTORY};
use swarm_proto::task_state::is_terminal;
use swarm_proto::time::{since_epoch, timestamp};
use swarm_proto::v1::{JobRun, Node, RunState, Service, Task, TaskState, TaskStatus};
use swarm_store::State;

use super::view::{created_at, ended_by_itself, has_ended, is_lost, is_wanted, report, updated_at};
use super::{Decision, restart};
use crate::scheduler::volume_affinity::{History as VolumeHistory, next_task};

/// Deletes or orphans a service's old tasks. Skips the tasks in `touched`, which this pass has
/// already changed.
pub(crate) fn decide(
    state: &State,
    service_id: &str,
    now: Duration,
    touched: &HashSet<String>,
    decision: &mut Decision,
) {
    let limit = state.cluster().and_then(|cluster| cluster.spec.as_ref());
    let limit = limit
        .and_then(|spec| spec.task_history_limit)
        .unwrap_or(TASK_HISTORY);
    let service = state.service(service_id);
    let needed = service.map_or(0, |service| {
        restart::history_needed(&restart::policy(service))
    });
    let limit = usize::try_from(limit).unwrap_or(usize::MAX).max(needed);
    let volumes = service.map(|service| VolumeHistory::of(state, &next_task(service, 1)));
    let mut slots: BTreeMap<(u64, &str), History<'_>> = BTreeMap::new();
    for task in state.tasks_of_service(service_id) {
        let place = (
            task.slot,
            if task.slot == 0 {
                task.node_id.as_str()
            } else {
                ""
            },
        );
        let slot = slots.entry(place).or_default();
        if is_wanted(task) {
            slot.live = true;
            continue;
        }
        if touched.contains(&task.id) {
            continue;
        }
        // Keep the completed tasks of a job's latest run and of runs in progress. Without them,
        // their slots would look unfinished and run again.
        let counts = |service: &Arc<Service>| {
            let last = service.current_run().map(|run| run.number);
            let goes_on = |run: &JobRun| run.state() == RunState::Running;
            let mut runs = service.runs.iter().filter(|run| run.number == task.run);
            runs.any(|run| last == Some(run.number) || goes_on(run))
        };
        if task.state() == TaskState::Complete && service.is_some_and(counts) {
            continue;
        }
        // On a node without volume records, only this task shows where a slot's volumes are. Keep
        // it even after a scale-down, so that scaling up again finds the data.
        if has_ended(task) && volumes.iter().any(|volumes| volumes.depends_on(task)) {
            continue;
        }
        let node = state.node(&task.node_id);
        // An attempt of a replicated job still counts against its restart policy without its node.
        let is_attempt = task.slot > 0 && ended_by_itself(task) && service.is_some_and(counts);
        let node_removed = !task.node_id.is_empty() && node.is_none() && !is_attempt;
        let never_ran = has_ended(task) && !is_terminal(task.state());
        let leaves = task.desired_state() == TaskState::Remove;
        if node_removed || never_ran || (leaves && has_ended(task)) {
            decision.push(vec![task.removal()]);
        } else if !has_ended(task) {
            orphan(task, node, now, decision);
        } else {
            slot.past.push(task);
        }
    }
    for slot in slots.into_values() {
        slot.trim(limit, decision);
    }
}

/// Removes the network attachments of standalone containers, and so frees their addresses, if their
/// node was removed or has been down for too long.
pub(crate) fn decide_attachments(state: &State, now: Duration, decision: &mut Decision) {
    for attachment in state.tasks_of_service("") {
        let node = state.node(&attachment.node_id);
        if has_ended(attachment) || (node.is_none() && !attachment.node_id.is_empty()) {
            decision.push(vec![attachment.removal()]);
        } else {
            orphan(attachment, node, now, decision);
        }
    }
}

/// The ended tasks of one slot.
#[derive(Default)]
struct History<'a> {
    live: bool,
    past: Vec<&'a Arc<Task>>,
}

impl History<'_> {
    fn trim(mut self, limit: usize, decision: &mut Decision) {
        // A slot without a live task keeps at least its last task. Otherwise the slot would look
        // new and be started again.
        let keep = limit.max(usize::from(!self.live));
        let Some(surplus) = self.past.len().checked_sub(keep) else {
            return;
        };
        self.past.sort_by(|left, right| {
            created_at(left)
                .cmp(&created_at(right))
                .then_with(|| left.id.cmp(&right.id))
        });
        for task in &self.past[..surplus] {
            decision.push(vec![task.removal()]);
        }
    }
}

/// Marks a task as orphaned if its node has been down for too long.
pub(super) fn orphan(
    task: &Task,
    node: Option<&Arc<Node>>,
    now: Duration,
    decision: &mut Decision,
) {
    let Some(node) = node.filter(|node| is_lost(node)) else {
        return;
    };
    let written = node.meta.as_ref().and_then(|meta| meta.updated_at.as_ref());
    let since = written
        .map_or(Duration::ZERO, since_epoch)
        .max(updated_at(task));
    let due = since + ORPHAN_AFTER;
    if now < due {
        return decision.wake(due);
    }
    let status = TaskStatus {
        state: TaskState::Orphaned.into(),
        timestamp: Some(timestamp(now)),
        message: "the node has been down for too long".to_owned(),
        ..TaskStatus::default()
    };
    decision.push(vec![report(task, status)]);
}
