//! The old version goes on serving in the slots that a paused update has not reached.

use swarm_proto::v1::{NodeState, Service, TaskState, UpdateConfig, UpdateOrder, UpdateState};

use crate::test_cluster::{BAD_IMAGE, TestCluster, container, global, placement};

const ORDERS: [(UpdateOrder, usize); 2] =
    [(UpdateOrder::StopFirst, 2), (UpdateOrder::StartFirst, 3)];

/// Returns a cluster whose service "s" had a task on each of three nodes before a failing `change`.
fn paused(order: UpdateOrder, is_global: bool, change: fn(&mut Service)) -> TestCluster {
    let mut world = TestCluster::new(3);
    world.service("s", 3, |service| {
        service.revision = 1;
        let spec = service.spec.as_mut().unwrap();
        spec.update = Some(UpdateConfig {
            order: order.into(),
            parallelism: 1,
            ..UpdateConfig::default()
        });
        if is_global {
            spec.mode = global();
        }
    });
    world.settle_for(60);
    world.change_service("s", |service| {
        service.revision += 1;
        change(service);
    });
    world.settle_for(30);
    assert_eq!(outcome(&world), UpdateState::Paused);
    world
}

fn crashing(service: &mut Service) {
    container(service).image = BAD_IMAGE.into();
}

fn outcome(world: &TestCluster) -> UpdateState {
    let status = world.state.service("s").unwrap().update_status.as_ref();
    status.unwrap().state()
}

fn crash_all(world: &mut TestCluster) {
    for task in world.running("s") {
        world.report(&task.id, TaskState::Failed);
    }
    world.settle_for(30);
}

#[test]
fn an_old_task_restarts_with_its_own_version_until_the_next_update() {
    for (order, serving) in ORDERS {
        for is_global in [false, true] {
            let mut world = paused(order, is_global, crashing);
            for _ in 0..2 {
                crash_all(&mut world);
                assert_eq!(world.running("s").len(), serving, "{order:?} {is_global}");
                assert_eq!(outcome(&world), UpdateState::Paused);
            }
            world.set_image("s", "v3");
            world.settle_for(60);
            let running = world.running("s");
            let images = running.iter().map(|task| &task.container().unwrap().image);
            assert_eq!(Vec::from_iter(images), ["v3"; 3]);
        }
    }
}

#[test]
fn an_old_task_on_a_lost_node_is_replaced_with_its_own_version() {
    for (order, serving) in ORDERS {
        let mut world = paused(order, false, crashing);
        let lost = world.running("s").remove(0).node_id;
        world.set_node_state(&lost, NodeState::Down);
        world.settle_for(60);
        let mut running = world.running("s");
        running.retain(|task| task.node_id != lost);
        assert_eq!(running.len(), serving, "{order:?}");
    }
}

#[test]
fn an_old_task_restarts_with_its_own_constraints() {
    for (order, _) in ORDERS {
        let mut world = paused(order, false, |service| {
            placement(service).constraints = vec!["node.labels.disk==ssd".into()];
        });
        crash_all(&mut world);
        // The third slot has its new task already.
        assert_eq!(world.running("s").len(), 2, "{order:?}");
        world.set_label("n1", "disk", "ssd");
        world.settle_for(60);
        assert_eq!(world.nodes_of("s"), ["n1"; 3]);
        assert_eq!(outcome(&world), UpdateState::Completed);
    }
}
