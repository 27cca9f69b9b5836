//! Reports an update whose version is held back, and applies the failure action if waiting is futile.

use swarm_proto::level;
use swarm_proto::time::timestamp;
use swarm_proto::v1::{UpdateState, UpdateStatus};

use super::rollback::roll_back_or_pause;
use super::status::{current, set_status};
use crate::orchestrator::hold::Hold;
use crate::orchestrator::slot::Pass;

/// Advances an update that `hold` keeps from replacing any task.
pub(crate) fn decide(pass: &mut Pass<'_>, hold: &Hold) {
    let stored = current(pass.service).filter(|it| it.completed_at.is_none());
    let status = UpdateStatus {
        started_at: stored.map_or(Some(timestamp(pass.now)), |it| it.started_at),
        spec_version: pass.service.spec_version,
        failed_task_id: hold.failed_task.clone().unwrap_or_default(),
        blocked: true,
        ..UpdateStatus::default()
    };
    // Below this level `blocked` is not stored, so a pause would never end.
    if hold.failed_task.is_some() && pass.state.feature_level() >= level::DEPLOYMENTS {
        if stored.is_none_or(|it| it.state() != UpdateState::Paused) {
            roll_back_or_pause(pass, &status, format!("because {}", hold.message), true);
        }
        return;
    }
    let message = match hold.failed_task {
        Some(_) => format!("update waits because {}", hold.message),
        None => format!("update {}", hold.message),
    };
    if stored.is_none_or(|it| it.message != message) {
        set_status(pass, &status, UpdateState::Updating, message);
    }
}
