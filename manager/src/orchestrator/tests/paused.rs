//! The old version goes on serving in the slots that a paused update has not reached.

use swarm_proto::v1::{
    Departure, NetworkAttachmentConfig, NodeAvailability, NodeState, ObjectKind, Service,
    TaskState, UpdateConfig, UpdateOrder, UpdateState,
};
use swarm_store::testing::{create, network, node, remove};

use crate::orchestrator::convergence::history_mark;
use crate::test_cluster::{BAD_IMAGE, TestCluster, container, global, placement, task_spec};

const ORDERS: [(UpdateOrder, usize); 2] =
    [(UpdateOrder::StopFirst, 2), (UpdateOrder::StartFirst, 3)];

/// Returns a cluster whose service "s" had a task on each of three nodes before a failing `change`.
fn paused(order: UpdateOrder, is_global: bool, change: fn(&mut Service)) -> TestCluster {
    let mut world = TestCluster::new(3);
    world.write([create(network("net", "net", "10.2.0.0/24"))]);
    world.service("s", 3, |service| {
        task_spec(service).networks = vec![NetworkAttachmentConfig {
            target: "net".into(),
            ..Default::default()
        }];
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
    fail_update(&mut world, change);
    world
}

fn fail_update(world: &mut TestCluster, change: fn(&mut Service)) {
    let mark = history_mark(&world.state, world.state.service("s").unwrap(), world.now);
    world.change_service("s", |service| {
        service.revision += 1;
        service.history = mark;
        change(service);
    });
    world.settle_for(30);
    assert_eq!(outcome(world), UpdateState::Paused);
}

fn impossible(service: &mut Service) {
    placement(service).constraints = vec!["node.labels.disk==ssd".into()];
}

fn set_all(world: &mut TestCluster, availability: NodeAvailability) {
    for node in ["n0", "n1", "n2"] {
        world.set_availability(node, availability);
    }
    world.settle_for(30);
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
            placement(service).constraints = vec!["node.labels.typo==ssd".into()];
        });
        fail_update(&mut world, impossible);
        crash_all(&mut world);
        // The third slot has its new task already.
        assert_eq!(world.running("s").len(), 2, "{order:?}");
        world.set_label("n1", "disk", "ssd");
        world.settle_for(60);
        assert_eq!(world.nodes_of("s"), ["n1"; 3]);
        assert_eq!(outcome(&world), UpdateState::Completed);
    }
}

#[test]
fn a_global_service_returns_to_its_nodes_with_the_old_version() {
    for change in [crashing, impossible] {
        let mut world = paused(UpdateOrder::StartFirst, true, change);
        set_all(&mut world, NodeAvailability::Drain);
        assert!(world.running("s").is_empty());
        set_all(&mut world, NodeAvailability::Active);
        assert_eq!(world.running("s").len(), 3);
        crash_all(&mut world);
        assert_eq!(world.running("s").len(), 3);
        assert_eq!(outcome(&world), UpdateState::Paused);
    }
}

#[test]
fn a_lost_node_does_not_resume_an_update_without_a_node() {
    for node in ["n0", "n1", "n2"] {
        let mut world = paused(UpdateOrder::StopFirst, false, impossible);
        world.set_node_state(node, NodeState::Down);
        world.settle_for(1);
        assert_eq!(outcome(&world), UpdateState::Paused, "{node}");
    }
}

#[test]
fn an_old_version_whose_network_is_gone_is_not_restarted() {
    let mut world = paused(UpdateOrder::StopFirst, true, |service| {
        crashing(service);
        task_spec(service).networks.clear();
    });
    set_all(&mut world, NodeAvailability::Drain);
    world.write([remove(ObjectKind::Network, "net")]);
    set_all(&mut world, NodeAvailability::Active);
    assert!(world.running("s").is_empty());
}

#[test]
fn a_new_slot_gets_the_old_version() {
    let mut world = paused(UpdateOrder::StartFirst, false, crashing);
    world.scale("s", 5);
    world.settle_for(30);
    assert_eq!(world.running("s").len(), 5);

    let mut world = paused(UpdateOrder::StartFirst, true, crashing);
    world.write([create(node("new", ""))]);
    world.settle_for(30);
    let mut running = world.running("s");
    running.retain(|task| task.node_id == "new");
    assert_eq!(running.len(), 1);
}

#[test]
fn an_outage_and_its_end_do_not_resume_an_update_without_a_node() {
    let outages: [fn(&mut TestCluster, &str, bool); 2] = [
        |world, node, is_out| {
            let state = [NodeState::Ready, NodeState::Down][usize::from(is_out)];
            world.set_node_state(node, state);
        },
        |world, node, is_out| {
            let departure = [Departure::None, Departure::Shutdown][usize::from(is_out)];
            world.change_node(node, |node| {
                let description = node.description.get_or_insert_default();
                description.set_departure(departure);
            });
        },
    ];
    for (kind, outage) in outages.iter().enumerate() {
        let mut world = paused(UpdateOrder::StopFirst, false, impossible);
        for node in ["n0", "n1", "n2"] {
            for is_out in [true, false] {
                outage(&mut world, node, is_out);
                world.settle_for(1);
                assert_eq!(outcome(&world), UpdateState::Paused, "{kind} {node}");
            }
        }
        world.settle_for(30);
        assert!(world.running("s").len() >= 2, "{kind}");
        world.write([create(node("new", ""))]);
        world.set_label("new", "disk", "ssd");
        world.settle_for(90);
        assert_eq!(world.nodes_of("s"), ["new"; 3], "{kind}");
    }
}

#[test]
fn a_global_service_returns_to_excluded_nodes_while_its_new_version_runs_nowhere() {
    let mut world = paused(UpdateOrder::StartFirst, true, |service| {
        crashing(service);
        placement(service).constraints = vec!["node.id==n0".into()];
    });
    set_all(&mut world, NodeAvailability::Drain);
    set_all(&mut world, NodeAvailability::Active);
    assert_eq!(world.running("s").len(), 3);
}
