//! Decides when a move that has caught up may stop its tasks. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use swarm_proto::actions::update;
use swarm_proto::v1::{Task, TaskState, VolumeMove};
use swarm_store::State;

use super::phases;
use crate::leader::ActionGroup;
use crate::orchestrator::admission::may_stop;
use crate::orchestrator::view::is_serving;
use crate::volumes::siblings::siblings;

/// The admission of moves in one state.
pub(super) struct Turns<'a> {
    state: &'a State,
    now: Duration,
    /// IDs of the services with an admitted move, and of their siblings. The state does not show it
    /// yet, so their other moves are left for the next pass.
    admitted: BTreeSet<&'a str>,
    /// The earliest time at which a wait ends by itself.
    pub(super) wake_at: Option<Duration>,
}

impl<'a> Turns<'a> {
    pub(super) fn new(state: &'a State, now: Duration) -> Self {
        Self {
            state,
            now,
            admitted: BTreeSet::new(),
            wake_at: None,
        }
    }

    /// Stops the move's tasks if all their services allow it, or records what the move waits for.
    pub(super) fn decide(&mut self, moving: &VolumeMove) -> Option<ActionGroup> {
        let state = self.state;
        if !moving.awaits_turn() || phases::check_nodes(state, moving).is_err() {
            return None;
        }
        let serving = serving_replicas(state, moving);
        if serving.keys().any(|id| self.admitted.contains(id)) {
            return None;
        }
        let awaits_move = |task: &Task| {
            task.node_id == moving.target
                && task.state() < TaskState::Running
                && phases::is_user(state, moving, task)
        };
        let refusal = serving.iter().find_map(|(id, tasks)| {
            let service = state.service(id)?;
            Some((
                service,
                may_stop(state, service, tasks, awaits_move, self.now).err()?,
            ))
        });
        let Some((service, wait)) = refusal else {
            for service in serving.keys().filter_map(|id| state.service(id)) {
                let group = siblings(state, service).into_iter().chain([service]);
                self.admitted.extend(group.map(|it| it.id.as_str()));
            }
            return Some(phases::stop_tasks(state, moving));
        };
        self.wake_at = self.wake_at.into_iter().chain(wait.until).min();
        let message = format!("not stopping {} yet: {}", service.name(), wait.message);
        (message != moving.message).then(|| {
            vec![update(VolumeMove {
                message,
                ..moving.clone()
            })]
        })
    }
}

/// Returns the serving replicas that the move would stop, by service ID. Stopping any other task
/// costs no availability, and the move may be what repairs it.
fn serving_replicas<'a>(state: &'a State, moving: &VolumeMove) -> BTreeMap<&'a str, Vec<&'a Task>> {
    let mut serving: BTreeMap<&str, Vec<&Task>> = BTreeMap::new();
    for task in state.tasks_on_node(&moving.source) {
        if task.run == 0
            && !task.is_one_off()
            && is_serving(task)
            && phases::is_user(state, moving, task)
        {
            serving.entry(&task.service_id).or_default().push(task);
        }
    }
    serving
}
