//! Keeps the old version in the slots that a paused update has not reached.
//!
//! Otherwise each crash, reboot or lost node would spread the failed version to another slot.

use std::collections::BTreeMap;
use std::sync::Arc;

use swarm_proto::v1::{Service, Task, TaskState, UpdateState};
use swarm_store::State;

use super::rollback::check_files_exist;
use super::status::current;
use crate::orchestrator::dirty::{SpecCache, is_dirty};
use crate::orchestrator::enforcer::has_new_constraints;
use crate::orchestrator::hold::version_of;
use crate::orchestrator::slot::{SlotKey, Versions};
use crate::orchestrator::view::{is_wanted, updated_at};

/// Returns the slots that keep an earlier version. There are none unless the update is paused.
pub(crate) fn versions<'a>(state: &'a State, service: &'a Service) -> Versions<'a> {
    if current(service).is_none_or(|status| status.state() != UpdateState::Paused) {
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
        let is_reached = tasks.iter().any(|task| is_wanted(task) && !is_old(task));
        let last = (tasks.into_iter())
            .max_by_key(|task| (is_wanted(task), updated_at(task)))
            .filter(|task| !is_reached && is_old(task))?;
        let version = known
            .entry(last.spec_version?.index)
            .or_insert_with(|| version_of(service, last).filter(|it| can_start(state, it)));
        Some((place, version.clone()?))
    });
    kept.collect()
}

fn can_start(state: &State, version: &Service) -> bool {
    (version.spec.iter()).all(|spec| check_files_exist(state, spec).is_ok())
}
