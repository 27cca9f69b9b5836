//! Tests of slots and scaling in an in-memory cluster, and the helpers of the other rules' tests.

mod faults;
mod nodes;
mod restarts;
mod updates;

use std::collections::HashMap;
use std::time::Duration;

use proptest::prelude::*;
use swarm_proto::level::LEVEL;
use swarm_proto::task_state::is_terminal;
use swarm_proto::v1::{
    FailureAction, Mount, MountType, NodeAvailability, NodeState, RestartCondition, RestartPolicy,
    Task, TaskState, UpdateConfig, UpdateOrder, UpdateState,
};

use crate::test_cluster::{BAD_IMAGE, TestCluster, container, global, placement, task_spec};

fn image(task: &Task) -> String {
    task.spec.clone().unwrap().container.clone().unwrap().image
}

fn live(world: &TestCluster, service: &str) -> Vec<Task> {
    let mut tasks = world.tasks(service);
    tasks.retain(|task| task.desired_state() <= TaskState::Running && !is_terminal(task.state()));
    tasks
}

fn update_state(world: &TestCluster, service: &str) -> Option<(UpdateState, String)> {
    let status = world.state.service(service)?.update_status.clone()?;
    Some((status.state(), status.message))
}

fn slots(tasks: &[Task]) -> Vec<u64> {
    let mut slots: Vec<u64> = tasks.iter().map(|task| task.slot).collect();
    slots.sort_unstable();
    slots
}

#[test]
fn a_service_gets_its_replicas_in_slots_from_one() {
    let mut world = TestCluster::new(3);
    world.service("s", 5, |_| {});
    world.settle();
    assert_eq!(slots(&world.running("s")), [1, 2, 3, 4, 5]);
    assert!(world.state.service("s").unwrap().update_status.is_none());
}

#[test]
fn scaling_down_deletes_idle_tasks_first_then_those_on_the_fullest_nodes() {
    let mut world = TestCluster::new(2);
    world.service("s", 4, |_| {});
    world.settle();
    world.set_availability("n1", NodeAvailability::Pause);
    world.scale("s", 6);
    world.settle();
    // n0 has 4 of the 6 tasks. Make the task of slot 3 fail.
    let idle = world
        .running("s")
        .iter()
        .find(|t| t.slot == 3)
        .unwrap()
        .id
        .clone();
    world.report(&idle, TaskState::Failed);
    world.managers();
    world.scale("s", 4);
    world.settle();
    let left = world.running("s");
    assert!(!slots(&left).contains(&3));
    let on = |node: &str| left.iter().filter(|task| task.node_id == node).count();
    assert_eq!(
        (on("n0") + on("n1"), on("n0").abs_diff(on("n1")) <= 1),
        (4, true)
    );
    assert_eq!(world.tasks("s").len(), 4, "what was given up is deleted");
    world.scale("s", 0);
    world.settle();
    assert!(world.tasks("s").is_empty());
}

#[test]
fn volume_affinity_survives_scaling_to_zero() {
    let mut world = TestCluster::new(3);
    for node in ["n0", "n1", "n2"] {
        world.change_node(node, |node| {
            node.description.get_or_insert_default().feature_level = LEVEL;
        });
    }
    let volume = Mount {
        r#type: MountType::Volume.into(),
        source: "data".to_owned(),
        target: "/data".to_owned(),
        ..Mount::default()
    };
    world.service("db", 2, |s| {
        container(s).mounts = vec![volume.clone()];
        placement(s).max_replicas = 1;
    });
    world.settle();
    let places = |world: &TestCluster| {
        let mut places: Vec<_> = world
            .running("db")
            .into_iter()
            .map(|task| (task.slot, task.node_id))
            .collect();
        places.sort();
        places
    };
    let before = places(&world);
    assert_eq!(before.len(), 2);
    world.scale("db", 0);
    world.settle();
    assert!(places(&world).is_empty());
    let remembered = world.tasks("db");
    assert_eq!(remembered.len(), 2, "one of each slot: {remembered:?}");
    // Load the original nodes, so that only volume affinity leads back to them.
    for (number, (_, node)) in before.iter().enumerate() {
        world.service(&format!("busy{number}"), 4, |s| {
            placement(s).constraints = vec![format!("node.id=={node}")];
        });
    }
    world.settle();
    world.scale("db", 2);
    world.settle();
    assert_eq!(places(&world), before);
    world.remove_service("db");
    world.settle();
    assert!(world.tasks("db").is_empty());
}

#[test]
fn removing_a_service_removes_its_tasks() {
    let mut world = TestCluster::new(2);
    world.service("s", 3, |_| {});
    world.settle();
    world.remove_service("s");
    world.managers();
    assert!(
        world
            .tasks("s")
            .iter()
            .all(|t| t.desired_state() == TaskState::Remove)
    );
    world.settle();
    assert!(world.tasks("s").is_empty());
}

#[test]
fn of_two_tasks_in_a_slot_the_one_that_runs_stays() {
    let mut world = TestCluster::new(2);
    world.service("s", 1, |_| {});
    world.settle();
    let kept = world.running("s").remove(0);
    // A duplicate, as left by a former leader's write with an unknown outcome.
    world.write([swarm_store::testing::create(Task {
        id: "twin".into(),
        node_id: String::new(),
        status: None,
        ..kept.clone()
    })]);
    world.settle();
    assert_eq!(live(&world, "s").len(), 1);
    assert_eq!(live(&world, "s")[0].id, kept.id);
}

#[test]
fn a_converged_cluster_writes_nothing() {
    let mut world = TestCluster::new(3);
    world.service("s", 5, |_| {});
    world.settle();
    let index = world.state.index();
    world.settle_for(100_000);
    assert_eq!(world.state.index(), index);
}
