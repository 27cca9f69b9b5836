//! The properties of rolling updates that depend on placement, in an in-memory cluster.

use proptest::prelude::*;
use swarm_proto::v1::{
    FailureAction, NodeAvailability, ResourceRequirements, Resources, Service, UpdateConfig,
    UpdateOrder, UpdateState,
};

use crate::test_cluster::{BAD_IMAGE, TestCluster, global, placement, task_spec};

const ORDERS: [UpdateOrder; 2] = [UpdateOrder::StopFirst, UpdateOrder::StartFirst];
/// The memory of each node.
const MEMORY: i64 = 100;

fn memory(memory_bytes: i64) -> Option<Resources> {
    Some(Resources {
        nano_cpus: 0,
        memory_bytes,
    })
}

fn cluster(nodes: usize) -> TestCluster {
    let mut world = TestCluster::new(nodes);
    for at in 0..nodes {
        world.change_node(&format!("n{at}"), |node| {
            node.description.get_or_insert_default().resources = memory(MEMORY);
        });
    }
    world
}

fn configure(service: &mut Service, order: UpdateOrder, parallelism: usize, action: FailureAction) {
    service.revision = 1;
    service.spec.as_mut().unwrap().update = Some(UpdateConfig {
        order: order.into(),
        parallelism: parallelism as u64,
        failure_action: action.into(),
        ..UpdateConfig::default()
    });
}

fn reserve(service: &mut Service, bytes: i64) {
    task_spec(service).resources = Some(ResourceRequirements {
        reservations: memory(bytes),
        ..Default::default()
    });
}

fn constrain(service: &mut Service, constraint: &str) {
    placement(service).constraints = vec![constraint.into()];
}

fn force(service: &mut Service) {
    task_spec(service).force_update += 1;
}

/// Updates the service "s", and returns the fewest and most tasks that ran meanwhile.
fn update(world: &mut TestCluster, change: impl FnOnce(&mut Service)) -> (usize, usize) {
    world.settle_for(60);
    world.change_service("s", |service| {
        service.revision += 1;
        change(service);
    });
    let mut seen = Vec::new();
    for _ in 0..4 {
        loop {
            world.managers();
            seen.push(world.running("s").len());
            if !world.agents() {
                break;
            }
            seen.push(world.running("s").len());
        }
        world.pass_time(20);
    }
    (*seen.iter().min().unwrap(), *seen.iter().max().unwrap())
}

fn outcome(world: &TestCluster) -> Option<UpdateState> {
    Some(world.state.service("s")?.update_status.as_ref()?.state())
}

fn per_node(world: &TestCluster) -> Vec<usize> {
    let running = world.running("s");
    let count = |id: &str| running.iter().filter(|task| task.node_id == id).count();
    world.state.nodes().map(|node| count(&node.id)).collect()
}

#[test]
fn an_impossible_placement_stops_no_task_and_rolls_back() {
    let changes: [fn(&mut Service); 2] = [
        |s| constrain(s, "node.labels.typo==x"),
        |s| reserve(s, MEMORY + 1),
    ];
    for (order, change) in ORDERS
        .into_iter()
        .flat_map(|order| changes.map(|it| (order, it)))
    {
        for (is_global, max_replicas) in [(false, 0), (false, 1), (true, 0)] {
            let mut world = cluster(3);
            world.service("s", 3, |s| {
                configure(s, order, 1, FailureAction::Rollback);
                placement(s).max_replicas = max_replicas;
                if is_global {
                    s.spec.as_mut().unwrap().mode = global();
                }
            });
            assert_eq!(update(&mut world, change), (3, 3));
            assert_eq!(outcome(&world), Some(UpdateState::RollbackCompleted));
        }
    }
}

#[test]
fn an_update_that_paused_without_a_node_resumes_when_one_fits() {
    let mut world = cluster(3);
    world.service("s", 3, |_| {});
    assert_eq!(
        update(&mut world, |s| constrain(s, "node.labels.disk==ssd")),
        (3, 3)
    );
    assert_eq!(outcome(&world), Some(UpdateState::Paused));
    world.set_label("n1", "disk", "ssd");
    world.settle_for(60);
    assert_eq!(per_node(&world), [0, 3, 0]);
    assert_eq!(outcome(&world), Some(UpdateState::Completed));
}

#[test]
fn a_constraint_that_was_added_later_is_enforced_when_a_label_changes() {
    let mut world = cluster(1);
    world.set_label("n0", "disk", "ssd");
    world.service("s", 2, |_| {});
    assert_eq!(
        update(&mut world, |s| constrain(s, "node.labels.disk==ssd")),
        (2, 2)
    );
    world.set_label("n0", "disk", "hdd");
    world.settle();
    assert_eq!(per_node(&world), [0]);
}

#[test]
fn a_slot_without_a_node_blocks_no_other() {
    for (order, is_rolling) in ORDERS.into_iter().flat_map(|it| [(it, false), (it, true)]) {
        let mut world = cluster(3);
        world.service("s", 3, |s| {
            configure(s, order, 1, FailureAction::Rollback);
            placement(s).max_replicas = 1;
        });
        world.settle();
        world.change_node("n0", |node| {
            let spec = node.spec.get_or_insert_default();
            spec.set_availability(NodeAvailability::Drain);
            spec.rolling_drain = is_rolling;
        });
        assert_eq!(update(&mut world, force).0, 1 + usize::from(is_rolling));
        let mut updated = world.running("s");
        updated.retain(|task| task.spec.as_ref().unwrap().force_update == 1);
        assert_eq!(updated.len(), 2);
        let expected = if is_rolling {
            UpdateState::Paused
        } else {
            UpdateState::Completed
        };
        assert_eq!(outcome(&world), Some(expected));
    }
}

#[test]
fn the_room_that_an_old_task_frees_goes_to_its_successor() {
    for order in ORDERS {
        let mut world = cluster(2);
        world.service("s", 2, |s| {
            configure(s, order, 1, FailureAction::Pause);
            reserve(s, MEMORY);
        });
        world.settle();
        world.service("rival", 1, |s| reserve(s, MEMORY));
        assert_eq!(update(&mut world, force), (1, 2));
        assert_eq!(per_node(&world), [1, 1]);
        assert_eq!(outcome(&world), Some(UpdateState::Completed));
    }
}

#[test]
fn a_global_service_changes_its_nodes_in_the_update_order() {
    for (order, expected) in ORDERS.into_iter().zip([(1, 2), (2, 4)]) {
        let mut world = cluster(4);
        world.set_label("n0", "zone", "a");
        world.set_label("n1", "zone", "a");
        world.service("s", 0, |s| {
            configure(s, order, 1, FailureAction::Pause);
            constrain(s, "node.labels.zone==a");
            s.spec.as_mut().unwrap().mode = global();
        });
        assert_eq!(
            update(&mut world, |s| constrain(s, "node.labels.zone!=a")),
            expected
        );
        assert_eq!(per_node(&world), [0, 0, 1, 1]);
        assert_eq!(outcome(&world), Some(UpdateState::Completed));
        // These nodes have ended tasks of the service.
        assert_eq!(
            update(&mut world, |s| constrain(s, "node.labels.zone==a")),
            expected
        );
        assert_eq!(per_node(&world), [1, 1, 0, 0]);
    }
}

#[test]
fn a_global_service_keeps_its_tasks_until_a_new_node_runs_one() {
    for (order, lacks_label) in [
        (UpdateOrder::StartFirst, true),
        (UpdateOrder::StartFirst, false),
        (UpdateOrder::StopFirst, false),
    ] {
        let mut world = cluster(2);
        world.service("rival", 1, |s| {
            constrain(s, "node.id==n1");
            reserve(s, MEMORY);
        });
        world.set_label("n1", "zone", if lacks_label { "a" } else { "b" });
        world.service("s", 0, |s| {
            configure(s, order, 1, FailureAction::Pause);
            constrain(s, "node.id==n0");
            reserve(s, 1);
            s.spec.as_mut().unwrap().mode = global();
        });
        assert_eq!(
            update(&mut world, |s| constrain(s, "node.labels.zone==b")),
            (1, 1)
        );
        assert_eq!(outcome(&world), Some(UpdateState::Paused));
        world.remove_service("rival");
        world.set_label("n1", "zone", "b");
        world.settle_for(60);
        assert_eq!(per_node(&world), [0, 1]);
        assert_eq!(outcome(&world), Some(UpdateState::Completed));
    }
}

#[test]
fn a_removed_constraint_does_not_affect_a_later_update() {
    let mut world = cluster(1);
    world.service("s", 2, |s| constrain(s, "node.labels.disk!=hdd"));
    update(&mut world, |s| constrain(s, "node.id==n0"));
    world.set_label("n0", "disk", "hdd");
    assert_eq!(
        update(&mut world, |s| constrain(s, "node.id==typo")),
        (2, 2)
    );
}

#[test]
fn two_successors_do_not_count_on_the_same_spare_room() {
    let mut world = cluster(1);
    world.service("s", 2, |s| {
        configure(s, UpdateOrder::StartFirst, 2, FailureAction::Pause);
        reserve(s, 30);
    });
    assert_eq!(update(&mut world, |s| reserve(s, 60)), (1, 2));
    assert_eq!(per_node(&world), [2]);
}

#[test]
fn a_crashing_version_does_not_skew_the_spread_of_the_next() {
    let mut world = cluster(3);
    world.service("s", 3, |_| {});
    world.settle();
    world.set_image("s", BAD_IMAGE);
    world.settle_for(20);
    world.set_image("s", "v2");
    world.settle_for(60);
    assert_eq!(per_node(&world), [1, 1, 1]);
}

#[test]
fn start_first_keeps_the_spread_if_only_one_node_has_spare_room() {
    for roomy in ["n0", "n1", "n2"] {
        let mut world = cluster(3);
        world.change_node(roomy, |node| {
            node.description.get_or_insert_default().resources = memory(MEMORY * 3 / 2);
        });
        world.service("s", 6, |s| {
            configure(s, UpdateOrder::StartFirst, 1, FailureAction::Pause);
            reserve(s, MEMORY / 2);
        });
        assert_eq!(update(&mut world, force), (6, 7));
        assert_eq!(per_node(&world), [2, 2, 2], "{roomy}");
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn updates_keep_their_order_parallelism_and_spread(
        nodes in 2..6_usize,
        replicas in 1..9_usize,
        others in 0..4_u64,
        parallelism in 1..4_usize,
        order in prop::sample::select(&ORDERS[..]),
        exclusions in prop::collection::vec(0..8_usize, 1..4),
    ) {
        let mut world = cluster(nodes);
        world.service("other", others, |s| constrain(s, "node.id==n0"));
        world.service("s", replicas as u64, |s| configure(s, order, parallelism, FailureAction::Pause));
        for excluded in exclusions {
            let (fewest, most) = update(&mut world, |s| {
                force(s);
                constrain(s, &format!("node.id!=n{excluded}"));
            });
            let (below, above) = match order {
                UpdateOrder::StopFirst => (parallelism, 0),
                UpdateOrder::StartFirst => (0, parallelism),
            };
            prop_assert!(fewest + below >= replicas && most <= replicas + above);
            prop_assert_eq!(outcome(&world), Some(UpdateState::Completed));
            let mut counts = per_node(&world);
            if excluded < nodes {
                prop_assert_eq!(counts.remove(excluded), 0);
            }
            counts.sort_unstable();
            prop_assert!(counts[counts.len() - 1] - counts[0] <= 1, "{:?}", counts);
        }
    }
}
