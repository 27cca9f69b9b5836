//! Reconciles one slot: which of its tasks to keep, which to stop, and which to create.

mod deferral;
mod evidence;
mod order;
mod outcome;
mod ports;
mod stranded;
mod turns;
mod versions;

use std::sync::Arc;
use std::time::Duration;

use swarm_proto::Shared;
use swarm_proto::actions::{create, update};
use swarm_proto::blocker::Blocker;
use swarm_proto::bug_injection::Bug;
use swarm_proto::defaults::RESTART_DELAYED;
use swarm_proto::time::timestamp;
use swarm_proto::v1::{
    Cause, CreateTasks, Diagnosis, Endpoint, NewTask, Reason, RestartPolicy, Service, StoreAction,
    Task, TaskState, TaskStatus, UpdateOrder, store_action,
};
use swarm_store::State;

pub(crate) use self::outcome::{Slot, SlotKey};
pub(crate) use self::versions::Versions;
use super::members::Absence;
use super::restart::{self, Next};
use super::view::{
    changed, created_at, desire, ended_by_itself, ended_by_program, has_slot_addresses, is_live,
    is_serving, is_wanted, occupies,
};
use super::{Decision, Ids, dirty, enforcer, node_down};
use crate::leader::ActionGroup;
use crate::scheduler::constraint::Constraint;
use crate::volumes::handover::has_successor;
use crate::volumes::overlap::{self, Protection};

/// Maximum number of tasks that one action creates atomically.
const CREATE_TOGETHER: usize = 500;

/// The restart parameters of a successor task.
#[derive(Clone, Debug, Default)]
struct Attempt {
    /// The successor's restart count.
    restarts: u32,
    not_before: Option<Duration>,
    /// Set if the node rejected the previous task. The successor then waits out the restart delay
    /// before it is prepared (image pull, container creation), which would otherwise fail again.
    refused: Option<Reason>,
}

/// One reconciliation pass over one service.
pub(crate) struct Pass<'a> {
    pub(crate) state: &'a State,
    pub(crate) service: &'a Arc<Service>,
    pub(crate) now: Duration,
    pub(crate) constraints: Vec<Constraint>,
    order: UpdateOrder,
    protection: Protection,
    policy: RestartPolicy,
    /// The unmet dependency that the service's first tasks are waiting for.
    pub(crate) held: Option<Reason>,
    /// Whether the slot that is being reconciled may prepare a task, but not start it.
    pub(crate) prepares_only: bool,
    /// The endpoint of new tasks, if it is not that of the stored service.
    pub(crate) endpoint: Option<&'a Endpoint>,
    /// The slots that keep an earlier version.
    pub(crate) earlier: Option<&'a Versions<'a>>,
    /// The number of slots whose replacement this pass has begun.
    pub(crate) begun: usize,
    /// For a job, the run that new tasks belong to.
    pub(crate) run: u64,
    /// The member that must serve before this pass could have stopped another.
    pub(crate) awaited_member: Option<Absence>,
    /// The number of serving members that this pass has stopped.
    stopped_members: usize,
    /// The cached result of [`Pass::is_version_proven`].
    version_proven: Option<bool>,
    compared: dirty::SpecCache,
    ids: Ids<'a>,
    /// Tasks to create in empty slots. They differ only in ID and slot, so [`Pass::create_new`]
    /// creates them in batches.
    new: Vec<NewTask>,
    pub(crate) decision: &'a mut Decision,
}

/// Which of a slot's wanted tasks stay.
struct Choice<'a> {
    /// The task that has the current spec.
    keep_clean: Option<&'a Arc<Task>>,
    /// The task that is outdated or has to move.
    keep_dirty: Option<&'a Arc<Task>>,
    stopped_now: Vec<&'a Arc<Task>>,
    /// Whether a task keeps the slot on a down node. No other task then starts in the slot, not
    /// even for an update.
    is_held_on_down_node: bool,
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
            constraints: enforcer::constraints(service.placement()),
            order: service.rollout_config().order(),
            protection: overlap::protection(state, service),
            policy: restart::policy(service),
            held: None,
            prepares_only: false,
            endpoint: None,
            earlier: None,
            begun: 0,
            run: service.current_run().map_or(0, |run| run.number),
            awaited_member: None,
            stopped_members: 0,
            version_proven: None,
            compared: dirty::SpecCache::default(),
            ids,
            new: Vec::new(),
            decision,
        }
    }

    /// Whether the task must be replaced; see [`dirty::is_dirty`].
    pub(crate) fn is_dirty(&self, task: &Task) -> bool {
        dirty::is_dirty(task, self.service, &self.compared)
            || (is_live(task) && self.is_displaced(task))
    }

    /// See [`enforcer::is_displaced`].
    pub(crate) fn is_displaced(&self, task: &Task) -> bool {
        enforcer::is_displaced(self.state, self.service, task, &self.constraints)
    }

    /// Returns the constraints to enforce on the task: none if an update is about to replace it.
    fn constraints_of(&self, task: &Task) -> &[Constraint] {
        if self.is_displaced(task) {
            &[]
        } else {
            &self.constraints
        }
    }

    /// Whether the task is outdated, still waits to start, and must be replaced at once: no rolling
    /// update reaches a job's task, or a held one whose data another service waits for. A task that
    /// its node has been told to run is left to finish: it may have started since the last report.
    fn is_obsolete(&self, task: &Task) -> bool {
        let is_held =
            task.desired_state() < TaskState::Running && task.state() < TaskState::Starting;
        let waits = is_held || task.state() < TaskState::Assigned;
        let is_awaited =
            || self.held.is_some() && has_successor(self.state, self.service, task.spec.as_deref());
        is_wanted(task) && waits && (task.run > 0 || is_awaited()) && self.is_dirty(task)
    }

    /// Whether the task keeps its slot, instead of being replaced, although its node is down.
    pub(crate) fn keeps(&mut self, task: &Task) -> bool {
        let until = node_down::kept_until(self.state, task, self.now);
        until.inspect(|until| self.decision.wake(*until)).is_some()
    }

    /// Whether the task may still be running, and so blocks its successor.
    fn occupies(&self, task: &Task) -> bool {
        occupies(self.state, task) || node_down::runs_until(self.state, task) > Some(self.now)
    }

    /// Adds actions to the decision that create the tasks collected for empty slots, in batches.
    pub(crate) fn create_new(&mut self) {
        let mut new = std::mem::take(&mut self.new).into_iter();
        loop {
            let tasks: Vec<_> = new.by_ref().take(CREATE_TOGETHER).collect();
            if tasks.is_empty() {
                return;
            }
            let mut template = self.task(
                SlotKey::Number(0),
                String::new(),
                0,
                None,
                TaskState::Running,
            );
            template.predecessor_ports = self.awaited_ports(None);
            let action = store_action::Action::CreateTasks(CreateTasks {
                template: Some(template),
                tasks,
            });
            self.decision.push(vec![action.into()]);
        }
    }

    /// Does the work of [`Pass::fill`]. Only tasks of the current version may be batched.
    fn add_first_task(
        &mut self,
        place: SlotKey<'a>,
        tasks: Vec<&'a Arc<Task>>,
        may_batch: bool,
    ) -> Slot<'a> {
        let waits = tasks.iter().any(|task| self.occupies(task));
        match place {
            SlotKey::Number(slot) if may_batch && !waits && self.held.is_none() => {
                let id = (self.ids)().into();
                self.new.push(NewTask { id, slot });
            }
            SlotKey::Number(_) | SlotKey::Node(_) => {
                let action = create(self.make(place, Attempt::default(), waits, None));
                self.decision.push(vec![action]);
            }
        }
        Slot {
            renewed: true,
            touched: true,
            ..Slot::new(place, tasks)
        }
    }

    /// Does the work of [`Pass::settle`], once the slot's version is chosen.
    fn settle_tasks(
        &mut self,
        place: SlotKey<'a>,
        mut tasks: Vec<&'a Arc<Task>>,
        mut may_start: bool,
    ) -> Slot<'a> {
        sort_by_age(&mut tasks);
        for until in tasks
            .iter()
            .filter_map(|task| node_down::runs_until(self.state, task))
            .filter(|until| *until > self.now)
        {
            self.decision.wake(until);
        }
        if let Some(stranded) = self
            .find_stranded(&tasks)
            .filter(|_| !Bug::SlotTwice.enabled())
        {
            return self.settle_stranded(place, tasks, stranded);
        }
        let stand_ins = tasks.extract_if(.., |task| self.state.original_of(task).is_some());
        let mut group: ActionGroup = stand_ins.map(|task| task.removal()).collect();
        let rebooted = tasks
            .last()
            .and_then(|last| node_down::awaits_reboot_until(self.state, last));
        if let Some(until) = rebooted.filter(|until| *until > self.now) {
            self.decision.wake(until);
            may_start = false;
        }
        let Choice {
            keep_clean,
            keep_dirty,
            stopped_now,
            is_held_on_down_node,
        } = self.choose(&tasks);
        may_start &= !is_held_on_down_node;
        group.extend(
            stopped_now
                .iter()
                .map(|task| desire(task, TaskState::Shutdown)),
        );

        group.extend(
            keep_clean
                .into_iter()
                .chain(keep_dirty)
                .filter_map(|task| self.refresh(task)),
        );

        let mut slot = Slot {
            clean: keep_clean,
            dirty: keep_dirty,
            moves: keep_dirty.is_some_and(|task| !self.is_dirty(task)),
            may_start,
            ..Slot::new(place, tasks)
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

    /// Chooses which of a slot's wanted tasks stay.
    fn choose(&mut self, tasks: &[&'a Arc<Task>]) -> Choice<'a> {
        let mut is_held_on_down_node = false;
        let (mut clean, mut dirty): (Vec<_>, Vec<_>) = (Vec::new(), Vec::new());
        let mut stopped_now = Vec::new();
        for &task in tasks.iter().filter(|task| is_wanted(task)) {
            if Bug::SlotTwice.enabled()
                && is_live(task)
                && enforcer::must_leave(self.state, task, self.constraints_of(task))
            {
                continue;
            }
            let is_moving = enforcer::is_moving(self.state, task, self.constraints_of(task));
            let is_kept = self.keeps(task);
            is_held_on_down_node |= is_kept;
            let stays = is_kept || self.may_stay(task, tasks, is_moving);
            if !is_live(task) || !stays {
                stopped_now.push(task);
            } else if is_moving || self.is_dirty(task) {
                dirty.push(task);
            } else {
                clean.push(task);
            }
        }
        // Keep only one live task, or two while a new task must start before the old one stops.
        let keep_clean = take_best(&mut clean);
        let mut keep_dirty = take_best(&mut dirty);
        stopped_now.append(&mut clean);
        stopped_now.append(&mut dirty);
        if let (Some(new), Some(old)) = (keep_clean, keep_dirty)
            && self.old_may_go(old, new, tasks)
        {
            stopped_now.push(old);
            keep_dirty = None;
        }
        Choice {
            keep_clean,
            keep_dirty,
            stopped_now,
            is_held_on_down_node,
        }
    }

    /// Returns whether nothing requires a wanted task of the slot to stop now.
    fn may_stay(&self, task: &'a Arc<Task>, tasks: &[&'a Arc<Task>], is_moving: bool) -> bool {
        self.ended_before(task, tasks)
            .is_none_or(|old| !is_wanted(old))
            && !self.is_obsolete(task)
            && !enforcer::blocks_volume_move(self.state, task)
            && (is_moving || !enforcer::must_leave(self.state, task, self.constraints_of(task)))
    }

    /// Updates a task that keeps running: it is not stranded, and has the service's restart policy.
    fn refresh(&self, task: &Task) -> Option<StoreAction> {
        let has_old_policy = task.run == 0
            && task.desired_state() == TaskState::Running
            && task.policy() != self.policy;
        let is_stranded = task.phase().is_stranded();
        (is_stranded || has_old_policy).then(|| {
            changed(task, |task| {
                if is_stranded {
                    task.make_regular();
                }
                if has_old_policy {
                    task.restart_policy = Some(self.policy);
                }
            })
        })
    }

    /// Replaces the slot's task with one of the newest spec.
    pub(crate) fn renew(&mut self, slot: &Slot<'a>) {
        self.begun += 1;
        let mut group: ActionGroup = Vec::new();
        let mut waits = slot
            .tasks
            .iter()
            .any(|task| !is_wanted(task) && self.occupies(task));
        if let Some(old) = slot.dirty
            && self.order_for(old, None) == UpdateOrder::StopFirst
        {
            // Stop a running task only once its successor is ready: the image pull may take
            // minutes, or fail.
            let runs_on = old.state() == TaskState::Running;
            if !runs_on {
                group.push(desire(old, TaskState::Shutdown));
            }
            // An unassigned task has no container to wait for.
            waits |= runs_on || (old.state() >= TaskState::Assigned && self.occupies(old));
        } else {
            waits |= slot.dirty.is_some() && self.protection == Protection::DependsOnNode;
        }
        let attempt = self
            .failed_beside(slot)
            .and_then(|failed| self.next_attempt(failed, slot, true));
        group.push(create(self.make(
            slot.place,
            attempt.unwrap_or_default(),
            waits,
            slot.dirty.or(slot.tasks.last().copied()).map(|it| &**it),
        )));
        self.decision.push(group);
    }

    /// Returns the most recent replacement task that failed while the old task kept running
    /// (start-first). The replacement is retried after the restart delay.
    pub(crate) fn failed_beside(&self, slot: &Slot<'a>) -> Option<&'a Arc<Task>> {
        // When the current task is being moved to another node, consider only newer tasks. Older
        // ones have the same spec too, but are not failed replacements.
        let is_later =
            |task: &&Arc<Task>| !slot.moves || slot.dirty.is_none_or(|old| old.id != task.id);
        let mut newest_first = slot.tasks.iter().rev().copied().take_while(is_later);
        newest_first.find(|task| {
            ended_by_itself(task)
                && task.spec_version == self.service.spec_version
                && !slot.has_outlived(task)
        })
    }

    /// Whether replacement tasks have failed as often as the restart policy allows. If so, the old
    /// task keeps running.
    pub(crate) fn has_given_up(&self, slot: &Slot<'a>) -> bool {
        slot.dirty.is_some()
            && self
                .failed_beside(slot)
                .is_some_and(|failed| self.next_attempt(failed, slot, true).is_none())
    }

    /// Advances the desired state of a waiting task once its restart delay has passed and its
    /// predecessor has ended.
    fn release(&mut self, task: &Arc<Task>, slot: &Slot<'_>) -> Option<StoreAction> {
        if let Some(held) = &self.held {
            // A change of the dependency triggers a new pass, so no timer is needed. Only update
            // the reason in the task's status, if it has changed.
            let status = task.status.as_ref();
            let stored = status.and_then(|status| status.reason.as_ref());
            let has_changed = stored.is_some_and(|stored| stored.message != held.message);
            return (has_changed && task.state() <= TaskState::Pending).then(|| {
                let status = TaskStatus {
                    timestamp: Some(timestamp(self.now)),
                    err: held.message.clone(),
                    reason: Some(held.clone()),
                    ..status.cloned().unwrap_or_default()
                };
                // A report would be ignored, since it is no newer than the stored one.
                update(Task {
                    status: Some(status),
                    spec: None,
                    ..Task::clone(task)
                })
            });
        }
        let blocked = slot
            .tasks
            .iter()
            .any(|other| other.id != task.id && !is_wanted(other) && self.occupies(other));
        if blocked {
            return None; // The predecessor's end triggers a new pass.
        }
        // Wait for the restart delay, unless its end time came from a leader whose clock was ahead.
        match restart::was_held_until(task, self.now) {
            Some(at) if at > self.now => {
                self.decision.wake(at);
                None
            }
            // In a stop-first update, only prepare the new task. The old one is stopped once the
            // new one is ready.
            _ if self.prepares_only
                || slot.dirty.is_some_and(|old| self.must_wait_for(old, task)) =>
            {
                let held = task.desired_state() < TaskState::Ready;
                held.then(|| desire(task, TaskState::Ready))
            }
            _ => Some(desire(task, TaskState::Running)),
        }
    }

    /// Creates the successor in a slot without a live task; `None` if the policy forbids one.
    fn successor(&mut self, slot: &Slot<'a>) -> Option<StoreAction> {
        // A wrong clock may have made an earlier, failed attempt look like the last one.
        let has_completed = |task: &&Arc<Task>| {
            task.run == self.run && task.state() == TaskState::Complete && ended_by_program(task)
        };
        if self.run > 0 && slot.tasks.iter().any(has_completed) {
            return None;
        }
        // Prefer the task that just ended over the task with the latest timestamp, because leaders'
        // clocks differ.
        let just_ended = slot.tasks.iter().rfind(|task| is_wanted(task));
        let last = *just_ended.or(slot.tasks.last())?;
        let last = self.ended_before(last, &slot.tasks).unwrap_or(last);
        let same_spec = !self.is_dirty(last);
        if !same_spec && !is_wanted(last) && ended_by_itself(last) {
            return None; // The slot had finished; a new spec reaches it as an update.
        }
        // A task that is obsolete or stopped for a volume's move has not failed, so the policy does
        // not apply.
        let mut tasks = slot.tasks.iter();
        let is_moved = tasks.any(|task| enforcer::blocks_volume_move(self.state, task));
        let attempt = if is_moved || self.is_obsolete(last) {
            Attempt {
                restarts: if same_spec { last.restarts } else { 0 },
                ..Attempt::default()
            }
        } else {
            self.next_attempt(last, slot, same_spec)?
        };
        let waits = slot.tasks.iter().any(|task| self.occupies(task));
        Some(create(self.make(slot.place, attempt, waits, Some(last))))
    }

    /// Returns the predecessor of an unassigned `task`, if it has ended by itself on the draining
    /// node that holds its volumes. `task` was created to replace it elsewhere. If it started on
    /// that node instead, it would bypass the restart policy.
    fn ended_before(&self, task: &Task, tasks: &[&'a Arc<Task>]) -> Option<&'a Arc<Task>> {
        if !task.node_id.is_empty() {
            return None;
        }
        let mut older = tasks.iter().rev().skip_while(|other| other.id != task.id);
        older.nth(1).copied().filter(|old| {
            ended_by_itself(old)
                && !self.is_dirty(old)
                && enforcer::is_kept_by_volumes(self.state, old)
        })
    }

    /// Applies the restart policy to `last`; `None` if it forbids a successor.
    fn next_attempt(&self, last: &Task, slot: &Slot<'a>, same_spec: bool) -> Option<Attempt> {
        match restart::next(&self.policy, last, &slot.tasks, same_spec) {
            Next::Never => None,
            Next::Now { restarts } => Some(Attempt {
                restarts,
                ..Attempt::default()
            }),
            Next::After { delay, restarts } => {
                let refused = restart::was_rejected(last);
                // If the node rejected the task while preparing it during its restart delay, the
                // successor must also wait until that delay ends.
                let held_until = restart::was_held_until(last, self.now).filter(|_| refused);
                let at = (self.now + delay).max(held_until.unwrap_or_default());
                Some(Attempt {
                    restarts,
                    not_before: Some(at),
                    refused: refused.then(|| retry_reason(last, at, self.now)),
                })
            }
        }
    }

    /// Builds the slot's next task, which follows `predecessor`.
    fn make(
        &mut self,
        place: SlotKey<'_>,
        attempt: Attempt,
        waits: bool,
        predecessor: Option<&Task>,
    ) -> Task {
        let Attempt {
            restarts,
            not_before,
            refused,
        } = attempt;
        // Otherwise report the unmet dependency, if any. The two reasons do not overlap, because a
        // service that waits for a dependency has not run any task yet.
        let refused = refused.or_else(|| self.held.clone());
        // Preparing a task configures its IP address, so a task with a fixed address must not be
        // prepared while the old task runs.
        let refused = refused.or_else(|| {
            (waits && self.service.task_spec().is_some_and(has_slot_addresses)).then(|| Reason {
                code: RESTART_DELAYED.to_owned(),
                message: "the previous task keeps the slot's address until it stops or its node is removed".to_owned(),
                since: Some(timestamp(self.now)),
                ..Reason::default()
            })
        });
        let waits = waits || self.prepares_only || self.held.is_some();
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
        task.predecessor_ports = self.awaited_ports(predecessor);
        if desired == TaskState::Pending {
            task.status = refused.map(|reason| TaskStatus {
                err: reason.message.clone(),
                reason: Some(reason),
                ..TaskStatus::default()
            });
        }
        task
    }

    fn task(
        &self,
        place: SlotKey<'_>,
        id: String,
        restarts: u32,
        not_before: Option<Duration>,
        desired: TaskState,
    ) -> Task {
        let (slot, node_id) = match place {
            SlotKey::Number(number) => (number, String::new()),
            SlotKey::Node(id) => (0, id.to_owned()),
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
            endpoint: self.endpoint.cloned(),
            run: self.run,
            mount_grants: self.service.task_grants(),
            ..Task::default()
        }
    }
}

/// Builds the status reason that explains why the successor of a rejected task is waiting.
fn retry_reason(last: &Task, at: Duration, now: Duration) -> Reason {
    let refusal = last.status.as_ref().map_or("", |status| &status.err);
    Reason {
        code: RESTART_DELAYED.to_owned(),
        object: Blocker::Task(&last.id).to_string(),
        message: format!("{refusal} (tried again after {:?})", at.saturating_sub(now)),
        diagnosis: Some(Diagnosis::new(Cause::RetryDelayed, "", refusal)),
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

/// Removes and returns the task to keep: a serving one, else the most advanced, else the oldest.
fn take_best<'a>(tasks: &mut Vec<&'a Arc<Task>>) -> Option<&'a Arc<Task>> {
    let best = (0..tasks.len()).max_by_key(|&at| {
        let task = tasks[at];
        (is_serving(task), task.state(), std::cmp::Reverse(at))
    })?;
    Some(tasks.remove(best))
}
