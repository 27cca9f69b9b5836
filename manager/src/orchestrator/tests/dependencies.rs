//! Tests of `depends_on` in updates, in an in-memory cluster.

use swarm_proto::v1::service_mode::Mode;
use swarm_proto::v1::{
    Dependency, DependencyCondition, FailureAction, NodeState, ReplicatedJob, RestartCondition,
    Service, ServiceMode, StackRevision, TaskState, UpdateConfig, UpdateState,
};
use swarm_store::testing;

use crate::test_cluster::{BAD_IMAGE, TestCluster, container, global, task_spec};

/// Starts "web" with two tasks, after the service "first" has met `condition`.
fn stack(condition: DependencyCondition, change: impl FnOnce(&mut Service)) -> TestCluster {
    let is_job = condition == DependencyCondition::Completed;
    let mut world = TestCluster::new(2);
    world.service("first", 1, |service| {
        service.revision = 1;
        if is_job {
            let mode = Some(Mode::ReplicatedJob(ReplicatedJob::default()));
            service.spec.as_mut().unwrap().mode = Some(ServiceMode { mode });
            task_spec(service)
                .restart
                .get_or_insert_default()
                .set_condition(RestartCondition::None);
        }
    });
    world.service("web", 2, |service| {
        service.revision = 1;
        service.spec.as_mut().unwrap().depends_on = vec![Dependency {
            service: "first".to_owned(),
            condition: condition.into(),
        }];
        change(service);
    });
    world.settle_for(60);
    if is_job {
        end(&mut world, "first", TaskState::Complete);
    }
    world
}

fn on_failure(action: FailureAction) -> impl FnOnce(&mut Service) {
    move |service| {
        service.spec.as_mut().unwrap().update = Some(UpdateConfig {
            failure_action: action.into(),
            ..UpdateConfig::default()
        });
    }
}

/// Writes new images and the record of a deployment in one transaction.
fn deploy(world: &mut TestCluster, images: &[(&str, &str)]) {
    let number = world.state.stack_revisions().count() as u64 + 1;
    let record = StackRevision {
        id: format!("r{number}"),
        stack: "shop".to_owned(),
        number,
        ..StackRevision::default()
    };
    let mut actions = vec![testing::create(record)];
    for (name, image) in images {
        let mut service = Service::clone(world.state.service(name).unwrap());
        service.revision += 1;
        service.rolled_back = false;
        container(&mut service).image = (*image).to_owned();
        actions.push(testing::update(service));
    }
    world.write(actions);
    world.pass_time(1);
    world.settle_for(60);
}

fn end(world: &mut TestCluster, service: &str, state: TaskState) {
    let task = world.running(service).remove(0);
    world.report(&task.id, state);
    world.settle_for(60);
}

fn serving(world: &TestCluster) -> Vec<String> {
    let specs = world.running("web").into_iter().flat_map(|task| task.spec);
    specs
        .map(|spec| spec.container.clone().unwrap().image)
        .collect()
}

fn outcome(world: &TestCluster) -> UpdateState {
    let web = world.state.service("web").unwrap();
    web.update_status.as_ref().unwrap().state()
}

#[test]
fn every_version_waits_for_its_migration() {
    for mode in [crate::test_cluster::replicated(2), global()] {
        let mut world = stack(DependencyCondition::Completed, |web| {
            web.spec.as_mut().unwrap().mode = mode
        });
        for (old, new) in [("v1", "v2"), ("v2", "v1")] {
            deploy(&mut world, &[("first", new), ("web", new)]);
            assert_eq!(serving(&world), [old; 2]);
            assert_eq!(outcome(&world), UpdateState::Updating);
            end(&mut world, "first", TaskState::Complete);
            assert_eq!(serving(&world), [new; 2]);
            assert_eq!(outcome(&world), UpdateState::Completed);
        }
    }
}

#[test]
fn restarts_scaling_and_outages_keep_the_old_version_until_a_migration_succeeds() {
    let mut world = stack(DependencyCondition::Completed, |_| {});
    deploy(&mut world, &[("first", BAD_IMAGE), ("web", "v2")]);
    end(&mut world, "web", TaskState::Failed);
    world.scale("web", 3);
    world.set_node_state("n0", NodeState::Down);
    world.settle_for(60);
    assert_eq!(serving(&world), ["v1"; 3]);
    deploy(&mut world, &[("first", "v2")]);
    end(&mut world, "first", TaskState::Complete);
    assert_eq!(serving(&world), ["v2"; 3]);
    assert_eq!(outcome(&world), UpdateState::Completed);
}

#[test]
fn a_failed_dependency_applies_the_failure_action_and_replaces_no_task() {
    for condition in [
        DependencyCondition::Completed,
        DependencyCondition::Healthy,
        DependencyCondition::Started,
    ] {
        for (action, expected) in [
            (FailureAction::Pause, UpdateState::Paused),
            (FailureAction::Continue, UpdateState::Paused),
            (FailureAction::Rollback, UpdateState::RollbackCompleted),
        ] {
            let mut world = stack(condition, on_failure(action));
            if condition != DependencyCondition::Completed {
                world.change_service(
                    "first",
                    on_failure(match action {
                        FailureAction::Continue => FailureAction::Rollback,
                        _ => FailureAction::Pause,
                    }),
                );
            }
            let before = world.running("web");
            deploy(&mut world, &[("first", BAD_IMAGE), ("web", "v2")]);
            assert_eq!(world.running("web"), before, "{condition:?} {action:?}");
            assert_eq!(outcome(&world), expected, "{condition:?} {action:?}");
        }
    }
}

#[test]
fn a_single_update_waits_for_a_migration_but_not_for_a_dependency_that_is_down() {
    for (condition, expected) in [
        (DependencyCondition::Healthy, "fix"),
        (DependencyCondition::Completed, "v1"),
    ] {
        let mut world = stack(condition, |_| {});
        deploy(&mut world, &[("first", BAD_IMAGE)]);
        world.set_image("web", "fix");
        world.settle_for(60);
        assert_eq!(serving(&world), [expected; 2]);
    }
}
