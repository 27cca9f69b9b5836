//! Winds down a job or one-shot service whose spec a rollback has restored, or a service that
//! a rehearsal skips.

use swarm_proto::v1::{Service, TaskState};
use swarm_store::State;

use super::Decision;
use super::enforcer::must_leave;
use super::view::{desire, is_wanted};

/// Starts no task, and stops those that wait. One that has started may finish, because an
/// interrupted migration can leave its data half changed.
pub(super) fn decide(state: &State, service: &Service, decision: &mut Decision) {
    for task in state.tasks_of_service(&service.id) {
        let has_started = matches!(task.state(), TaskState::Starting | TaskState::Running);
        if is_wanted(task) && (!has_started || must_leave(state, task, &[])) {
            decision.push(vec![desire(task, TaskState::Shutdown)]);
        }
    }
}
