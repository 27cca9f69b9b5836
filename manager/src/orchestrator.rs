//! Decides which tasks should exist.
//!
//! Maps a [`State`], a time and a source of IDs to groups of actions, without accessing the clock,
//! network or store. [`decide`] is the only entry point and handles one service. Start-up,
//! failover, restarts, updates and scaling all use it, because it compares the observed with the
//! desired state and remembers nothing. The orchestrator never chooses nodes (the scheduler does),
//! and never sets the task states that agents report.
//!
//! A slot is the position of one replica: a number in a replicated service, a node in a global one.
//! [`slot`] decides for one slot, and [`update`] across all slots of a service.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use swarm_proto::TaskId;
use swarm_proto::v1::{Service, StoreAction, TaskState, object, service_mode, store_action};
use swarm_store::State;

use crate::leader::ActionGroup;
use crate::volumes::directories;

pub(crate) mod admission;
pub mod autoscale;
mod budget;
pub(crate) mod convergence;
mod dependencies;
mod dirty;
mod dormant;
pub(crate) mod enforcer;
mod global;
mod handover;
mod hold;
mod hooks;
mod job;
mod members;
mod moves;
pub mod node_down;
pub(crate) mod one_off;
mod reaper;
pub(crate) mod renewal;
mod replicated;
mod restart;
pub(crate) mod restored;
pub mod roles;
pub(crate) mod rollback;
pub(crate) mod run;
mod slot;
mod slot_data;
pub(crate) mod subnet_growth;
mod throttle;
mod update;
pub mod view;

pub(crate) use dirty::move_order;
pub(crate) use enforcer::displaces_tasks;

/// Maximum number of tasks created per service and pass; the rest follow in the next pass.
const CREATE_MAX: usize = 4096;

/// A generator of task IDs: random on the leader, sequential in tests.
pub type Ids<'a> = &'a mut dyn FnMut() -> TaskId;

/// The orchestrator's decision for one service.
#[derive(Debug, Default)]
pub struct Decision {
    /// Groups of actions. Each group is committed atomically and independently of the others.
    pub groups: Vec<ActionGroup>,
    /// The time at which to decide again, even if nothing changes.
    pub wake_at: Option<Duration>,
    /// Names of services whose task changes trigger a new decision for this service.
    pub waits_for: Vec<String>,
    /// Whether it stops a member of a group of services. The decisions for the other services must
    /// see that, so it must be committed before them.
    pub takes_turn: bool,
}

impl Decision {
    fn wake(&mut self, at: Duration) {
        self.wake_at = Some(self.wake_at.map_or(at, |known| known.min(at)));
    }

    fn push(&mut self, group: ActionGroup) {
        if !group.is_empty() {
            self.groups.push(group);
        }
    }

    /// Returns the IDs of the tasks that the decision changes. A second change would conflict.
    fn touched(&self) -> HashSet<String> {
        let actions = self.groups.iter().flatten();
        actions.filter_map(task_id).map(str::to_owned).collect()
    }
}

/// Reconciles one service. If the service no longer exists, removes its tasks.
pub fn decide(state: &State, service_id: &str, now: Duration, ids: Ids<'_>) -> Decision {
    let mut decision = Decision::default();
    if service_id.is_empty() {
        reaper::decide_attachments(state, now, &mut decision);
        return decision;
    }
    match state.service(service_id) {
        None => {
            for record in directories::of_removed(state, service_id) {
                decision.push(vec![record]);
            }
            replicated::remove_all(state, service_id, &mut decision);
        }
        Some(service) if service.is_dormant() || is_skipped(state, service) => {
            dormant::decide(state, service, &mut decision);
        }
        Some(service) => reconcile(state, service, now, ids, &mut decision),
    }
    one_off::decide(state, service_id, now, &mut decision);
    let touched = decision.touched();
    reaper::decide(state, service_id, now, &touched, &mut decision);
    decision
}

/// Whether the cluster is a rehearsal that does not run the service.
fn is_skipped(state: &State, service: &Service) -> bool {
    state
        .rehearsal()
        .is_some_and(|it| it.skipped().contains_key(service.name()))
}

/// Whether the orchestrator has caught up with a service. Until then, a new global service or one
/// with new constraints looks converged.
pub(crate) fn is_reconciled(state: &State, service_id: &str, now: Duration) -> bool {
    decide(state, service_id, now, &mut || TaskId::from("unused"))
        .groups
        .is_empty()
}

/// Whether another service or a `pre_start` hook keeps the service's current version from starting.
#[must_use]
pub fn is_held(state: &State, service: &Service) -> bool {
    service.pending_hook.is_some()
        || held_by_others(state, service, Duration::MAX, &mut Decision::default()).is_some()
}

fn held_by_others(
    state: &State,
    service: &Service,
    now: Duration,
    decision: &mut Decision,
) -> Option<hold::Hold> {
    dependencies::unmet(state, service, decision)
        .or_else(|| handover::awaited(state, service, now, decision))
        .or_else(|| restored::awaited(state, service, now, decision))
}

/// Reconciles a service with its current version or, while that is held back, the serving one.
fn reconcile(
    state: &State,
    service: &Arc<Service>,
    now: Duration,
    ids: Ids<'_>,
    decision: &mut Decision,
) {
    let hold = held_by_others(state, service, now, decision)
        .or_else(|| hooks::decide(state, service, now, ids, decision));
    let serving = hold
        .as_ref()
        .and_then(|_| hold::version_of(service, hold::serving_task(state, service)?));
    if let (Some(hold), Some(_)) = (&hold, &serving) {
        update::held::decide(
            &mut slot::Pass::new(state, service, now, ids, decision),
            hold,
        );
        if hold.needs_volumes || handover::must_yield(state, service, now) {
            let tasks = state
                .tasks_of_service(&service.id)
                .filter(|task| view::is_wanted(task));
            return decision.push(
                tasks
                    .map(|task| view::desire(task, TaskState::Shutdown))
                    .collect(),
            );
        }
    }
    let earlier = update::paused::versions(state, service);
    let mut pass = slot::Pass::new(
        state,
        serving.as_ref().unwrap_or(service),
        now,
        ids,
        decision,
    );
    match &serving {
        Some(serving) => pass.endpoint = serving.endpoint.as_ref(),
        None => {
            pass.held = hold.map(|hold| hold.reason(now));
            pass.earlier = Some(&earlier);
        }
    }
    let (slots, retiring) = match service.mode() {
        service_mode::Mode::Global(_) => global::decide(&mut pass),
        service_mode::Mode::Replicated(mode) => {
            let slots = replicated::decide(&mut pass, mode.replicas.unwrap_or(1));
            (slots, global::Retiring::default())
        }
        // Jobs get no rolling update; a change starts a new run, unless the job is scheduled.
        job => return job::decide(&mut pass, job),
    };
    pass.create_new();
    if serving.is_none() {
        update::decide(&mut pass, &slots, &retiring);
    }
    moves::decide(&mut pass, &slots);
    moves::sideline(&mut pass, &slots);
}

fn task_id(action: &StoreAction) -> Option<&str> {
    match action.action.as_ref()? {
        store_action::Action::Update(object) | store_action::Action::Create(object) => {
            match object.object.as_ref()? {
                object::Object::Task(task) => Some(&task.id),
                _ => None,
            }
        }
        store_action::Action::Remove(remove) => remove.r#ref.as_ref().map(|r| r.id.as_str()),
        store_action::Action::TaskStatus(update) => Some(&update.task_id),
        _ => None,
    }
}

#[cfg(test)]
mod tests;
