//! Shows in an update's status which member it waits for.

use swarm_proto::v1::UpdateStatus;

use super::status::{Operation, set_status};
use crate::orchestrator::slot::Pass;

/// Writes the status of an update that has begun, if its wait has changed. Returns whether it has.
pub(super) fn report(pass: &mut Pass<'_>, status: &UpdateStatus) -> bool {
    let Operation { what, begun, .. } = Operation::of(pass.service);
    let mut next = UpdateStatus {
        blocked: false,
        awaited_member: String::new(),
        ..status.clone()
    };
    let message = match &pass.awaited_member {
        None if status.awaited_member.is_empty() => return false,
        None if status.rollback_cause.is_empty() => format!("{what} in progress"),
        None => status.rollback_cause.clone(),
        Some(absence) if absence.is_lasting() => {
            (next.awaited_member, next.blocked) = (absence.member.clone(), true);
            format!(
                "{what} stops no other member while {absence}; it resumes by itself, or with a higher --{what}-parallelism"
            )
        }
        Some(absence) => {
            next.awaited_member.clone_from(&absence.member);
            format!("{what} waits for its turn: {absence}")
        }
    };
    let has_changed = message != status.message;
    if has_changed {
        set_status(pass, &next, begun, message);
    }
    has_changed
}
