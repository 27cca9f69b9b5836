//! Tests of a deployment that was in progress in a restored backup.

use swarm_proto::v1::{NodeAvailability, NodeState, Placement};
use swarm_store::testing::{create, node};

use super::*;

/// Returns a database that runs only on n1 and reverts a failed update, and a job that needs it.
fn file(image: &str) -> [ServiceSpec; 2] {
    let mut db = server("db", image);
    let update = db.update.as_mut().unwrap();
    update.set_order(UpdateOrder::StopFirst);
    update.set_failure_action(FailureAction::Rollback);
    db.task.as_mut().unwrap().placement = Some(Placement {
        constraints: vec!["node.id==n1".to_owned()],
        ..Placement::default()
    });
    let mut migrate = job(image);
    migrate.depends_on = vec![Dependency {
        service: "db".to_owned(),
        ..Dependency::default()
    }];
    [db, migrate]
}

/// Returns a cluster in which the second release has been deployed for `steps`, with a timeout of 25 s.
async fn deploying(steps: usize) -> World {
    let mut world = World::new(true);
    let mut worker = node("n1", "");
    worker.description.get_or_insert_default().feature_level = swarm_proto::level::LEVEL;
    world.cluster.write([create(worker)]);
    world.deploy("x", &file("v1")).await;
    world.cluster.settle_for(60);
    world.exit("migrate", TaskState::Complete);
    world.ends(Succeeded, "").await;

    world.head.timeout = Duration::from_secs(25).try_into().ok();
    world.deploy("x", &file("v2")).await;
    for _ in 0..steps {
        world.cluster.managers();
        world.cluster.agents();
    }
    world.cluster.managers();
    world.cluster.pass_time(1);
    world
}

fn restore(cluster: &mut TestCluster) {
    let founder = cluster.state.node("n0").unwrap();
    let restored = cluster
        .state
        .begin_epoch(founder, "a:1", |_| false, cluster.now);
    cluster.state = restored.unwrap().restored_from(&cluster.state);
    cluster.scheduler = Scheduler::new(&cluster.state);
    cluster.set_node_state("n0", NodeState::Ready);
}

#[tokio::test]
async fn a_restored_deployment_outlasts_its_timeout_and_failure_actions() {
    for steps in 0.. {
        let mut world = deploying(steps).await;
        // Every phase before the migration has been told to start.
        let tasks = world.cluster.tasks(&world.service("migrate").id);
        let has_begun = |it: &Task| {
            it.desired_state() == TaskState::Running
                && it.state() <= TaskState::Running
                && !it.node_id.is_empty()
        };
        if tasks.iter().any(has_begun) {
            assert!(steps > 3, "{steps}: {tasks:?}");
            break;
        }
        assert!(steps < 20, "the migration does not begin");
        restore(&mut world.cluster);
        world.cluster.set_node_state("n1", NodeState::Down);
        world.ends(Running, "").await;
        assert_eq!(world.image("db"), "v2", "{steps}");
        assert!(world.running("migrate").is_empty(), "{steps}");

        world.cluster.set_node_state("n1", NodeState::Ready);
        world.cluster.settle_for(60);
        world.exit("migrate", TaskState::Complete);
        world.ends(Succeeded, "").await;
        assert_eq!([world.image("db"), world.image("migrate")], ["v2", "v2"]);
        assert_eq!(world.running("db").len(), 1, "{steps}");
    }
}

#[tokio::test]
async fn without_a_restore_the_same_outage_reverts_the_deployment() {
    let mut world = deploying(0).await;
    world.cluster.set_node_state("n1", NodeState::Down);
    world
        .ends(
            DeploymentOutcome::Failed,
            "the rollback failed too: db: 0/1",
        )
        .await;
    assert_eq!(world.image("db"), "v1");
}

#[tokio::test]
async fn an_outage_of_an_unchanged_service_reverts_only_a_release_that_needs_it_or_is_broken() {
    for (image, needs_db, outcome, message, kept) in [
        ("v2", false, Failed, "run the new release", "v2"),
        ("v2", true, RolledBack, "db: 0/1", "v1"),
        (BAD_IMAGE, false, RolledBack, "web", "v1"),
    ] {
        let mut world = World::new(true);
        let mut worker = node("n1", "");
        worker.description.get_or_insert_default().feature_level = swarm_proto::level::LEVEL;
        world.cluster.write([create(worker)]);
        let release = |image| {
            let [db, migrate] = file("v1");
            let mut web = server("web", image);
            web.task.as_mut().unwrap().placement = Some(Placement {
                constraints: vec!["node.id==n0".to_owned()],
                ..Placement::default()
            });
            if needs_db {
                web.depends_on = migrate.depends_on;
            }
            [db, web]
        };
        world.succeeds("x", &release("v1")).await;
        world.cluster.set_node_state("n1", NodeState::Down);
        world.cluster.settle_for(60);
        world.deploy("x", &release(image)).await;
        world.ends(outcome, message).await;
        assert_eq!(world.image("web"), kept, "{image} {needs_db}");
    }
}

#[tokio::test]
async fn a_repeated_deployment_does_not_wait_for_ever_for_a_dependency_without_a_node() {
    let mut world = World::new(false);
    let [db, migrate] = file("v1");
    let mut web = server("web", "v1");
    web.depends_on = migrate.depends_on;
    for _ in 0..2 {
        world.deploy("x", &[db.clone(), web.clone()]).await;
        world.ends(Failed, "db: 0/1").await;
    }
}

#[tokio::test]
async fn a_job_whose_task_was_lost_with_its_node_fails_no_restored_deployment() {
    let mut world = World::new(false);
    let mut worker = node("n1", "");
    worker.description.get_or_insert_default().feature_level = swarm_proto::level::LEVEL;
    world.cluster.write([create(worker)]);
    let [mut db, mut migrate] = file("v1");
    db.task.as_mut().unwrap().placement = None;
    let task = migrate.task.as_mut().unwrap();
    let restart = task.restart.get_or_insert_default();
    restart.set_condition(RestartCondition::None);
    let cluster = &mut world.cluster;
    cluster.set_availability("n0", NodeAvailability::Pause);
    world.deploy("x", &[db, migrate]).await;
    let cluster = &mut world.cluster;
    cluster.settle_for(60);

    let founder = cluster.state.node("n0").unwrap();
    let is_gone = |node: &swarm_proto::v1::Node| node.id == "n1";
    let restored = cluster
        .state
        .begin_epoch(founder, "a:1", is_gone, cluster.now);
    cluster.state = restored.unwrap().restored_from(&cluster.state);
    cluster.scheduler = Scheduler::new(&cluster.state);
    for _ in 0..4 {
        assert!(matches!(world.next(), Next::Wait(_)), "{:?}", world.next());
        for group in world.cluster.orchestrate().into_iter().take(1) {
            world.cluster.write(group);
        }
    }
    world.cluster.set_node_state("n0", NodeState::Ready);
    world
        .cluster
        .set_availability("n0", NodeAvailability::Active);
    world.cluster.settle_for(60);
    world.exit("migrate", TaskState::Complete);
    world.ends(Succeeded, "").await;
}
