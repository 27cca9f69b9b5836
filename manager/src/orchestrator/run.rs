//! The leader loop that runs the orchestrator.
//!
//! Events only select which services to reconcile; each decision reads the newest state. A new
//! leader reconciles all services.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use swarm_proto::defaults::NO_SUITABLE_NODE;
use swarm_proto::task_model::Phase;
use swarm_proto::task_state::is_terminal;
use swarm_proto::v1::object::Object as Kind;
use swarm_proto::v1::store_action::Action;
use swarm_proto::v1::{
    Node, NodeAvailability, Service, StoreAction, Task, TaskState, UpdateState, service_mode,
};
use swarm_proto::{ServiceId, Siblings, TaskId};
use swarm_space::spare;
use swarm_store::{Event, State};
use tokio::time::Instant;

use super::decide;
use super::enforcer::blocks_volume_move;
use super::throttle::Throttle;
use super::view::{
    WAITS_FOR_ROOM, awaited_writer, is_lost, is_pending_with, is_serving, on_departing_node,
};
use crate::leader::{ActionGroup, Feed, LoopContext, YieldBudget, sleep_until, weight};
use crate::timing::{RETRY, TIMER_MAX};

/// Number of changes after which a pass ends and proposes them.
const CHANGES_MAX: usize = 10_000;
/// Number of visited tasks after which a pass ends, so that new events are not delayed.
const LOOKED_MAX: usize = 10_000;

/// Reconciles tasks with their services until the term ends.
pub(crate) async fn run(context: LoopContext) {
    let mut feed = Feed::new(&context);
    let mut queue = WorkQueue::default();
    let mut budget = YieldBudget::default();
    queue.add_all(feed.state());
    loop {
        if let Some((seen, groups)) = queue.work(&context, &mut budget).await {
            let Some(proposed) = context.submit(groups).await else {
                return;
            };
            if proposed.failed.is_some() {
                feed = Feed::new(&context);
                queue.add_all(feed.state());
            }
            // These actions conflicted with a concurrent write. Retry them explicitly, because that
            // write may not trigger a reconciliation.
            for action in proposed.refused.iter().flatten() {
                queue.retry_later(&seen, action);
            }
        }
        let fed = tokio::select! {
            biased;
            () = context.cancel.cancelled() => return,
            fed = feed.next(&context) => fed,
            () = std::future::ready(()), if !queue.dirty.is_empty() => continue,
            () = sleep_until(queue.next_timer()) => continue,
            () = sleep_until(queue.again_at) => {
                queue.add_refused();
                continue;
            }
        };
        queue.add_refused();
        let Some(changes) = fed else { return };
        let observe = |state: &State, events: &[Event]| queue.observe(state, events);
        budget.each(&changes, observe).await;
    }
}

/// The services to reconcile, now and later.
#[derive(Debug, Default)]
struct WorkQueue {
    dirty: BTreeSet<ServiceId>,
    /// Services whose last write the state machine rejected. They are
    /// retried at the next change, or at `again_at` at the latest. Retrying at once would busy-loop
    /// if the write is always rejected.
    refused: BTreeSet<ServiceId>,
    again_at: Option<Instant>,
    /// Wake-up timers on the monotonic clock. When one fires, the service is reconciled against the
    /// wall clock.
    timers: BTreeSet<(Instant, ServiceId)>,
    timer_of: BTreeMap<ServiceId, Instant>,
    /// For each service name, the services to reconcile when that service's tasks change.
    waiting: BTreeMap<String, BTreeSet<ServiceId>>,
    throttle: Throttle,
}

impl WorkQueue {
    /// Reconciles queued services until the pass reaches its size limit. Returns the resulting
    /// actions and the state that they are based on.
    async fn work(
        &mut self,
        context: &LoopContext,
        budget: &mut YieldBudget,
    ) -> Option<(Arc<State>, Vec<ActionGroup>)> {
        let (now, instant) = (context.now(), Instant::now());
        while let Some((at, _)) = self.timers.first()
            && *at <= instant
        {
            if let Some((_, service)) = self.timers.pop_first() {
                self.timer_of.remove(&service);
                self.dirty.insert(service);
            }
        }
        if self.dirty.is_empty() {
            return None;
        }
        let state = context.consensus.store().state();
        let mut groups = Vec::new();
        let (mut changes, mut looked) = (0, 0);
        let mut ids = Siblings::new();
        let mut next_id = || TaskId::from(ids.next_id());
        while changes < CHANGES_MAX
            && looked < LOOKED_MAX
            && let Some(service) = self.dirty.pop_first()
        {
            let mut decision = decide(&state, &service, now, &mut next_id);
            self.throttle
                .apply(&mut decision, now, spare::is_running_out);
            let decided: usize = decision.groups.iter().flatten().map(weight).sum();
            let tasks = state.count_of_service(&service) + 1;
            budget.spent(tasks + decided).await;
            changes += decided;
            looked += tasks;
            groups.extend(decision.groups);
            self.waits(&service, decision.waits_for);
            let wake_at = decision.wake_at;
            let wake_at = wake_at.map(|at| instant + at.saturating_sub(now).min(TIMER_MAX));
            self.set_timer(service, wake_at);
            if decision.takes_turn {
                break;
            }
        }
        Some((state, groups))
    }

    /// Schedules another reconciliation of the service whose action was rejected. `seen` is the
    /// state that the action was based on.
    fn retry_later(&mut self, seen: &State, action: &StoreAction) {
        if let Some(service) = service_of(seen, action) {
            self.refused.insert(service);
            self.again_at.get_or_insert_with(|| Instant::now() + RETRY);
        }
    }

    fn add_refused(&mut self) {
        self.dirty.append(&mut self.refused);
        self.again_at = None;
    }

    /// Replaces the list of services that `service` waits for.
    fn waits(&mut self, service: &ServiceId, names: Vec<String>) {
        self.waiting.retain(|_, waiters| {
            waiters.remove(service);
            !waiters.is_empty()
        });
        for name in names {
            self.waiting
                .entry(name)
                .or_default()
                .insert(service.clone());
        }
    }

    /// Queues the services that wait for the service `name`, which may have been removed.
    fn add_waiting(&mut self, name: Option<&str>) {
        if let Some(waiters) = name.and_then(|name| self.waiting.get(name)) {
            self.dirty.extend(waiters.iter().cloned());
        }
    }

    fn set_timer(&mut self, service: ServiceId, at: Option<Instant>) {
        if let Some(old) = self.timer_of.remove(&service) {
            self.timers.remove(&(old, service.clone()));
        }
        if let Some(at) = at {
            self.timers.insert((at, service.clone()));
            self.timer_of.insert(service, at);
        }
    }

    fn next_timer(&self) -> Option<Instant> {
        self.timers.first().map(|(at, _)| *at)
    }

    fn add_all(&mut self, state: &State) {
        self.dirty
            .extend(state.services().map(|service| ServiceId::from(&service.id)));
        // Include tasks whose service was removed while this loop was not running.
        for task in state.tasks() {
            if !self.dirty.contains(task.service_id.as_str()) {
                self.dirty.insert(ServiceId::from(&task.service_id));
            }
        }
    }

    /// Queues the services that the events affect. `state` is the state after the events.
    fn observe(&mut self, state: &State, events: &[Event]) {
        for event in events {
            match event {
                Event::Service { old, new } => {
                    self.dirty.insert(ServiceId::from(event.id()));
                    self.add_waiting(new.as_deref().or(old.as_deref()).map(Service::name));
                    // A new version can close a cycle of waiting services anywhere.
                    if old.as_ref().map(|it| it.spec_version)
                        != new.as_ref().map(|it| it.spec_version)
                    {
                        self.dirty
                            .extend(std::mem::take(&mut self.waiting).into_values().flatten());
                    }
                }
                Event::Task { old, new } => {
                    let task = new.as_ref().or(old.as_ref());
                    self.add_waiting(task.map(|task| task.service_name()));
                    if let Some(task) = task
                        && task_differs(old.as_deref(), new.as_deref())
                        && !is_normal_progress(state, old.as_deref(), new.as_deref())
                    {
                        self.dirty.insert(ServiceId::from(&task.service_id));
                    }
                }
                Event::Node { old, new } => {
                    if node_differs(old.as_deref(), new.as_deref()) {
                        self.add_node(state, event.id());
                    }
                }
                Event::Cluster { old, new } => {
                    let limit = |cluster: &swarm_proto::v1::Cluster| {
                        cluster
                            .spec
                            .as_ref()
                            .and_then(|spec| spec.task_history_limit)
                    };
                    if old.as_deref().and_then(limit) != new.as_deref().and_then(limit) {
                        self.add_all(state);
                    }
                }
                Event::VolumeMove { old, new } => {
                    let stopped_tasks = old.as_ref().is_some_and(|old| old.stops_tasks());
                    if let Some(new) = new
                        .as_ref()
                        .filter(|new| new.stops_tasks() != stopped_tasks)
                    {
                        self.add_node(state, &new.source);
                    }
                }
                Event::Network { .. }
                | Event::Secret { .. }
                | Event::Config { .. }
                | Event::ClusterContainer { .. }
                | Event::ClusterVolume { .. }
                | Event::StackRevision { .. }
                | Event::DataCopy { .. }
                | Event::VolumeRestore { .. }
                | Event::Certificate { .. }
                | Event::ClusterImage { .. }
                | Event::StagedPart { .. } => {}
            }
        }
    }

    /// Queues the services with a task on the node, those that wait for them, and all global services.
    fn add_node(&mut self, state: &State, node_id: &str) {
        for task in state.tasks_on_node(node_id) {
            self.add_waiting(Some(task.service_name()));
            self.dirty.insert(ServiceId::from(&task.service_id));
        }
        for service in state.services() {
            if let service_mode::Mode::Global(_) | service_mode::Mode::GlobalJob(_) = service.mode()
            {
                self.dirty.insert(ServiceId::from(&service.id));
            }
        }
    }
}

/// Returns the service that an action concerns.
fn service_of(state: &State, action: &StoreAction) -> Option<ServiceId> {
    let task = |id: &str| Some(state.task(id)?.service_id.clone());
    let id = match action.action.as_ref()? {
        Action::Create(object) | Action::Update(object) => match object.object.as_ref()? {
            Kind::Task(task) => task.service_id.clone(),
            Kind::Service(service) => service.id.clone(),
            _ => return None,
        },
        Action::CreateTasks(wanted) => wanted.template.as_ref()?.service_id.clone(),
        Action::Remove(removed) => task(&removed.r#ref.as_ref()?.id)?,
        Action::TaskStatus(report) => task(&report.task_id)?,
        _ => return None,
    };
    Some(ServiceId::from(&id))
}

/// Whether a task changed in a way that affects decisions. Most reports show only progress.
fn task_differs(old: Option<&Task>, new: Option<&Task>) -> bool {
    let (Some(old), Some(new)) = (old, new) else {
        return true;
    };
    let seen = |task: &Task| {
        let state = task.state();
        let milestone = (
            state >= TaskState::Assigned,
            state >= TaskState::Ready,
            state >= TaskState::Running,
            is_terminal(state),
        );
        // Detect when a task becomes unschedulable: a rolling update may have to stop the old task
        // to make room.
        let status = task.status.as_ref().filter(|_| task.node_id.is_empty());
        let waits = status.is_some_and(|status| status.reason.is_some());
        (
            task.desired_state,
            task.moving,
            (task.phase(), task.restart_policy),
            milestone,
            waits,
            awaited_writer(task).map(str::to_owned),
            [NO_SUITABLE_NODE, WAITS_FOR_ROOM].map(|code| is_pending_with(task, code)),
            is_serving(task),
        )
    };
    seen(old) != seen(new)
}

/// Whether the change is just the normal start-up progress of a task that is up to date, may stay
/// on its node, and is not awaited by a rolling update. Skipping such changes saves a full scan of
/// a large service for each task that starts.
fn is_normal_progress(state: &State, old: Option<&Task>, new: Option<&Task>) -> bool {
    let (Some(old), Some(new)) = (old, new) else {
        return false;
    };
    let Some(service) = state.service(&new.service_id) else {
        return false;
    };
    let progresses = old.desired_state == new.desired_state
        && old.restart_policy == new.restart_policy
        && [old.phase(), new.phase()] == [Phase::Regular; 2]
        && !new.moving
        && new.desired_state() == TaskState::Running
        && !is_terminal(new.state())
        && awaited_writer(new).is_none()
        && (is_serving(new) || !is_serving(old));
    let updating = service.update_status.as_ref().is_some_and(|status| {
        status.spec_version == service.spec_version
            && !matches!(
                status.state(),
                UpdateState::Completed | UpdateState::RollbackCompleted
            )
    });
    progresses
        && !updating
        && new.spec_version == service.spec_version
        && !is_constrained(service)
        && !on_departing_node(state, new)
        && !blocks_volume_move(state, new)
        && state
            .node(&new.node_id)
            .is_some_and(|node| !is_lost(node) && node.availability() == NodeAvailability::Active)
}

fn is_constrained(service: &Service) -> bool {
    let placement = service.placement();
    placement.is_some_and(|placement| !placement.constraints.is_empty())
}

/// Whether a node changed in a way that affects its tasks.
fn node_differs(old: Option<&Node>, new: Option<&Node>) -> bool {
    let (Some(old), Some(new)) = (old, new) else {
        return true;
    };
    let seen = |node: &Node| {
        node.status
            .as_ref()
            .map(|status| (status.state, status.addr.clone()))
    };
    let described = |node: &Node| {
        let description = node.description.as_ref();
        description.map(|d| {
            (
                d.hostname.clone(),
                d.platform.clone(),
                d.engine_labels.clone(),
            )
        })
    };
    old.spec != new.spec
        || old.departure() != new.departure()
        || old.role != new.role
        || old.volumes_recorded != new.volumes_recorded
        || seen(old) != seen(new)
        || described(old) != described(new)
}
