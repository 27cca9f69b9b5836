//! Writes a service's update status.

use swarm_proto::actions::update;
use swarm_proto::time::timestamp;
use swarm_proto::v1::{Service, UpdateState, UpdateStatus};

use crate::orchestrator::slot::Pass;

/// The name and status values of an update or of a rollback.
pub(super) struct Operation {
    pub(super) what: &'static str,
    pub(super) begun: UpdateState,
    pub(super) paused: UpdateState,
    pub(super) completed: UpdateState,
}

const UPDATE: Operation = Operation {
    what: "update",
    begun: UpdateState::Updating,
    paused: UpdateState::Paused,
    completed: UpdateState::Completed,
};

const ROLLBACK: Operation = Operation {
    what: "rollback",
    begun: UpdateState::RollbackStarted,
    paused: UpdateState::RollbackPaused,
    completed: UpdateState::RollbackCompleted,
};

impl Operation {
    /// Returns the operation that brings the service to its spec.
    pub(super) fn of(service: &Service) -> Self {
        if service.rolled_back {
            ROLLBACK
        } else {
            UPDATE
        }
    }
}

pub(super) fn set_status(
    pass: &mut Pass<'_>,
    before: &UpdateStatus,
    state: UpdateState,
    message: String,
) {
    // Omit the spec history: the state machine maintains it, and it may not fit into a transaction.
    let mut service = Service {
        previous_spec: None,
        history: Vec::new(),
        ..Service::clone(pass.service)
    };
    let completed_at = match state {
        UpdateState::Completed | UpdateState::RollbackCompleted => Some(timestamp(pass.now)),
        _ => None,
    };
    service.update_status = Some(UpdateStatus {
        state: state.into(),
        message,
        completed_at,
        ..before.clone()
    });
    pass.decision.push(vec![update(service)]);
}
