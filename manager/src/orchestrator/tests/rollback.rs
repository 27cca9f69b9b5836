//! Tests of the revision that an automatic rollback restores.

use swarm_proto::defaults::REVISIONS;
use swarm_proto::v1::{FailureAction, PullPolicy, Service, UpdateConfig, UpdateState};

use crate::orchestrator::convergence::history_mark;
use crate::test_cluster::{BAD_IMAGE, TestCluster, container};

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
    let history = history_mark(&world.state, world.state.service("s").unwrap());
    world.change_service("s", |service| {
        service.history = history;
        service.revision = service.revision.max(1) + 1;
        service.rolled_back = false;
        container(service).image = image.to_owned();
    });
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
