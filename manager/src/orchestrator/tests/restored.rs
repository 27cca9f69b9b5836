//! Tests of the work that a restored backup has in progress, in an in-memory cluster.

use swarm_proto::v1::service_mode::Mode;
use swarm_proto::v1::{
    Dependency, NodeAvailability, NodeState, ReplicatedJob, RestartCondition, ServiceMode,
    TaskState,
};

use crate::test_cluster::{TestCluster, placement, task_spec};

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
