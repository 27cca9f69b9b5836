//! Restores a service's earlier spec after a failed update.

use swarm_proto::actions::update;
use swarm_proto::time::timestamp;
use swarm_proto::v1::{FailureAction, ServiceRevision, ServiceSpec, UpdateState, UpdateStatus};

use super::status::{Operation, set_status};
use crate::orchestrator::restored::is_restored;
use crate::orchestrator::rollback::{self, Obstacle};
use crate::orchestrator::slot::Pass;
use crate::routing::lost_rules;

/// Rolls a failed update back if its failure action and `may_roll_back` say so, or else pauses it.
pub(super) fn roll_back_or_pause(
    pass: &mut Pass<'_>,
    status: &UpdateStatus,
    mut why: String,
    may_roll_back: bool,
) {
    let service = pass.service;
    let is_wanted = service.rollout_config().failure_action() == FailureAction::Rollback
        && !service.rolled_back
        && !is_restored(pass.state, service);
    if let Some(earlier) = service
        .rollback_revision()
        .filter(|_| is_wanted && may_roll_back)
    {
        let message = format!("update rolled back {why}");
        match roll_back(pass, earlier, &status.failed_task_id, message) {
            Ok(()) => return,
            Err(reason) => why = format!("{why}, and cannot be rolled back: {reason}"),
        }
    }
    let operation = Operation::of(service);
    let message = format!("{} paused {why}", operation.what);
    set_status(pass, status, operation.paused, message);
}

fn roll_back(
    pass: &mut Pass<'_>,
    earlier: &ServiceRevision,
    failed_task_id: &str,
    mut message: String,
) -> Result<(), Obstacle> {
    let spec = earlier.spec.as_deref().cloned().unwrap_or_default();
    let current = pass
        .service
        .spec
        .as_ref()
        .map_or(&[][..], ServiceSpec::routes);
    if let Some((address, _)) = lost_rules(pass.state, current, spec.routes()).first() {
        message += &format!("; this has also removed the access rules of {address}");
    }
    let mut restored = rollback::restore(pass.state, pass.service, earlier, spec, pass.now)?;
    let mut status = rollback::status_after_failure(message);
    failed_task_id.clone_into(&mut status.failed_task_id);
    if restored.is_dormant() {
        status.set_state(UpdateState::RollbackCompleted);
        status.completed_at = Some(timestamp(pass.now));
    }
    restored.update_status = Some(status);
    pass.decision.push(vec![update(restored)]);
    Ok(())
}
