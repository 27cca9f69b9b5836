//! Tests of nodes that go down, are drained or cease to fit.

use super::*;

#[test]
fn tasks_of_a_down_node_are_replaced_at_once_and_stop_when_it_returns() {
    let mut world = TestCluster::upgraded(2);
    world.service("s", 4, |_| {});
    world.settle();
    world.set_node_state("n0", NodeState::Down);
    world.settle();
    let running = world.running("s");
    assert_eq!(slots(&running), [1, 2, 3, 4]);
    assert!(running.iter().all(|task| task.node_id == "n1"));
    let left = |world: &TestCluster| {
        let mut tasks = world.tasks("s");
        tasks.retain(|task| task.node_id == "n0");
        tasks
    };
    assert_eq!(left(&world).len(), 2);
    assert!(
        left(&world)
            .iter()
            .all(|t| t.desired_state() == TaskState::Shutdown)
    );
    world.set_node_state("n0", NodeState::Ready);
    world.settle();
    assert!(
        left(&world)
            .iter()
            .all(|t| t.state() == TaskState::Shutdown)
    );
    assert_eq!(world.running("s"), running, "what runs is not moved back");
}

#[test]
fn tasks_of_a_node_that_stays_down_are_orphaned_after_a_day() {
    let mut world = TestCluster::upgraded(2);
    world.service("s", 2, |_| {});
    world.settle();
    world.set_node_state("n0", NodeState::Down);
    world.settle_for(24 * 3600 - 1);
    let lost = |world: &TestCluster| {
        let tasks = world.tasks("s");
        tasks
            .into_iter()
            .find(|t| t.node_id == "n0")
            .map(|t| t.state())
    };
    assert_eq!(lost(&world), Some(TaskState::Running));
    world.settle_for(1);
    assert_eq!(lost(&world), Some(TaskState::Orphaned));
}

#[test]
fn a_drained_node_loses_its_tasks_and_the_next_starts_when_the_last_has_ended() {
    let mut world = TestCluster::new(2);
    world.service("s", 2, |_| {});
    world.settle();
    world.set_availability("n0", NodeAvailability::Drain);
    world.managers();
    let next: Vec<Task> = live(&world, "s")
        .into_iter()
        .filter(|t| t.state() < TaskState::Running)
        .collect();
    assert_eq!((next.len(), next[0].desired_state()), (1, TaskState::Ready));
    world.settle();
    assert!(world.running("s").iter().all(|task| task.node_id == "n1"));
    assert_eq!(world.running("s").len(), 2);
}

#[test]
fn a_removed_node_s_tasks_are_replaced_and_deleted() {
    let mut world = TestCluster::new(2);
    world.service("s", 2, |_| {});
    world.settle();
    world.set_node_state("n0", NodeState::Down);
    world.remove_node("n0");
    world.settle();
    assert_eq!(world.running("s").len(), 2);
    assert_eq!(world.tasks("s").len(), 2);
}

#[test]
fn a_label_that_changes_moves_the_tasks_that_need_it() {
    let mut world = TestCluster::new(2);
    world.set_label("n0", "zone", "a");
    world.service("s", 2, |s| {
        placement(s).constraints = vec!["node.labels.zone==a".into()]
    });
    world.settle();
    assert!(world.running("s").iter().all(|task| task.node_id == "n0"));
    world.set_label("n0", "zone", "b");
    world.settle();
    assert!(world.running("s").is_empty());
    world.set_label("n1", "zone", "A");
    world.settle();
    assert_eq!(world.running("s").len(), 2);
    assert!(world.running("s").iter().all(|task| task.node_id == "n1"));
}

#[test]
fn a_new_constraint_moves_only_the_tasks_that_violate_it() {
    let mut world = TestCluster::new(2);
    world.service("s", 2, |_| {});
    world.settle();
    let before = world.running("s");
    world.change_service("s", |s| {
        placement(s).constraints = vec!["node.id==n1".into()]
    });
    world.settle_for(10);
    let after = world.running("s");
    assert_eq!(after.len(), 2);
    assert!(after.iter().all(|task| task.node_id == "n1"));
    let stayed = before.iter().find(|task| task.node_id == "n1").unwrap();
    assert!(after.iter().any(|task| task.id == stayed.id));
}

#[test]
fn a_global_service_runs_once_on_every_node_that_fits() {
    let mut world = TestCluster::new(3);
    world.set_availability("n2", NodeAvailability::Pause);
    world.service("g", 0, |s| s.spec.as_mut().unwrap().mode = global());
    world.settle();
    let nodes = |world: &TestCluster| {
        let mut nodes: Vec<String> = world.running("g").into_iter().map(|t| t.node_id).collect();
        nodes.sort();
        nodes
    };
    assert_eq!(nodes(&world), ["n0", "n1"]);
    world.set_availability("n2", NodeAvailability::Active);
    world.settle();
    assert_eq!(nodes(&world), ["n0", "n1", "n2"]);
    world.set_availability("n0", NodeAvailability::Drain);
    world.set_node_state("n1", NodeState::Down);
    world.settle();
    assert_eq!(nodes(&world), ["n2"]);
    world.set_availability("n0", NodeAvailability::Active);
    world.set_node_state("n1", NodeState::Ready);
    world.settle();
    assert_eq!(nodes(&world), ["n0", "n1", "n2"]);
    world.set_image("g", "v2");
    world.settle_for(20);
    assert_eq!(nodes(&world), ["n0", "n1", "n2"]);
    assert!(world.running("g").iter().all(|task| image(task) == "v2"));
    world.remove_node("n0");
    world.settle();
    assert!(world.tasks("g").iter().all(|task| task.node_id != "n0"));
}
