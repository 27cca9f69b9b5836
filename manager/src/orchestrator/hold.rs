//! Keeps a service on its previous version while the current one may not start.
//!
//! A dependency, a former writer of its data or a `pre_start` hook holds a version back. Meanwhile
//! the slots are reconciled with the version that is serving, so that restarts, scaling and drains
//! do not start the new one.

use std::sync::Arc;
use std::time::Duration;

use swarm_proto::defaults::WAITS_FOR_SERVICE;
use swarm_proto::replace::{is_up_to_date, same_container};
use swarm_proto::time::timestamp;
use swarm_proto::v1::{Reason, Service, ServiceRevision, Task, TaskState};
use swarm_store::State;

use super::view::{created_at, is_serving, is_wanted};

/// The reason why a service's current version may not start.
#[derive(Debug, Default)]
pub(crate) struct Hold {
    /// What the service waits for: "service ID" or "task ID".
    pub(crate) object: String,
    /// "waits for …", or the description of a failure.
    pub(crate) message: String,
    /// Set if waiting is futile: the ID of the task that has failed, or "" if it is unknown.
    pub(crate) failed_task: Option<String>,
    /// Whether the old tasks must stop, because a hook needs their writable volumes.
    pub(crate) needs_volumes: bool,
}

impl Hold {
    /// Returns the status reason of a task that waits.
    pub(super) fn reason(&self, now: Duration) -> Reason {
        Reason {
            code: WAITS_FOR_SERVICE.to_owned(),
            object: self.object.clone(),
            message: self.message.clone(),
            since: Some(timestamp(now)),
            diagnosis: None,
        }
    }
}

/// Whether the task was created during a hold and has not been allowed to start.
pub(super) fn is_held(task: &Task) -> bool {
    task.desired_state() != TaskState::Running
        && task.state() <= TaskState::Pending
        && task.reason().is_some_and(|it| it.code == WAITS_FOR_SERVICE)
}

/// Whether a task of the service's current version has been allowed to start.
pub(super) fn is_released(state: &State, service: &Service) -> bool {
    state.tasks_of_service(&service.id).any(|task| {
        // An ended task with an equal spec is from an earlier deployment of it.
        let is_current = task.spec_version == service.spec_version
            || (task.run == 0 && is_wanted(task) && is_up_to_date(task, service));
        is_current && !is_held(task)
    })
}

/// Returns a task of the version that serves, or has served last. Jobs have none.
pub(super) fn serving_task<'a>(state: &'a State, service: &Service) -> Option<&'a Arc<Task>> {
    let tasks = state.tasks_of_service(&service.id);
    tasks
        .filter(|task| task.run == 0 && task.desired_state() != TaskState::Remove && !is_held(task))
        .max_by_key(|task| {
            (
                is_serving(task),
                task.running_since.is_some(),
                created_at(task),
            )
        })
}

/// Whether the task's container is what the revision specifies.
pub(super) fn runs_revision(task: &Task, revision: &ServiceRevision) -> bool {
    let specified = revision.spec.as_ref().and_then(|spec| spec.task.as_deref());
    task.spec
        .as_deref()
        .zip(specified)
        .is_some_and(|(own, other)| same_container(own, other))
}

/// Returns the service as if the task's version were its current one. It must not be stored.
pub(super) fn version_of(service: &Service, task: &Task) -> Option<Arc<Service>> {
    // Constraints, credentials and the restart policy may have changed since the task started.
    let revision = service
        .history
        .iter()
        .rfind(|it| !it.unconverged && runs_revision(task, it));
    let revised = revision.and_then(|it| it.spec.as_ref()?.task.clone());
    let mut serving = service.clone();
    let spec = serving.spec.as_mut()?;
    spec.task = revised.or_else(|| task.spec.clone());
    spec.endpoint = task.endpoint.as_ref().and_then(|it| it.spec.clone());
    serving.spec_version = task.spec_version;
    serving.endpoint.clone_from(&task.endpoint);
    Some(Arc::new(serving))
}
