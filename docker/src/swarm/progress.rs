//! Presents tasks to a Docker client that waits for a service. Pure.
//!
//! The client lists them with the filter `_up-to-date`, and reports success once all that it is shown
//! have been running for the monitor period.

use swarm_proto::replace::is_up_to_date;
use swarm_proto::task_model::is_live;
use swarm_proto::v1::service_mode::Mode;
use swarm_proto::v1::{Service, Task, TaskState, UpdateState};

/// Returns the task as the client is shown it, or `None` if it is left out.
pub(super) fn shown(mut task: Task, service: &Service) -> Option<Task> {
    let state = if !is_up_to_date(&task, service) {
        // The client derives the total of a global service from this list, so the outdated task
        // stands for the one that its node has yet to get.
        if !(is_live(&task) && is_global_update(service)) {
            return None;
        }
        TaskState::Pending
    } else if task.port_wait().is_some() {
        TaskState::Starting
    } else {
        return Some(task);
    };
    task.status.get_or_insert_default().set_state(state);
    Some(task)
}

fn is_global_update(service: &Service) -> bool {
    let state = service.update_status.as_ref().map(|status| status.state());
    matches!(service.mode(), Mode::Global(_))
        && matches!(
            state,
            Some(UpdateState::Updating | UpdateState::RollbackStarted)
        )
}

#[cfg(test)]
mod tests {
    use swarm_proto::v1::{Readiness, TaskSpec, Version};

    use super::*;

    fn spec(force_update: u64) -> TaskSpec {
        TaskSpec {
            force_update,
            ..TaskSpec::default()
        }
    }

    #[test]
    fn the_client_sees_the_nodes_to_come_and_no_task_as_running_before_it_serves() {
        use Readiness::{AwaitsPorts, Unchecked};
        use TaskState::{Pending, Running, Starting};
        use UpdateState::{Completed, Updating};
        let (global, replicated) = (
            Mode::Global(Default::default()),
            Mode::Replicated(Default::default()),
        );
        for (mode, update, version, readiness, expected) in [
            (global, Updating, 1, Unchecked, Some(Pending)),
            (global, Completed, 1, Unchecked, None),
            (replicated, Updating, 1, Unchecked, None),
            (global, Updating, 2, Unchecked, Some(Running)),
            (replicated, Updating, 2, AwaitsPorts, Some(Starting)),
        ] {
            let mut service = Service {
                spec_version: Some(Version { index: 2 }),
                ..Service::default()
            };
            let current = service.spec.get_or_insert_default();
            current.task = Some(spec(2).into());
            current.mode.get_or_insert_default().mode = Some(mode);
            service
                .update_status
                .get_or_insert_default()
                .set_state(update);
            let mut task = Task {
                spec: Some(spec(version).into()),
                spec_version: Some(Version { index: version }),
                desired_state: Running.into(),
                ..Task::default()
            };
            let status = task.status.get_or_insert_default();
            status.set_state(Running);
            status.set_readiness(readiness);
            assert_eq!(shown(task, &service).map(|it| it.state()), expected);
        }
    }
}
