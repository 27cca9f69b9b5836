//! Tests of the revision that an automatic rollback restores.

use swarm_proto::defaults::REVISIONS;
use swarm_proto::level::LEVEL;
use swarm_proto::v1::{
    Annotations, Config, FailureAction, FileReference, FileSpec, ObjectKind, PullPolicy, Service,
    TaskState, UpdateConfig, UpdateState, UpdateStatus,
};
use swarm_store::testing::{create, remove};

use crate::orchestrator::convergence::history_mark;
use crate::test_cluster::{BAD_IMAGE, TestCluster, container, task_spec};

/// Creates a cluster with a service of two replicas, before any task exists.
fn cluster(image: &str) -> TestCluster {
    let mut world = TestCluster::new(2);
    world.service("s", 2, |service| {
        container(service).image = image.to_owned();
        service.spec.as_mut().unwrap().update = Some(UpdateConfig {
            parallelism: 1,
            failure_action: FailureAction::Rollback.into(),
            ..UpdateConfig::default()
        });
    });
    world
}

/// Writes a new revision as the Control API does.
fn update(world: &mut TestCluster, image: &str) {
    revise(world, |service| container(service).image = image.to_owned());
}

fn revise(world: &mut TestCluster, change: impl FnOnce(&mut Service)) {
    let history = history_mark(&world.state, world.state.service("s").unwrap(), world.now);
    world.change_service("s", |service| {
        service.history = history;
        service.revision = service.revision.max(1) + 1;
        service.rolled_back = false;
        change(service);
    });
}

fn on_failure(world: &mut TestCluster, action: FailureAction) {
    revise(world, |service| {
        let config = service.spec.as_mut().unwrap().update.as_mut().unwrap();
        config.set_failure_action(action);
        config.parallelism = 0;
    });
}

fn status(world: &TestCluster) -> UpdateStatus {
    let service = world.state.service("s").unwrap();
    service.update_status.clone().unwrap()
}

fn has_converged(world: &TestCluster) -> bool {
    history_mark(&world.state, world.state.service("s").unwrap(), world.now).is_empty()
}

/// Fails one of the tasks that an update has just started.
fn fail_once(world: &mut TestCluster) {
    world.settle();
    let task = world.running("s").pop().unwrap();
    world.report(&task.id, TaskState::Failed);
    world.settle();
    assert_eq!(status(world).state(), UpdateState::Paused);
}

/// Makes an update fail, and returns the image that the service then runs.
fn image_after_failed_update(world: &mut TestCluster) -> String {
    update(world, BAD_IMAGE);
    world.settle_for(200);
    let mut service = Service::clone(world.state.service("s").unwrap());
    assert!(service.history.len() <= REVISIONS);
    let state = service.update_status.as_ref().unwrap().state();
    assert_eq!(
        (state, world.running("s").len()),
        (UpdateState::RollbackCompleted, 2)
    );
    container(&mut service).image.clone()
}

#[test]
fn any_number_of_unfinished_updates_is_skipped() {
    for unfinished in [0, 1, REVISIONS + 5] {
        let mut world = cluster("v1");
        world.settle();
        update(&mut world, "good");
        world.settle_for(100);
        for number in 0..unfinished {
            update(&mut world, &format!("unfinished{number}"));
            // Every other update is replaced before the orchestrator has seen it.
            if number % 2 == 0 {
                world.settle();
            }
        }
        assert_eq!(image_after_failed_update(&mut world), "good");
        assert_eq!(image_after_failed_update(&mut world), "good");
    }
}

#[test]
fn a_first_version_counts_while_it_is_starting() {
    let mut world = cluster("v1");
    world.managers();
    update(&mut world, "unfinished");
    world.managers();
    assert_eq!(image_after_failed_update(&mut world), "v1");
}

#[test]
fn the_previous_version_is_restored_if_the_first_never_ran() {
    let mut world = cluster(BAD_IMAGE);
    world.settle_for(30);
    update(&mut world, "unfinished");
    world.managers();
    assert_eq!(image_after_failed_update(&mut world), "unfinished");
}

#[test]
fn a_change_of_the_pull_rules_replaces_no_task() {
    let mut world = cluster("v1");
    world.settle();
    let before = world.tasks("s");
    world.change_service("s", |service| {
        container(service).set_pull_policy(PullPolicy::Never);
        container(service).image_restricted = true;
    });
    world.settle_for(100);
    assert_eq!(world.tasks("s"), before);
}

#[test]
fn a_paused_update_converges_once_all_its_tasks_keep_running() {
    let mut world = cluster("v1");
    on_failure(&mut world, FailureAction::Pause);
    world.settle_for(100);
    update(&mut world, "v2");
    fail_once(&mut world);
    while world.running("s").len() < 2 {
        world.settle_for(1);
    }
    assert!(!has_converged(&world));
    world.settle_for(100);
    assert_eq!(status(&world).state(), UpdateState::Paused);
    assert!(has_converged(&world));
}

#[test]
fn an_unfinished_forced_update_does_not_undo_convergence() {
    let mut world = cluster("v1");
    on_failure(&mut world, FailureAction::Pause);
    world.settle_for(100);
    world.change_service("s", |service| task_spec(service).force_update += 1);
    world.managers();
    assert!(has_converged(&world));
    fail_once(&mut world);
    assert!(has_converged(&world));
}

#[test]
fn stricter_rules_do_not_make_a_broken_version_converge() {
    let mut world = cluster("v1");
    on_failure(&mut world, FailureAction::Continue);
    world.settle_for(100);
    update(&mut world, BAD_IMAGE);
    world.settle_for(200);
    assert_eq!(status(&world).state(), UpdateState::Completed);
    on_failure(&mut world, FailureAction::Rollback);
    assert!(!has_converged(&world));
}

#[test]
fn an_update_pauses_if_the_version_to_restore_has_lost_its_config() {
    let mut world = cluster("v1");
    for id in ["n0", "n1"] {
        world.change_node(id, |node| {
            node.description.get_or_insert_default().feature_level = LEVEL;
        });
    }
    let annotations = Some(Annotations {
        name: "conf_1".to_owned(),
        ..Annotations::default()
    });
    world.write([create(Config {
        id: "f".to_owned(),
        spec: Some(FileSpec {
            annotations,
            ..FileSpec::default()
        }),
        ..Config::default()
    })]);
    revise(&mut world, |service| {
        container(service).configs = vec![FileReference {
            id: "f".to_owned(),
            name: "conf_1".to_owned(),
            ..FileReference::default()
        }];
    });
    world.settle_for(100);
    revise(&mut world, |service| {
        container(service).configs.clear();
        container(service).image = BAD_IMAGE.to_owned();
    });
    world.write([remove(ObjectKind::Config, "f")]);
    world.settle_for(200);
    let status = status(&world);
    assert_eq!(status.state(), UpdateState::Paused);
    assert!(status.message.ends_with("config conf_1 has been removed"));
    assert_eq!(world.running("s").len(), 1);
}
