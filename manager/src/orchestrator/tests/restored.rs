//! Tests of the work that a restored backup has in progress, in an in-memory cluster.

use std::time::Duration;

use swarm_proto::v1::service_mode::Mode;
use swarm_proto::v1::{
    Dependency, Mount, MountType, NodeAvailability, NodeState, ReplicatedJob, RestartCondition,
    Service, ServiceMode, TaskState,
};
use swarm_store::testing;

use crate::test_cluster::{TestCluster, container, placement, task_spec};

fn create_job(world: &mut TestCluster) {
    world.service("migrate", 1, |service| {
        let spec = service.spec.as_mut().unwrap();
        let mode = Some(Mode::ReplicatedJob(ReplicatedJob::default()));
        spec.mode = Some(ServiceMode { mode });
        spec.depends_on = vec![Dependency {
            service: "db".to_owned(),
            ..Dependency::default()
        }];
        let restart = task_spec(service).restart.get_or_insert_default();
        restart.set_condition(RestartCondition::OnFailure);
    });
}

fn restore(world: &mut TestCluster) {
    let founder = world.state.node("n0").unwrap();
    let restored = world
        .state
        .begin_epoch(founder, "a:1", |_| false, world.now);
    world.state = restored.unwrap().restored_from(&world.state);
}

#[test]
fn a_job_waits_for_its_database_in_every_phase_of_the_databases_update() {
    for steps in 0..6 {
        let mut world = TestCluster::new(1);
        world.service("db", 1, |_| ());
        world.settle_for(60);
        create_job(&mut world);
        world.settle_for(60);
        world.set_image("db", "postgres:2");
        for _ in 0..steps {
            world.managers();
            world.agents();
        }
        world.managers();
        world.pass_time(1);

        restore(&mut world);
        let job = world.state.service("migrate").unwrap();
        assert!(crate::orchestrator::is_held(&world.state, job), "{steps}");

        world.set_node_state("n0", NodeState::Ready);
        world.settle_for(60);
        let job = world.state.service("migrate").unwrap();
        assert!(!crate::orchestrator::is_held(&world.state, job), "{steps}");
        assert_eq!(world.running("db")[0].state(), TaskState::Running);
    }
}

#[test]
fn a_job_whose_task_had_no_node_yet_waits_for_its_database() {
    let mut world = TestCluster::new(2);
    world.set_availability("n0", NodeAvailability::Pause);
    world.service("db", 1, |service| {
        placement(service).constraints = vec!["node.id==n1".to_owned()];
    });
    world.settle_for(60);
    world.set_availability("n1", NodeAvailability::Pause);
    create_job(&mut world);
    world.settle();
    let task = &world.tasks("migrate")[0];
    let states = (task.state(), task.desired_state());
    assert_eq!(states, (TaskState::Pending, TaskState::Running));
    world.pass_time(1);

    restore(&mut world);
    world.set_node_state("n0", NodeState::Ready);
    world.set_availability("n0", NodeAvailability::Active);
    world.settle();
    let has_begun = |world: &TestCluster| {
        let tasks = world.tasks("migrate");
        tasks.iter().any(|it| it.state() > TaskState::Ready)
    };
    assert!(!has_begun(&world), "{:?}", world.state.service("migrate"));

    world.set_node_state("n1", NodeState::Ready);
    world.settle();
    assert!(has_begun(&world));
}

#[test]
fn a_lost_slot_of_a_job_waits_for_its_database_although_another_slot_has_ended() {
    let mut world = TestCluster::new(3);
    world.service("db", 1, |service| {
        placement(service).constraints = vec!["node.id==n1".to_owned()];
    });
    world.settle_for(60);
    world.service("migrate", 1, |service| {
        let job = ReplicatedJob {
            max_concurrent: Some(2),
            total_completions: Some(2),
        };
        let spec = service.spec.as_mut().unwrap();
        spec.mode = Some(ServiceMode {
            mode: Some(Mode::ReplicatedJob(job)),
        });
        spec.depends_on = vec![Dependency {
            service: "db".to_owned(),
            ..Dependency::default()
        }];
        let restart = task_spec(service).restart.get_or_insert_default();
        restart.set_condition(RestartCondition::None);
        placement(service).constraints = vec!["node.id!=n1".to_owned()];
    });
    world.settle_for(60);
    let tasks = world.running("migrate");
    let ended = tasks.iter().find(|task| task.node_id == "n0");
    world.report(&ended.unwrap().id, TaskState::Complete);
    world.settle_for(1);

    restore(&mut world);
    world.remove_node("n2");
    world.set_node_state("n0", NodeState::Ready);
    world.settle();
    assert_eq!(world.running("migrate"), []);

    world.set_node_state("n1", NodeState::Ready);
    world.settle();
    assert_eq!(world.running("migrate").len(), 1);
}

/// Returns a restored cluster whose job awaits a service that it does not name, and that service's task.
fn restored_with_an_unnamed_store() -> (TestCluster, String) {
    let mut world = TestCluster::upgraded(1);
    let network = testing::network("net", "net", "10.0.0.0/24");
    world.write([testing::create(network)]);
    let attach = |service: &mut Service| {
        let attached = testing::service("", "", &["net"]);
        task_spec(service).networks = attached.task_spec().unwrap().networks.clone();
    };
    world.service("app", 1, |service| {
        attach(service);
        let check = container(service).healthcheck.get_or_insert_default();
        check.start_period = Duration::from_secs(60).try_into().ok();
        container(service).mounts.push(Mount {
            r#type: MountType::Volume.into(),
            source: "data".to_owned(),
            target: "/data".to_owned(),
            ..Mount::default()
        });
    });
    world.service("migrate", 1, |service| {
        attach(service);
        let mode = Some(Mode::ReplicatedJob(ReplicatedJob::default()));
        service.spec.as_mut().unwrap().mode = Some(ServiceMode { mode });
    });
    world.managers();
    world.pass_time(1);
    restore(&mut world);
    world.pass_time(600);
    assert!(job_waits(&world));

    world.set_node_state("n0", NodeState::Ready);
    world.managers();
    let task = world.tasks("app").remove(0);
    assert_eq!(task.node_id, "n0", "{task:?}");
    let task = task.id.to_string();
    world.report(&task, TaskState::Starting);
    assert!(job_waits(&world));
    (world, task)
}

fn job_waits(world: &TestCluster) -> bool {
    let job = world.state.service("migrate").unwrap();
    let decision = &mut crate::orchestrator::Decision::default();
    crate::orchestrator::restored::awaited(&world.state, job, world.now, decision).is_some()
}

#[test]
fn a_job_waits_for_an_unnamed_store_until_that_serves_fails_or_takes_too_long() {
    let (mut world, task) = restored_with_an_unnamed_store();
    world.observe(&task, |_| ());
    assert!(!job_waits(&world));

    let (mut world, task) = restored_with_an_unnamed_store();
    world.report(&task, TaskState::Failed);
    world.managers();
    assert!(!job_waits(&world));

    let (mut world, _) = restored_with_an_unnamed_store();
    world.pass_time(179);
    assert!(job_waits(&world));
    world.pass_time(2);
    assert!(!job_waits(&world));
}
