//! The work that was in progress in a restored backup. It may have ended since, and what it needs may
//! not be back yet, so its failures prove nothing.

use swarm_proto::blocker::Blocker;
use swarm_proto::rollout::reached;
use swarm_proto::time::since_epoch;
use swarm_proto::v1::{JobRun, RunState, Service, Task, TaskState};
use swarm_store::State;

use super::Decision;
use super::hold::{Hold, is_held};
use super::view::{ended_by_program, is_live, is_serving};

/// Whether the service's current version has come with a backup. Its update has no failure action.
pub(super) fn is_restored(state: &State, service: &Service) -> bool {
    service
        .spec_version
        .is_some_and(|it| state.was_restored(it.index))
}

/// Whether the task should run, but is on no Ready node.
pub(crate) fn awaits_node(state: &State, task: &Task) -> bool {
    task.desired_state() == TaskState::Running
        && task.state() <= TaskState::Running
        && state.node(&task.node_id).is_none_or(|it| !it.is_ready())
}

/// Holds back an unfinished hook or run of a job until the services that it may need are back.
pub(super) fn awaited(state: &State, service: &Service, decision: &mut Decision) -> Option<Hold> {
    let is_unfinished = |run: &JobRun| {
        // A run whose task went with its node counts as failed, until that task is replaced.
        let is_own_end = |task: &Task| task.run == run.number && ended_by_program(task);
        let is_interrupted = run.state() == RunState::Failed
            && !state.tasks_of_service(&service.id).any(|it| is_own_end(it));
        (run.state() == RunState::Running || is_interrupted)
            && run
                .started_at
                .iter()
                .any(|at| since_epoch(at).as_secs() <= state.restored_at().as_secs())
    };
    let has_work =
        service.pending_hook.is_some() || service.current_run().is_some_and(is_unfinished);
    if !has_work || !is_restored(state, service) {
        return None;
    }
    let is_absent = |other: &&Service| {
        let tasks = || state.tasks_of_service(&other.id);
        // Between two versions, its task is only prepared. A held one may wait for this service.
        let is_due = |task: &Task| is_live(task) && !is_held(task);
        tasks().any(|it| is_due(it)) && !tasks().any(|it| is_serving(it) && !awaits_node(state, it))
    };
    let stores = state.services().map(|it| &**it);
    let stores = stores.filter(|other| may_be_store_of(service, other));
    let mut needed = reached(state, service).into_iter().chain(stores);
    let other = needed.find(is_absent)?;
    decision.waits_for.push(other.name().to_owned());
    Some(Hold {
        object: Blocker::Service(&other.id).to_string(),
        message: format!("waits for {} to return after the restore", other.name()),
        ..Hold::default()
    })
}

/// Whether `other` has data, and `client` can connect to it. The client's spec need not name it,
/// because a migration often reads its database's address from a file.
fn may_be_store_of(client: &Service, other: &Service) -> bool {
    fn networks(service: &Service) -> impl Iterator<Item = &str> {
        let attachments = service.task_spec().into_iter().flat_map(|it| &it.networks);
        attachments.map(|it| it.target.as_str())
    }
    let mut mounts = other.container().into_iter().flat_map(|it| &it.mounts);
    let mut dependencies = other.spec.iter().flat_map(|it| &it.depends_on);
    other.id != client.id
        && !other.is_job()
        && mounts.any(|it| it.may_be_data())
        && networks(other).any(|network| networks(client).any(|own| own == network))
        && !dependencies.any(|it| it.service == client.name())
}

#[cfg(test)]
mod tests {
    use swarm_proto::v1::{Dependency, Mount, MountType};

    use super::*;
    use crate::test_cluster::{TestCluster, task_spec};

    #[test]
    fn a_job_may_need_any_service_with_data_on_its_network() {
        let mut world = TestCluster::new(1);
        let [job, mut db] = ["migrate", "db"].map(|name| {
            world.service(name, 1, |_| ());
            let mut service = Service::clone(world.state.service(name).unwrap());
            let attachment = task_spec(&mut service)
                .networks
                .push_mut(Default::default());
            attachment.target = "back".to_owned();
            service
        });
        assert!(!may_be_store_of(&job, &db));

        let container = task_spec(&mut db).container.get_or_insert_default();
        container.mounts.push(Mount {
            r#type: MountType::Volume.into(),
            source: "data".to_owned(),
            target: "/data".to_owned(),
            ..Mount::default()
        });
        assert!(may_be_store_of(&job, &db));

        let mut elsewhere = db.clone();
        task_spec(&mut elsewhere).networks.clear();
        assert!(!may_be_store_of(&job, &elsewhere));

        db.spec.as_mut().unwrap().depends_on.push(Dependency {
            service: job.name().to_owned(),
            ..Dependency::default()
        });
        assert!(!may_be_store_of(&job, &db));
    }
}
