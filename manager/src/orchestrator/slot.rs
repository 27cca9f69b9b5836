//! Decides for one slot: which of its tasks stays, which go, and what comes next.

use std::sync::Arc;
use std::time::Duration;

use swarm_proto::Shared;
use swarm_proto::defaults::{RESTART_DELAYED, WAITS_FOR_SERVICE};
use swarm_proto::museum::Bug;
use swarm_proto::v1::{
    CreateTasks, NewTask, PublishMode, Reason, RestartPolicy, Service, StoreAction, Task,
    TaskState, TaskStatus, UpdateOrder, store_action,
};
use swarm_store::State;

use super::restart::{self, Next};
use super::view::{
    create, created_at, desire, ended_by_itself, is_good, is_live, is_wanted, occupies, report,
};
use super::{Decision, Ids, dirty, enforcer, silence};
use crate::clock::timestamp;
use crate::leader::ActionGroup;
use crate::scheduler::constraint::Constraint;

/// New tasks that one action creates: all or none.
const CREATE_TOGETHER: usize = 500;

/// Where a task belongs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Place<'a> {
    /// The replica's number, from 1.
    Number(u64),
    /// The node of a global service's task.
    Node(&'a str),
}

/// How a task comes after another one.
#[derive(Clone, Debug, Default)]
struct Succession {
    /// Its count of restarts.
    restarts: u32,
    not_before: Option<Duration>,
    /// Why it is not even prepared before its time: the one before was refused, and would be again.
    refused: Option<Reason>,
}

/// One look at one service.
pub(crate) struct Pass<'a> {
    pub(crate) state: &'a State,
    pub(crate) service: &'a Arc<Service>,
    pub(crate) now: Duration,
    pub(crate) constraints: Vec<Constraint>,
    pub(crate) order: UpdateOrder,
    policy: RestartPolicy,
    /// Why its first tasks are not to be prepared yet.
    pub(crate) held: Option<Reason>,
    /// Of a job: the run that new tasks belong to.
    pub(crate) run: u64,
    compared: dirty::Compared,
    ids: Ids<'a>,
    /// First tasks of slots, which differ in nothing else; see [`Pass::create_new`].
    new: Vec<NewTask>,
    pub(crate) decision: &'a mut Decision,
}

/// A slot after its own needs were decided.
#[derive(Debug)]
pub(crate) struct Slot<'a> {
    pub(crate) place: Place<'a>,
    /// All its tasks, oldest first.
    pub(crate) tasks: Vec<&'a Arc<Task>>,
    /// The live task made from (the like of) the newest spec, if it stays.
    pub(crate) clean: Option<&'a Arc<Task>>,
    /// The live task that is to be replaced, if it stays for now: it has an older spec, or is moving.
    pub(crate) dirty: Option<&'a Arc<Task>>,
    /// That task has the newest spec: it is only on the wrong node.
    pub(crate) moves: bool,
    /// A successor was made in this pass.
    pub(crate) renewed: bool,
    /// A new task may come here (not to a paused node of a global service).
    pub(crate) may_start: bool,
    /// Something is written about its tasks in this pass: an update takes its turn in the next.
    pub(crate) touched: bool,
    /// Has no live task, and the restart policy wants none.
    pub(crate) finished: bool,
}

impl<'a> Pass<'a> {
    pub(crate) fn new(
        state: &'a State,
        service: &'a Arc<Service>,
        now: Duration,
        ids: Ids<'a>,
        decision: &'a mut Decision,
    ) -> Self {
        Self {
            state,
            service,
            now,
            constraints: enforcer::constraints(service),
            order: dirty::config(service).order(),
            policy: restart::policy(service),
            held: None,
            run: service.present_run().map_or(0, |run| run.number),
            compared: dirty::Compared::default(),
            ids,
            new: Vec::new(),
            decision,
        }
    }

    /// The task must be replaced: see [`dirty::is_dirty`].
    pub(crate) fn is_dirty(&self, task: &Task) -> bool {
        dirty::is_dirty(task, self.service, &self.compared)
    }

    /// Whether the task is waited for, although its node is down.
    pub(crate) fn keeps(&mut self, task: &Task) -> bool {
        let until = silence::kept_until(self.state, task, self.now);
        until.inspect(|until| self.decision.wake(*until)).is_some()
    }

    /// The task stands in the way of the next one of its slot: it may still run.
    fn occupies(&self, task: &Task) -> bool {
        occupies(self.state, task) || silence::runs_until(self.state, task) > Some(self.now)
    }

    /// How this task makes way for the next one.
    fn order_for(&self, old: &Task) -> UpdateOrder {
        match self.is_dirty(old) {
            true => self.order,
            false => dirty::move_order(self.service),
        }
    }

    /// Puts the first tasks of slots into the decision.
    pub(crate) fn create_new(&mut self) {
        let mut new = std::mem::take(&mut self.new).into_iter();
        loop {
            let tasks: Vec<_> = new.by_ref().take(CREATE_TOGETHER).collect();
            if tasks.is_empty() {
                return;
            }
            let template = self.task(Place::Number(0), String::new(), 0, None, TaskState::Running);
            self.decision.push(vec![StoreAction {
                action: Some(store_action::Action::CreateTasks(CreateTasks {
                    template: Some(template),
                    tasks,
                })),
            }]);
        }
    }

    /// The first task of an empty slot.
    pub(crate) fn fill(&mut self, place: Place<'a>, tasks: Vec<&'a Arc<Task>>) -> Slot<'a> {
        let waits = tasks.iter().any(|task| self.occupies(task));
        match place {
            Place::Number(slot) if !waits && self.held.is_none() => {
                let id = (self.ids)().into();
                self.new.push(NewTask { id, slot });
            }
            Place::Number(_) | Place::Node(_) => {
                let action = self.make(place, Succession::default(), waits);
                self.decision.push(vec![action]);
            }
        }
        Slot {
            place,
            tasks,
            clean: None,
            dirty: None,
            moves: false,
            renewed: true,
            may_start: true,
            touched: true,
            finished: false,
        }
    }

    /// Decides for a slot that has tasks. `may_start` is false where no new task may come
    /// (a paused node of a global service).
    pub(crate) fn settle(
        &mut self,
        place: Place<'a>,
        mut tasks: Vec<&'a Arc<Task>>,
        mut may_start: bool,
    ) -> Slot<'a> {
        sort_by_age(&mut tasks);
        for until in tasks
            .iter()
            .filter_map(|task| silence::runs_until(self.state, task))
            .filter(|until| *until > self.now)
        {
            self.decision.wake(until);
        }
        let mut group: ActionGroup = Vec::new();
        let (mut clean, mut dirty): (Vec<_>, Vec<_>) = (Vec::new(), Vec::new());
        let mut stopped_now = Vec::new();
        for &task in tasks.iter().filter(|task| is_wanted(task)) {
            if Bug::SlotTwice.is_back()
                && is_live(task)
                && enforcer::must_leave(self.state, task, &self.constraints)
            {
                continue;
            }
            let is_moving = enforcer::is_moving(self.state, task, &self.constraints);
            let is_kept = self.keeps(task);
            // Nor does an update put another beside it.
            may_start &= !is_kept;
            let stays =
                is_moving || is_kept || !enforcer::must_leave(self.state, task, &self.constraints);
            if !is_live(task) || !stays {
                stopped_now.push(task);
            } else if is_moving || self.is_dirty(task) {
                dirty.push(task);
            } else {
                clean.push(task);
            }
        }
        // Two live tasks in a slot are one too many, unless the new one must run before the old one goes.
        let keep_clean = take_best(&mut clean);
        let mut keep_dirty = take_best(&mut dirty);
        stopped_now.append(&mut clean);
        stopped_now.append(&mut dirty);
        if let (Some(new), Some(old)) = (keep_clean, keep_dirty)
            && self.old_may_go(old, new)
        {
            stopped_now.push(old);
            keep_dirty = None;
        }
        group.extend(
            stopped_now
                .iter()
                .map(|task| desire(task, TaskState::Shutdown)),
        );

        let mut slot = Slot {
            place,
            tasks,
            clean: keep_clean,
            dirty: keep_dirty,
            moves: keep_dirty.is_some_and(|task| !self.is_dirty(task)),
            renewed: false,
            may_start,
            touched: false,
            finished: false,
        };
        if keep_clean.is_none() && keep_dirty.is_none() {
            match self.successor(&slot) {
                Some(action) if may_start => {
                    group.push(action);
                    slot.renewed = true;
                }
                Some(_) => {}
                None => slot.finished = true,
            }
        } else if let Some(task) = keep_clean.or(keep_dirty)
            && task.desired_state() < TaskState::Running
            && !stopped_now.iter().any(|task| self.occupies(task))
        {
            group.extend(self.release(task, &slot));
        }
        slot.touched = !group.is_empty();
        self.decision.push(group);
        slot
    }

    /// Replaces what the slot has by a task of the newest spec.
    pub(crate) fn renew(&mut self, slot: &Slot<'a>) {
        let mut group: ActionGroup = Vec::new();
        let mut waits = slot
            .tasks
            .iter()
            .any(|task| !is_wanted(task) && self.occupies(task));
        if let Some(old) = slot.dirty
            && self.order_for(old) == UpdateOrder::StopFirst
        {
            // What runs is stopped when the next one is ready: an image may take minutes, or not be there at all.
            let in_the_way = if slot.moves {
                self.has_slot_addresses()
            } else {
                self.takes_the_old_place()
            };
            let runs_on = old.state() == TaskState::Running && !in_the_way;
            if !runs_on {
                group.push(desire(old, TaskState::Shutdown));
            }
            // Without a node it has nothing to stop.
            waits |= runs_on || (old.state() >= TaskState::Assigned && self.occupies(old));
        }
        let succession = self
            .failed_beside(slot)
            .and_then(|failed| self.succession(failed, slot, true));
        group.push(self.make(slot.place, succession.unwrap_or_default(), waits));
        self.decision.push(group);
    }

    /// Whether the task of the old spec is no longer needed beside the new one, or stands in its way.
    fn old_may_go(&self, old: &Task, new: &Task) -> bool {
        let status = new.status.as_ref();
        let waits = status.and_then(|status| status.reason.as_ref());
        let held = [RESTART_DELAYED, WAITS_FOR_SERVICE];
        // One that moves would make room only where nobody is to go.
        let has_no_place = !enforcer::is_moving(self.state, old, &self.constraints)
            && new.node_id.is_empty()
            && waits.is_some_and(|reason| !held.contains(&reason.code.as_str()));
        match self.order_for(old) {
            UpdateOrder::StartFirst => is_good(new) || (has_no_place && self.takes_the_old_place()),
            UpdateOrder::StopFirst => {
                new.desired_state() >= TaskState::Running
                    || new.state() >= TaskState::Ready
                    || has_no_place
            }
        }
    }

    /// Two tasks of a slot may not fit side by side, because of their address, a port of the node or the number of tasks that it may have.
    fn takes_the_old_place(&self) -> bool {
        let spec = self.service.spec.as_ref();
        let task = spec.and_then(|spec| spec.task.as_ref());
        let placement = task.and_then(|task| task.placement.as_ref());
        let ports = spec.and_then(|spec| spec.endpoint.as_ref());
        let mut ports = ports.into_iter().flat_map(|endpoint| &endpoint.ports);
        self.has_slot_addresses()
            || placement.is_some_and(|placement| placement.max_replicas > 0)
            || ports
                .any(|port| port.publish_mode() == PublishMode::Host && port.published_port != 0)
    }

    fn has_slot_addresses(&self) -> bool {
        let task = self
            .service
            .spec
            .as_ref()
            .and_then(|spec| spec.task.as_ref());
        let mut networks = task.into_iter().flat_map(|task| &task.networks);
        networks.any(|network| network.slot_addresses().next().is_some())
    }

    /// The last task of the newest spec that failed beside the old one (start-first); it is tried again after the delay.
    fn failed_beside(&self, slot: &Slot<'a>) -> Option<&'a Arc<Task>> {
        // Those before a moving task have the same spec, and are its own past.
        let is_later =
            |task: &&Arc<Task>| !slot.moves || slot.dirty.is_none_or(|old| old.id != task.id);
        let mut newest_first = slot.tasks.iter().rev().copied().take_while(is_later);
        newest_first
            .find(|task| ended_by_itself(task) && task.spec_version == self.service.spec_version)
    }

    /// The newest spec has failed beside the old task as often as the restart policy lets it: the old one stays.
    pub(crate) fn has_given_up(&self, slot: &Slot<'a>) -> bool {
        slot.dirty.is_some()
            && self
                .failed_beside(slot)
                .is_some_and(|failed| self.succession(failed, slot, true).is_none())
    }

    /// Holds no more a task that was prepared meanwhile, once its time has come and the one before has ended.
    fn release(&mut self, task: &Arc<Task>, slot: &Slot<'_>) -> Option<StoreAction> {
        if let Some(held) = &self.held {
            // What it waits for is an event, and may be something else by now.
            let status = task.status.as_ref();
            let told = status.and_then(|status| status.reason.as_ref());
            let is_news = told.is_some_and(|told| told.message != held.message);
            return (is_news && task.state() <= TaskState::Pending).then(|| {
                let status = TaskStatus {
                    timestamp: Some(timestamp(self.now)),
                    err: held.message.clone(),
                    reason: Some(held.clone()),
                    ..status.cloned().unwrap_or_default()
                };
                report(task, status)
            });
        }
        let blocked = slot
            .tasks
            .iter()
            .any(|other| other.id != task.id && !is_wanted(other) && self.occupies(other));
        if blocked {
            return None; // Its end is an event.
        }
        // What a clock has written that was ahead says nothing.
        match restart::was_held_until(task, self.now) {
            Some(at) if at > self.now => {
                self.decision.wake(at);
                None
            }
            // The old one runs until this one is ready.
            _ if slot
                .dirty
                .is_some_and(|old| self.order_for(old) == UpdateOrder::StopFirst) =>
            {
                let held = task.desired_state() < TaskState::Ready;
                held.then(|| desire(task, TaskState::Ready))
            }
            _ => Some(desire(task, TaskState::Running)),
        }
    }

    /// What follows in a slot without a live task; `None` when the policy wants nothing.
    fn successor(&mut self, slot: &Slot<'a>) -> Option<StoreAction> {
        // The task that has just ended, not whatever has the latest time: leaders' clocks differ.
        let just_ended = slot.tasks.iter().rfind(|task| is_wanted(task));
        let last = *just_ended.or(slot.tasks.last())?;
        let same_spec = !self.is_dirty(last);
        if !same_spec && !is_wanted(last) && ended_by_itself(last) {
            return None; // The slot was at rest; a new spec reaches it as an update.
        }
        let succession = self.succession(last, slot, same_spec)?;
        let waits = slot.tasks.iter().any(|task| self.occupies(task));
        Some(self.make(slot.place, succession, waits))
    }

    /// How the next task comes after `last`; `None` when the policy wants none.
    fn succession(&self, last: &Task, slot: &Slot<'a>, same_spec: bool) -> Option<Succession> {
        match restart::next(&self.policy, last, &slot.tasks, same_spec) {
            Next::Never => None,
            Next::Now { restarts } => Some(Succession {
                restarts,
                ..Succession::default()
            }),
            Next::After { delay, restarts } => {
                let refused = restart::was_refused(last);
                // One that was refused while it was held back does not bring the next one forward.
                let held_until = restart::was_held_until(last, self.now).filter(|_| refused);
                let at = (self.now + delay).max(held_until.unwrap_or_default());
                Some(Succession {
                    restarts,
                    not_before: Some(at),
                    refused: refused.then(|| tried_again(last, at, self.now)),
                })
            }
        }
    }

    fn make(&mut self, place: Place<'_>, succession: Succession, waits: bool) -> StoreAction {
        let Succession {
            restarts,
            not_before,
            refused,
        } = succession;
        // A service that waits for another one has run no task yet.
        let refused = refused.or_else(|| self.held.clone());
        // A task that is prepared has its address already.
        let refused = refused.or_else(|| {
            (waits && self.has_slot_addresses()).then(|| Reason {
                code: RESTART_DELAYED.to_owned(),
                message: "the task before it has the slot's address until it has ended, or its node is removed".to_owned(),
                since: Some(timestamp(self.now)),
                ..Reason::default()
            })
        });
        let waits = waits || self.held.is_some();
        let early = not_before.is_some_and(|at| at > self.now);
        if let (true, Some(at)) = (waits || early, not_before) {
            self.decision.wake(at);
        }
        let desired = match (waits || early, &refused) {
            (false, _) => TaskState::Running,
            (true, None) => TaskState::Ready,
            (true, Some(_)) => TaskState::Pending,
        };
        let id = (self.ids)().into();
        let mut task = self.task(place, id, restarts, not_before, desired);
        if desired == TaskState::Pending {
            task.status = refused.map(|reason| TaskStatus {
                err: reason.message.clone(),
                reason: Some(reason),
                ..TaskStatus::default()
            });
        }
        create(task)
    }

    fn task(
        &self,
        place: Place<'_>,
        id: String,
        restarts: u32,
        not_before: Option<Duration>,
        desired: TaskState,
    ) -> Task {
        let (slot, node_id) = match place {
            Place::Number(number) => (number, String::new()),
            Place::Node(id) => (0, id.to_owned()),
        };
        let spec = self.service.spec.as_ref();
        Task {
            id,
            spec: spec
                .and_then(|spec| spec.task.clone())
                .or_else(|| Some(Shared::default())),
            service_id: self.service.id.clone(),
            service_annotations: spec
                .and_then(|spec| spec.annotations.clone())
                .map(Shared::from),
            slot,
            node_id,
            desired_state: desired.into(),
            spec_version: self.service.spec_version,
            not_before: not_before.map(timestamp),
            restarts,
            run: self.run,
            volume_claims: self.service.task_claims(),
            ..Task::default()
        }
    }
}

/// Why the task after one that was refused waits.
fn tried_again(last: &Task, at: Duration, now: Duration) -> Reason {
    let refusal = last.status.as_ref().map_or("", |status| &status.err);
    Reason {
        code: RESTART_DELAYED.to_owned(),
        object: format!("task {}", last.id),
        message: format!("{refusal} (tried again after {:?})", at.saturating_sub(now)),
        since: Some(timestamp(now)),
    }
}

fn sort_by_age(tasks: &mut [&Arc<Task>]) {
    tasks.sort_by(|left, right| {
        let key = |task: &Task| (created_at(task), task.restarts);
        key(left)
            .cmp(&key(right))
            .then_with(|| left.id.cmp(&right.id))
    });
}

/// Takes the one to keep: a good one, else the furthest, else the oldest.
fn take_best<'a>(tasks: &mut Vec<&'a Arc<Task>>) -> Option<&'a Arc<Task>> {
    let best = (0..tasks.len()).max_by_key(|&at| {
        let task = tasks[at];
        (is_good(task), task.state(), std::cmp::Reverse(at))
    })?;
    Some(tasks.remove(best))
}
