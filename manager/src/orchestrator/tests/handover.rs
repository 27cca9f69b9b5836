//! Tests of data that passes from one service to another, in an in-memory cluster.

use std::time::Duration;

use swarm_proto::v1::{
    Dependency, DependencyCondition, FailureAction, MountConsistency, MountType, NodeAvailability,
    NodeState, Service, SilenceAction, SilencePolicy, TaskState, UpdateOrder, UpdateState,
    UpdateStatus,
};
use swarm_proto::writers::WAITS_FOR_WRITER;
use swarm_store::testing::update;

use crate::orchestrator::view::has_ended;
use crate::test_cluster::volumes::{mount, mounts};
use crate::test_cluster::{BAD_IMAGE, TestCluster, container, global, task_spec};

/// Starts "app" on the volume "rows", and "db" on its `own` volumes.
fn start(own: &[&str]) -> TestCluster {
    let mut world = TestCluster::with_volumes(1);
    for (name, volumes) in [("app", &["rows"][..]), ("db", own)] {
        world.service(name, 1, |service| {
            service.revision = 1;
            mounts(volumes)(service);
        });
    }
    world.settle_volumes();
    world.pass_time(60);
    world
}

fn revise(world: &mut TestCluster, name: &str, volumes: &[&str], change: fn(&mut Service)) {
    world.change_service(name, |service| {
        service.revision += 1;
        container(service).mounts.clear();
        mounts(volumes)(service);
        change(service);
    });
}

/// Returns the services whose containers run on the volume, or may start.
fn writers(world: &TestCluster, volume: &str) -> Vec<String> {
    let tasks = world.state.tasks().filter(|task| {
        task.desired_state() >= TaskState::Running
            && !has_ended(task)
            && task.written_mounts().any(|it| it.source == volume)
    });
    tasks.map(|task| task.service_id.clone()).collect()
}

/// Runs a minute in single steps. Returns the largest number of writers that "rows" has had.
fn most_writers(world: &mut TestCluster) -> usize {
    let step = |_| {
        world.managers();
        let count = writers(world, "rows").len();
        world.agents();
        world.pass_time(1);
        count
    };
    (0..60).map(step).max().unwrap()
}

fn start_first(service: &mut Service) {
    let update = service
        .spec
        .as_mut()
        .unwrap()
        .update
        .get_or_insert_default();
    update.set_order(UpdateOrder::StartFirst);
}

fn depend_on(service: &mut Service, name: &str) {
    service.spec.as_mut().unwrap().depends_on = vec![Dependency {
        service: name.to_owned(),
        ..Dependency::default()
    }];
}

fn outcome(world: &TestCluster, name: &str) -> (UpdateState, String) {
    let status = world.state.service(name).unwrap().update_status.clone();
    status.map(|it| (it.state(), it.message)).unwrap()
}

#[test]
fn a_new_service_takes_over_from_a_removed_or_an_updated_one() {
    let changes: [fn(&mut TestCluster); 3] = [
        |world| world.remove_service("app"),
        |world| revise(world, "app", &[], |_| {}),
        |world| revise(world, "app", &[], start_first),
    ];
    for change in changes {
        let mut world = start(&[]);
        change(&mut world);
        world.service("new", 1, mounts(&["rows"]));
        assert_eq!(most_writers(&mut world), 1);
        assert_eq!(writers(&world, "rows"), ["new"]);
    }
}

#[test]
fn a_possible_alias_of_a_removed_services_data_waits_until_its_node_can_tell() {
    let mut world = start(&[]);
    world.remove_service("app");
    world.service("new", 1, mounts(&["alias"]));
    let new = world.state.service("new").unwrap();
    assert!(crate::orchestrator::is_held(&world.state, new));
    world.managers();
    assert_eq!(writers(&world, "alias"), ["new"]);
}

#[test]
fn two_services_swap_their_volumes_and_back() {
    let mut world = start(&["files"]);
    for (from, to) in [("app", "db"), ("db", "app")] {
        revise(&mut world, from, &["files"], start_first);
        revise(&mut world, to, &["rows"], start_first);
        assert_eq!(most_writers(&mut world), 1);
        assert_eq!(writers(&world, "rows"), [to]);
        assert_eq!(writers(&world, "files"), [from]);
        assert_eq!(outcome(&world, to).0, UpdateState::Completed);
    }
}

#[test]
fn a_held_service_stops_only_if_it_waits_for_the_one_that_takes_over() {
    for waits_for_db in [true, false] {
        let mut world = start(&[]);
        revise(&mut world, "app", &[], |service| {
            depend_on(service, "migrate");
            let dependency = &mut service.spec.as_mut().unwrap().depends_on[0];
            dependency.set_condition(DependencyCondition::Completed);
        });
        revise(&mut world, "db", &["rows"], |_| {});
        world.service("migrate", 1, |service| {
            depend_on(service, if waits_for_db { "db" } else { "other" });
        });
        assert_eq!(most_writers(&mut world), 1);
        let expected = if waits_for_db { "db" } else { "app" };
        assert_eq!(writers(&world, "rows"), [expected]);
    }
}

#[test]
fn an_automatic_rollback_does_not_return_to_data_that_was_taken_over() {
    for (order, writer, of_db) in [
        (UpdateOrder::StopFirst, "db", UpdateState::Completed),
        (UpdateOrder::StartFirst, "app", UpdateState::Paused),
    ] {
        let mut world = start(&[]);
        revise(&mut world, "app", &[], |_| {});
        world.change_service("app", |service| {
            container(service).image = BAD_IMAGE.into();
            let update = service
                .spec
                .as_mut()
                .unwrap()
                .update
                .get_or_insert_default();
            update.set_failure_action(FailureAction::Rollback);
            update.set_order(order);
        });
        revise(&mut world, "db", &["rows"], |_| {});
        assert_eq!(most_writers(&mut world), 1);
        assert_eq!(writers(&world, "rows"), [writer]);
        let (state, message) = outcome(&world, "app");
        assert_eq!(state, UpdateState::Paused);
        assert!(message.contains("service db takes over rows"), "{message}");
        assert_eq!(outcome(&world, "db").0, of_db);
    }
}

#[test]
fn services_that_share_their_data_do_not_wait() {
    let changes: [fn(&mut TestCluster); 2] = [
        |world| revise(world, "db", &["rows"], |_| {}),
        |world| {
            revise(world, "app", &[], start_first);
            world.service("new", 1, |service| {
                mount(service, "rows").set_consistency(MountConsistency::Overlap);
            });
        },
    ];
    for change in changes {
        let mut world = start(&[]);
        change(&mut world);
        assert_eq!(most_writers(&mut world), 2);
    }
}

#[test]
fn a_service_may_roll_back_to_data_that_it_has_shared() {
    let mut world = start(&["rows"]);
    revise(&mut world, "app", &[], |service| {
        container(service).image = BAD_IMAGE.into();
        let update = service
            .spec
            .as_mut()
            .unwrap()
            .update
            .get_or_insert_default();
        update.set_failure_action(FailureAction::Rollback);
    });
    revise(&mut world, "db", &["rows"], |it| {
        container(it).image = "v2".into()
    });
    world.settle_for(60);
    assert_eq!(outcome(&world, "app").0, UpdateState::RollbackCompleted);
    assert_eq!(writers(&world, "rows").len(), 2);
}

#[test]
fn a_failed_handover_is_reverted_with_one_writer_and_keeps_its_cause() {
    let mut world = start(&[]);
    revise(&mut world, "app", &[], |it| {
        container(it).image = BAD_IMAGE.into()
    });
    revise(&mut world, "db", &["rows"], |_| {});
    world.settle_for(5);
    assert_eq!(writers(&world, "rows"), ["db"]);
    revise(&mut world, "app", &["rows"], |service| {
        container(service).image = "v1".into();
        service.rolled_back = true;
        service.update_status = Some(UpdateStatus {
            state: UpdateState::RollbackStarted.into(),
            rollback_cause: "the cause".into(),
            ..UpdateStatus::default()
        });
    });
    revise(&mut world, "db", &[], start_first);
    assert_eq!(most_writers(&mut world), 1);
    assert_eq!(writers(&world, "rows"), ["app"]);
    let status = world
        .state
        .service("app")
        .unwrap()
        .update_status
        .clone()
        .unwrap();
    assert_eq!(
        (status.state(), &*status.rollback_cause),
        (UpdateState::RollbackCompleted, "the cause")
    );
}

#[test]
fn files_of_the_host_and_data_that_replicas_share_stop_no_service() {
    for (source, replicas, serving) in [
        ("/etc/localtime", 1, 1),
        ("/var/log/shop", 1, 1),
        ("/srv/uploads", 3, 3),
        ("/srv/db", 1, 0),
        ("/srv/db-{{.Task.Slot}}", 3, 0),
    ] {
        let bind = |service: &mut Service| mount(service, source).set_type(MountType::Bind);
        let mut world = TestCluster::with_volumes(1);
        world.service("app", replicas, bind);
        world.settle();
        revise(&mut world, "app", &[], |service| {
            depend_on(service, "new");
            service.spec.as_mut().unwrap().depends_on[0]
                .set_condition(DependencyCondition::Completed);
        });
        world.service("new", 1, bind);
        world.settle();
        assert_eq!(world.running("app").len(), serving, "{source}");
        assert_eq!(world.running("new").len(), 1, "{source}");
    }
}

#[test]
fn the_middle_of_a_chain_serves_on_while_it_waits() {
    let mut world = start(&["files"]);
    revise(&mut world, "app", &[], start_first);
    revise(&mut world, "db", &["rows"], |_| {});
    world.service("new", 1, mounts(&["files"]));
    world.managers();
    assert_eq!(world.running("db").len(), 1);
    assert_eq!(most_writers(&mut world), 1);
    assert_eq!(writers(&world, "files"), ["new"]);
}

#[test]
fn a_renamed_service_waits_until_a_lost_node_has_stopped_its_former_task() {
    let bind = |service: &mut Service| mount(service, "/nfs").set_type(MountType::Bind);
    let mut world = TestCluster::with_volumes(2);
    world.service("db", 1, |service| {
        bind(service);
        task_spec(service).silence = Some(SilencePolicy {
            action: SilenceAction::Stop.into(),
            after: Duration::from_secs(60).try_into().ok(),
        });
    });
    world.settle();
    let node = world.running("db").remove(0).node_id;
    world.set_node_state(&node, NodeState::Down);
    world.remove_service("db");
    world.service("new", 1, bind);
    for (seconds, running) in [(89, 0), (1, 1)] {
        world.settle_for(seconds);
        assert_eq!(world.running("new").len(), running);
    }
}

#[test]
fn tasks_that_never_started_hold_nothing_back() {
    let volumes = ["rows-{{.Task.Slot}}"];
    let mut world = TestCluster::with_volumes(1);
    world.service("db", 1, |it| container(it).image = BAD_IMAGE.into());
    world.service("app", 2, |service| {
        mounts(&volumes)(service);
        depend_on(service, "db");
        service.spec.as_mut().unwrap().depends_on[0].set_condition(DependencyCondition::Healthy);
    });
    world.settle_for(10);
    revise(&mut world, "app", &[], |_| {});
    revise(&mut world, "db", &volumes, |it| {
        container(it).image = "v1".into()
    });
    world.settle_for(60);
    assert_eq!(world.running("app").len(), 2);
    assert_eq!(writers(&world, volumes[0]), ["db"]);
}

#[test]
fn a_paused_update_does_not_return_a_drained_node_to_the_former_writer() {
    let mut world = TestCluster::with_volumes(2);
    world.service("app", 1, |service| {
        service.spec.as_mut().unwrap().mode = global();
        mounts(&["rows"])(service);
    });
    world.settle();
    world.set_availability("n1", NodeAvailability::Drain);
    world.settle_for(60);
    revise(&mut world, "app", &[], |it| {
        container(it).image = BAD_IMAGE.into()
    });
    world.service("new", 1, mounts(&["rows"]));
    world.settle_for(60);
    world.set_availability("n1", NodeAvailability::Active);
    world.settle_for(60);
    assert_eq!(writers(&world, "rows"), ["new"]);
}

#[test]
fn a_start_first_update_stops_the_task_whose_files_the_new_one_waits_for() {
    let mut world = TestCluster::with_volumes(1);
    world.service("db", 1, start_first);
    world.settle_volumes();
    let old = world.running("db").remove(0);
    revise(&mut world, "db", &[], |service| {
        mount(service, "wal").set_consistency(MountConsistency::Overlap);
    });
    world.managers();
    for (awaited, expected) in [
        ("other", TaskState::Running),
        (&old.id, TaskState::Shutdown),
    ] {
        let mut new = world
            .tasks("db")
            .into_iter()
            .find(|it| it.id != old.id)
            .unwrap();
        let status = new.status.get_or_insert_default();
        status.set_state(TaskState::Ready);
        let reason = status.reason.get_or_insert_default();
        (reason.code, reason.object) = (WAITS_FOR_WRITER.to_owned(), format!("task {awaited}"));
        world.write([update(new)]);
        world.managers();
        assert_eq!(world.state.task(&old.id).unwrap().desired_state(), expected);
    }
}
