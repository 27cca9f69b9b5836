//! Checks the states through which one change of the generated service passes.

use std::collections::BTreeSet;
use std::sync::Arc;

use swarm_proto::task_state::is_terminal;
use swarm_proto::v1::{FailureAction, Task, TaskState, UpdateOrder, UpdateState};
use swarm_store::State;

use super::model::{Defect, Model, NAME, is_wanted, reservation};

/// The change from one version to another. They are equal for the service's creation.
pub struct Rollout {
    from: Model,
    to: Model,
    /// The settled state before the change. Its serving tasks are the old tasks.
    before: Arc<State>,
    /// The old tasks that may stop. Decisions are committed later than the state that they are
    /// based on, so a reason to stop stays valid.
    released: BTreeSet<String>,
}

impl Rollout {
    /// Describes a change that is about to be requested in the state `before`.
    pub fn new(from: &Model, to: &Model, before: Arc<State>) -> Self {
        Self {
            from: from.clone(),
            to: to.clone(),
            before,
            released: BTreeSet::new(),
        }
    }

    /// Whether the late effect of a fault has hit one of the service's nodes.
    pub(super) fn is_disturbed(&self, state: &State) -> bool {
        let mut pool = self.to.pool.iter();
        pool.any(|id| state.node(id).is_none_or(|node| !node.is_ready()))
    }

    /// Checks the properties that hold in every state.
    pub(super) fn check(&mut self, state: &State) -> Result<(), String> {
        for old in serving(&self.before) {
            if self.may_stop(state, old) {
                self.released.insert(old.id.clone());
            }
            let stays = state.task(&old.id).is_some_and(|task| is_wanted(task));
            if !stays && !self.released.contains(&old.id) {
                return Err(format!("task {} was stopped early without need", old.id));
            }
            let started = live(state)
                .filter(|task| same_slot(task, old) && task.state() >= TaskState::Starting);
            if self.to.order == UpdateOrder::StopFirst && started.count() > 1 {
                return Err(format!("two tasks run in the slot of task {}", old.id));
            }
        }
        let busy = serving(&self.before).filter(|old| self.is_busy(state, old));
        let busy = busy.count();
        if self.to.parallelism > 0 && busy > self.to.parallelism && !self.ignores_crashes() {
            return Err(format!("{busy} slots are being replaced at once"));
        }
        match (self.status(state), self.to.outcome()) {
            (None | Some(UpdateState::Updating), _)
            | (Some(UpdateState::RollbackStarted), UpdateState::RollbackCompleted) => Ok(()),
            (Some(UpdateState::Completed), _) if self.ignores_crashes() => Ok(()),
            (Some(found), expected) if found == expected => Ok(()),
            (Some(found), expected) => Err(format!("the update is {found:?}, not {expected:?}")),
        }
    }

    /// Whether the change has had its predicted outcome.
    pub(super) fn has_ended(&self, state: &State) -> bool {
        if self.from == self.to || self.from.drained != self.to.drained {
            return runs(state, &self.to);
        }
        let mut successors = serving(&self.before).map(|old| self.successors(state, old).next());
        if self.ignores_crashes() {
            return successors.all(|new| new.is_some());
        }
        let outcome = self.to.outcome();
        self.status(state) == Some(outcome)
            && match outcome {
                UpdateState::Completed => runs(state, &self.to),
                UpdateState::RollbackCompleted => runs(state, &self.from),
                UpdateState::Updating => successors.flatten().any(|new| new.reason().is_some()),
                _ => true,
            }
    }

    /// Checks that a change that has ended leaves the service spread like a new one.
    pub(super) fn check_spread(&self, state: &State) -> Result<(), String> {
        let (from, to) = (&self.from, &self.to);
        let applies = if (from.tag, from.memory) == (to.tag, to.memory) {
            // Tasks that need no replacement stay where they are.
            is_even(&self.before, from)
        } else {
            // Overlapping tasks can fill the best node for a moment.
            let is_serial = to.order == UpdateOrder::StopFirst && to.parallelism == 1;
            to.node_capacity().is_none() || (is_serial && from.memory == to.memory)
        };
        if applies && to.defect.is_none() && !is_even(state, to) {
            return Err("the tasks are spread unevenly".to_owned());
        }
        Ok(())
    }

    /// Adds the change, the update status and the tasks to the description of a violation.
    pub(super) fn explain(&self, state: &State, reason: &str) -> String {
        let tasks = Vec::from_iter(tasks(state).map(|task| {
            format!(
                "{} in slot {} on node {}: {:?}, desired state {:?}; {}",
                task.id,
                task.slot,
                task.node_id,
                task.state(),
                task.desired_state(),
                task.reason().map_or("", |it| it.message.as_str()),
            )
        }));
        let status = state.service_by_name(NAME).map(|it| &it.update_status);
        let Self { from, to, .. } = self;
        format!("service {NAME}: {reason}\nfrom {from:?}\nto {to:?}\n{status:?}\n{tasks:#?}")
    }

    /// Returns the state of the update that this change has caused, once it has begun.
    fn status(&self, state: &State) -> Option<UpdateState> {
        let service = state.service_by_name(NAME)?;
        let status = service.update_status.as_ref()?;
        let is_changed = service.revision > self.before.service_by_name(NAME)?.revision;
        (is_changed && status.spec_version == service.spec_version).then(|| status.state())
    }

    fn ignores_crashes(&self) -> bool {
        self.to.defect == Some(Defect::Crash) && self.to.failure_action == FailureAction::Continue
    }

    /// Returns the tasks that this change has created in the slot of `old`.
    fn successors<'a>(&'a self, state: &'a State, old: &'a Task) -> impl Iterator<Item = &'a Task> {
        tasks(state)
            .filter(move |task| same_slot(task, old) && self.before.task(&task.id).is_none())
    }

    /// Whether `old` is a global service's task that stops without a successor.
    fn retires(&self, old: &Task) -> bool {
        old.slot == 0
            && !self.to.allows(&old.node_id)
            && self.to.outcome() == UpdateState::Completed
    }

    /// Whether the replacement of `old` has begun and not succeeded.
    fn is_busy(&self, state: &State, old: &Task) -> bool {
        if self.retires(old) {
            return live(state).any(|task| task.id == old.id && !is_wanted(task));
        }
        self.successors(state, old).next().is_some() && !self.successors(state, old).any(serves)
    }

    /// Whether the order lets `old` stop, or its successor needs its room.
    fn may_stop(&self, state: &State, old: &Task) -> bool {
        let stops_first = self.to.order == UpdateOrder::StopFirst;
        if self.retires(old) {
            let mut added = self.to.nodes().filter(|node| !self.from.allows(node));
            return stops_first || added.all(|node| serving_on(state, node) > 0);
        }
        self.successors(state, old).any(|new| match new.state() {
            TaskState::Pending => self.makes_room(state, old, new),
            TaskState::Ready => stops_first,
            _ => serves(new),
        })
    }

    /// Whether `new` fits on the node of `old` only without it and, with start-first, on no other.
    /// Docker's update hangs in this case: <https://github.com/moby/moby/issues/40797>.
    fn makes_room(&self, state: &State, old: &Task, new: &Task) -> bool {
        let may_be_full = |node: &String| {
            // The scheduler may be assigning any other pending task to the node.
            let others = live(state).filter(|task| {
                task.id != new.id && (task.node_id == *node || task.node_id.is_empty())
            });
            !self.to.fits_beside(&Vec::from_iter(others))
        };
        let staying = live(state).filter(|task| {
            task.id != old.id && task.node_id == old.node_id && task.state() >= TaskState::Assigned
        });
        let prefers_others = self.to.order == UpdateOrder::StartFirst && old.slot > 0;
        self.to.allows(&old.node_id)
            && self.to.fits_beside(&Vec::from_iter(staying))
            && may_be_full(&old.node_id)
            && (!prefers_others || self.to.nodes().all(may_be_full))
    }
}

/// Whether as many tasks of `model` serve as fit, and no other task has a node. In Docker, a slot
/// without a node prevents this: <https://github.com/docker-archive/classicswarm/issues/2979>.
fn runs(state: &State, model: &Model) -> bool {
    let tag = format!(":{}", model.tag);
    let is_current = |task: &Task| {
        reservation(task) == model.memory
            && task.container().is_some_and(|it| it.image.ends_with(&tag))
    };
    serving(state).count() == model.running()
        && live(state).count() == model.replicas.unwrap_or(model.running())
        && live(state).all(|task| {
            is_current(task)
                && (task.node_id.is_empty() || (serves(task) && model.allows(&task.node_id)))
        })
}

/// Whether the numbers of tasks on the model's nodes differ by at most one.
fn is_even(state: &State, model: &Model) -> bool {
    let counts = || model.nodes().map(|node| serving_on(state, node));
    counts().max() <= counts().min().map(|fewest| fewest + 1)
}

fn tasks(state: &State) -> impl Iterator<Item = &Task> {
    let service = state.service_by_name(NAME).into_iter();
    let tasks = service.flat_map(move |service| state.tasks_of_service(&service.id));
    tasks.map(|task| &**task)
}

fn live(state: &State) -> impl Iterator<Item = &Task> {
    tasks(state).filter(|task| !is_terminal(task.state()))
}

fn serving(state: &State) -> impl Iterator<Item = &Task> {
    tasks(state).filter(|task| serves(task))
}

fn serving_on(state: &State, node: &str) -> usize {
    serving(state).filter(|task| task.node_id == node).count()
}

fn serves(task: &Task) -> bool {
    is_wanted(task) && task.state() == TaskState::Running
}

fn same_slot(one: &Task, other: &Task) -> bool {
    one.slot == other.slot && (one.slot > 0 || one.node_id == other.node_id)
}
