//! The property that services converge after random faults.

use super::*;

#[derive(Clone, Debug)]
enum Fault {
    NodeState(usize, bool),
    Availability(usize, u8),
    End(usize, bool),
    Scale(u64),
    Image(u8),
    Agents(u8),
    Time(u64),
    NewLeader,
    RemoveNode,
}

fn fault() -> impl Strategy<Value = Fault> {
    prop_oneof![
        2 => (0..4_usize, any::<bool>()).prop_map(|(n, up)| Fault::NodeState(n, up)),
        2 => (0..4_usize, 0..3_u8).prop_map(|(n, a)| Fault::Availability(n, a)),
        4 => (any::<usize>(), any::<bool>()).prop_map(|(t, ok)| Fault::End(t, ok)),
        2 => (0..8_u64).prop_map(Fault::Scale),
        2 => (0..4_u8).prop_map(Fault::Image),
        8 => (1..4_u8).prop_map(Fault::Agents),
        4 => (1..100_u64).prop_map(Fault::Time),
        1 => Just(Fault::NewLeader),
        1 => Just(Fault::RemoveNode),
    ]
}

fn make(world: &mut TestCluster, fault: &Fault) {
    match fault {
        Fault::NodeState(node, up) => {
            let state = if *up {
                NodeState::Ready
            } else {
                NodeState::Down
            };
            if world.state.node(&format!("n{node}")).is_some() {
                world.set_node_state(&format!("n{node}"), state);
            }
        }
        Fault::Availability(node, value) => {
            let availability = NodeAvailability::try_from(i32::from(*value)).unwrap();
            if world.state.node(&format!("n{node}")).is_some() {
                world.set_availability(&format!("n{node}"), availability);
            }
        }
        Fault::End(at, succeeds) => {
            let mut tasks = world.tasks("s");
            tasks.retain(|t| (TaskState::Assigned..=TaskState::Running).contains(&t.state()));
            if !tasks.is_empty() {
                let state = if *succeeds {
                    TaskState::Complete
                } else {
                    TaskState::Failed
                };
                world.report(&tasks[at % tasks.len()].id, state);
            }
        }
        Fault::Scale(replicas) => world.scale("s", *replicas),
        Fault::Image(0) => world.set_image("s", BAD_IMAGE),
        Fault::Image(version) => world.set_image("s", &format!("v{version}")),
        Fault::Agents(steps) => {
            for _ in 0..*steps {
                world.agents();
                world.managers();
            }
        }
        Fault::Time(seconds) => world.pass_time(*seconds),
        Fault::NewLeader => world.scheduler = crate::scheduler::Scheduler::new(&world.state),
        Fault::RemoveNode => {
            if world.state.node("n4").is_some() {
                world.remove_node("n4");
            }
        }
    }
}

/// Checks that at most `most` tasks of a slot run on reachable nodes.
fn check_slots(world: &TestCluster, most: usize, returned: bool) {
    let mut running: HashMap<u64, usize> = HashMap::new();
    for task in world.tasks("s") {
        let node = world.state.node(&task.node_id);
        let heard = node.is_some_and(|n| n.status.as_ref().unwrap().state() == NodeState::Ready);
        let runs = task.state() >= TaskState::Starting && !is_terminal(task.state());
        let told_to = task.desired_state() == TaskState::Running && !is_terminal(task.state());
        // A returning node may still run a replaced task until its agent gets the update.
        let counts = heard && (told_to || (runs && !returned));
        // So may its stand-in, until the node has had time to report the task's end.
        let is_extra = returned && task.defers;
        *running.entry(task.slot).or_default() += usize::from(counts && !is_extra);
    }
    for (slot, count) in running {
        assert!(count <= most, "{count} tasks in slot {slot}");
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(128))]

    #[test]
    fn every_service_converges_after_random_faults(
        faults in prop::collection::vec(fault(), 1..60),
        start_first in any::<bool>(),
        parallelism in 0..3_u64,
    ) {
        let mut world = TestCluster::new(5);
        world.service("s", 3, |s| {
            let order = if start_first { UpdateOrder::StartFirst } else { UpdateOrder::StopFirst };
            s.spec.as_mut().unwrap().update = Some(UpdateConfig {
                parallelism,
                order: order.into(),
                ..UpdateConfig::default()
            });
        });
        world.service("g", 0, |s| s.spec.as_mut().unwrap().mode = global());
        let mut returned = false;
        for one in &faults {
            make(&mut world, one);
            world.managers();
            returned |= matches!(one, Fault::NodeState(_, true));
            check_slots(&world, if start_first { 2 } else { 1 }, returned);
        }
        // End all faults. The new spec also ends a paused update.
        for node in 0..4 {
            world.set_node_state(&format!("n{node}"), NodeState::Ready);
            world.set_availability(&format!("n{node}"), NodeAvailability::Active);
        }
        let replicas = 4;
        world.scale("s", replicas);
        world.set_image("s", "last");
        world.settle_for(2000);
        let running = world.running("s");
        prop_assert_eq!(running.len() as u64, replicas);
        prop_assert!(running.iter().all(|task| image(task) == "last"));
        let mut distinct = slots(&running);
        distinct.dedup();
        prop_assert_eq!(distinct.len() as u64, replicas);
        prop_assert_eq!(live(&world, "s").len() as u64, replicas);
        prop_assert_eq!(world.running("g").len(), world.state.nodes().count());
        check_slots(&world, 1, false);
        let index = world.state.index();
        world.settle_for(1000);
        prop_assert_eq!(world.state.index(), index, "a converged cluster writes nothing");
    }
}
