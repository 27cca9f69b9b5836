//! Tests of several moves of one service.

use std::time::Duration;

use swarm_proto::v1::store_action::Action;
use swarm_proto::v1::{AssignTasks, FailureAction, TaskAssignment, UpdateConfig};

use super::*;

/// Returns a cluster whose service "kv" has three replicas on n0, each with its own volume.
fn with_kv(change: impl FnOnce(&mut UpdateConfig)) -> TestCluster {
    with_replicas(3, change)
}

fn with_replicas(replicas: u64, change: impl FnOnce(&mut UpdateConfig)) -> TestCluster {
    let mut world = TestCluster::gathered(4, replicas, &["a{{.Task.Slot}}"]);
    world.change_service("kv", |service| {
        let config = service
            .spec
            .as_mut()
            .unwrap()
            .update
            .get_or_insert_default();
        config.parallelism = 1;
        change(config);
    });
    world.settle_for(1000);
    world
}

/// Starts the moves off a node, which catch up before the leader's next pass.
fn evacuate(world: &mut TestCluster, node: &str) {
    let plan = plan::evacuate(world.state(), world.state.node(node).unwrap(), world.now);
    for mut moving in plan.moves {
        let id = moving.names();
        moving.id.clone_from(&id);
        world.write([testing::create(moving)]);
        send(world, &id, &Update::CaughtUp(true)).unwrap();
    }
}

/// Lets time pass, and returns the IDs of the moves that have stopped their tasks.
fn stopped_after(world: &mut TestCluster, seconds: u64) -> Vec<String> {
    world.settle_for(seconds);
    let stopping = world.state.volume_moves().filter(|one| one.stops_tasks());
    stopping.map(|one| one.id.clone()).collect()
}

#[test]
fn a_drain_stops_as_many_slots_as_the_parallelism_allows_and_spreads_them() {
    for (parallelism, batches) in [(1, vec![1, 1, 1]), (2, vec![2, 1]), (0, vec![3])] {
        let mut world = with_kv(|config| config.parallelism = parallelism);
        drain_gradually(&mut world);
        evacuate(&mut world, "n0");
        for size in batches {
            let stopped = stopped_after(&mut world, 100);
            assert_eq!((stopped.len(), world.running("kv").len()), (size, 3 - size));
            for id in stopped {
                send(&mut world, &id, &Update::Verified(true)).unwrap();
            }
        }
        world.settle();
        assert_eq!(world.nodes_of("kv"), ["n1", "n2", "n3"]);
    }
}

/// See <https://github.com/hashicorp/nomad/issues/25979>.
#[test]
fn moves_off_different_nodes_share_the_parallelism() {
    let mut world = TestCluster::with_volumes(4);
    world.service("kv", 2, mounts(&["a{{.Task.Slot}}"]));
    world.settle_volumes();
    for node in world.nodes_of("kv") {
        evacuate(&mut world, &node);
    }
    assert_eq!(stopped_after(&mut world, 100), ["a1"]);
    send(&mut world, "a2", &Update::Progress(MoveProgress::default())).unwrap();
    assert!(get(&world, "a2").message.starts_with("not stopping kv yet"));

    // The copy falls behind while the target is down.
    let target = get(&world, "a2").target;
    world.set_node_state(&target, NodeState::Down);
    world.settle();
    assert!(!get(&world, "a2").caught_up);
}

#[test]
fn the_next_move_waits_for_the_update_delay() {
    let mut world = with_kv(|config| config.delay = Duration::from_secs(60).try_into().ok());
    evacuate(&mut world, "n0");
    assert_eq!(stopped_after(&mut world, 0), ["a1"]);
    send(&mut world, "a1", &Update::Verified(true)).unwrap();
    assert!(stopped_after(&mut world, 50).is_empty());
    assert_eq!(stopped_after(&mut world, 50), ["a2"]);
}

/// Docker's drain does not wait: <https://github.com/docker/docs/pull/25871>.
#[test]
fn a_failing_replacement_holds_the_other_moves_unless_the_action_is_continue() {
    use FailureAction::{Continue, Pause, Rollback};
    // Three members would lose their majority.
    for (action, replicas, stopped) in [
        (Pause, 2, 0),
        (Rollback, 2, 0),
        (Continue, 2, 1),
        (Continue, 3, 0),
    ] {
        let mut world = with_replicas(replicas, |config| config.set_failure_action(action));
        evacuate(&mut world, "n0");
        world.settle();
        world.rejects_tasks = true;
        send(&mut world, "a1", &Update::Verified(true)).unwrap();
        assert_eq!(stopped_after(&mut world, 100).len(), stopped, "{action:?}");
        world.rejects_tasks = false;
        assert_eq!(stopped_after(&mut world, 1000), ["a2"]);
    }
}

#[test]
fn slots_without_running_tasks_move_at_once_and_spread() {
    let changes: [fn(&mut TestCluster); 2] = [
        |w| w.set_availability("n0", NodeAvailability::Drain),
        |w| w.scale("kv", 0),
    ];
    for change in changes {
        let mut world = with_kv(|_| {});
        change(&mut world);
        world.settle();
        evacuate(&mut world, "n0");
        let stopped = stopped_after(&mut world, 0);
        let targets: Vec<_> = stopped.iter().map(|id| get(&world, id).target).collect();
        assert_eq!(targets, ["n1", "n2", "n3"]);
    }
}

#[test]
fn a_replica_that_waits_for_the_volume_on_the_target_does_not_hold_its_move() {
    let mut world = TestCluster::gathered(2, 1, &["data"]);
    world.scale("kv", 2);
    world.managers();
    // An earlier release has sent the second replica to the target.
    let second = world.tasks("kv").pop().unwrap();
    let assign = AssignTasks {
        assignments: vec![TaskAssignment {
            task_id: second.id.clone(),
            expected_version: second.version(),
            node_id: "n1".to_owned(),
            ..TaskAssignment::default()
        }],
        named_like_containers: true,
    };
    world.write([Action::AssignTasks(assign).into()]);
    assert_eq!(world.state.tasks_on_node("n1").count(), 1);
    let id = start(&mut world, "n1").unwrap();
    send(&mut world, &id, &Update::CaughtUp(true)).unwrap();
    world.managers();
    assert!(get(&world, &id).stops_tasks(), "{:?}", get(&world, &id));
}

#[test]
fn a_move_stops_no_member_while_another_is_on_a_down_node() {
    let mut world = TestCluster::with_volumes(4);
    world.service("kv", 3, mounts(&["a{{.Task.Slot}}"]));
    world.settle_volumes();
    world.set_node_state("n2", NodeState::Down);
    evacuate(&mut world, "n0");
    assert!(stopped_after(&mut world, 100).is_empty());
    let message = get(&world, "a1").message;
    assert!(
        message.ends_with("kv.3 is on a node that is down"),
        "{message}"
    );
    world.set_node_state("n2", NodeState::Ready);
    assert_eq!(stopped_after(&mut world, 100), ["a1"]);
}
