//! Reports an update whose version is held back, and applies the failure action if waiting is futile.

use swarm_proto::time::timestamp;
use swarm_proto::v1::UpdateStatus;

use super::rollback::roll_back_or_pause;
use super::status::{Operation, set_status};
use crate::orchestrator::hold::Hold;
use crate::orchestrator::slot::Pass;
use crate::orchestrator::view::current_update;

/// Advances an update that `hold` keeps from replacing any task.
pub(crate) fn decide(pass: &mut Pass<'_>, hold: &Hold) {
    let operation = Operation::of(pass.service);
    let stored = current_update(pass.service).filter(|it| it.completed_at.is_none());
    let rollback = pass
        .service
        .update_status
        .as_ref()
        .filter(|it| pass.service.rolled_back && it.completed_at.is_none());
    let status = UpdateStatus {
        started_at: stored.map_or(Some(timestamp(pass.now)), |it| it.started_at),
        spec_version: pass.service.spec_version,
        failed_task_id: hold.failed_task.clone().unwrap_or_default(),
        rollback_cause: rollback
            .map(|it| it.rollback_cause.clone())
            .unwrap_or_default(),
        blocked: true,
        ..UpdateStatus::default()
    };
    if hold.failed_task.is_some() {
        if stored.is_none_or(|it| it.state() != operation.paused) {
            roll_back_or_pause(pass, &status, format!("because {}", hold.message), true);
        }
        return;
    }
    let message = format!("{} {}", operation.what, hold.message);
    if stored.is_none_or(|it| it.message != message) {
        set_status(pass, &status, operation.begun, message);
    }
}
