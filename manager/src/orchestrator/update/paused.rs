//! Keeps the old version in the slots that a paused update has not reached.
//!
//! Otherwise each crash, reboot or lost node would spread the failed version to another slot.

use std::collections::BTreeMap;
use std::sync::Arc;

use swarm_proto::v1::{Service, Task, TaskState, UpdateState};
use swarm_store::State;

use crate::orchestrator::dirty::{SpecCache, is_dirty};
use crate::orchestrator::enforcer::has_new_constraints;
use crate::orchestrator::hold::{runs_revision, version_of};
use crate::orchestrator::rollback::check_complete;
use crate::orchestrator::slot::{SlotKey, Versions};
use crate::orchestrator::view::{current_update, ended_by_program, is_wanted, updated_at};
use crate::volumes::handover::has_successor;

/// Returns the slots that keep an earlier version. There are none unless the update is paused.
pub(crate) fn versions<'a>(state: &'a State, service: &'a Service) -> Versions<'a> {
    if current_update(service).is_none_or(|status| status.state() != UpdateState::Paused) {
        return Versions::new();
    }
    let mut slots: BTreeMap<_, Vec<&Arc<Task>>> = BTreeMap::new();
    for task in state.tasks_of_service(&service.id) {
        if task.desired_state() != TaskState::Remove {
            slots.entry(SlotKey::of(task)).or_default().push(task);
        }
    }
    let compared = SpecCache::default();
    let is_old = |task: &Task| {
        task.spec_version != service.spec_version
            && (is_dirty(task, service, &compared) || has_new_constraints(service, task))
    };
    let mut known = BTreeMap::new();
    let kept = slots.into_iter().filter_map(|(place, tasks)| {
        let last = old_occupant(service, &tasks, is_old)?;
        if !is_wanted(last) && has_successor(state, service, last.spec.as_deref()) {
            return None;
        }
        let version = known
            .entry(last.spec_version?.index)
            .or_insert_with(|| version_of(service, last).filter(|it| can_start(state, it)));
        Some((place, version.clone()?))
    });
    kept.collect()
}

/// Returns the task that has the slot, or had it last, unless the update has reached the slot.
fn old_occupant<'a>(
    service: &Service,
    tasks: &[&'a Arc<Task>],
    is_old: impl Fn(&Task) -> bool,
) -> Option<&'a Arc<Task>> {
    let mut wanted = tasks.iter().copied().filter(|task| is_wanted(task));
    if let Some(first) = wanted.next() {
        return (is_old(first) && wanted.all(|task| is_old(task))).then_some(first);
    }
    let has_taken_over = tasks.iter().any(|task| {
        task.spec_version == service.spec_version
            && task.running_since.is_some()
            && !ended_by_program(task)
    });
    let last = *tasks.iter().max_by_key(|task| updated_at(task))?;
    // A node that has been away for long may have missed earlier updates too.
    let is_previous = runs_revision(last, service.rollback_revision()?);
    (!has_taken_over && is_previous && is_old(last)).then_some(last)
}

/// Whether all that the version needs still exists.
fn can_start(state: &State, version: &Service) -> bool {
    let mut specs = version.spec.iter();
    specs.all(|spec| check_complete(state, spec).is_ok())
}
