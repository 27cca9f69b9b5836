//! The properties of services and tasks that assessments rest on.

use std::time::Duration;

use crate::time::since_epoch;
use crate::v1::{RestartCondition, RestartPolicy, Service, ServiceSpec, Task, TaskState};

impl ServiceSpec {
    /// The counter that is raised to replace tasks without another change.
    #[must_use]
    pub fn force_update(&self) -> u64 {
        self.task.as_ref().map_or(0, |task| task.force_update)
    }
}

impl Service {
    /// Whether a task that exits successfully stays ended.
    #[must_use]
    pub fn may_complete(&self) -> bool {
        self.is_job() || policy(self).condition() != RestartCondition::Any
    }

    /// Whether this is a job or one-shot service that must start no task, because a rollback
    /// has restored its spec. A schedule stays in force.
    #[must_use]
    pub fn is_dormant(&self) -> bool {
        self.restored_revision != 0 && !is_scheduled(self)
    }
}

pub(super) fn policy(service: &Service) -> RestartPolicy {
    service
        .task_spec()
        .and_then(|task| task.restart)
        .unwrap_or_default()
}

/// Whether the service is a job with a schedule.
#[must_use]
pub fn is_scheduled(service: &Service) -> bool {
    service
        .spec
        .as_ref()
        .is_some_and(|spec| spec.schedule.is_some())
}

pub(super) fn has_failed(task: &Task) -> bool {
    matches!(task.state(), TaskState::Failed | TaskState::Rejected)
}

pub(super) fn created_at(task: &Task) -> Duration {
    task.meta
        .and_then(|meta| meta.created_at)
        .as_ref()
        .map_or(Duration::ZERO, since_epoch)
}
