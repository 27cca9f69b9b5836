//! Tests of the evidence on which updates and moves stop a task that has no health check.

use swarm_proto::rollout::Phase;
use swarm_proto::task_model::{Share, is_serving};
use swarm_proto::v1::{
    DeployedService, FailureAction, PortProtocol, Ports, Readiness, RunVerdict, Task, TaskState,
    UpdateConfig, UpdateOrder, UpdateState,
};

use crate::test_cluster::{TestCluster, task_spec};

const ORDERS: [UpdateOrder; 2] = [UpdateOrder::StopFirst, UpdateOrder::StartFirst];

fn config(order: UpdateOrder) -> UpdateConfig {
    UpdateConfig {
        parallelism: 1,
        order: order.into(),
        ..UpdateConfig::default()
    }
}

/// Returns a cluster whose service "web" has been running for a while, without a health check.
fn unchecked(replicas: u64, update: Option<UpdateConfig>) -> TestCluster {
    let mut world = TestCluster::upgraded(3);
    world.readiness = Readiness::Unchecked;
    world.service("web", replicas, |it| {
        it.spec.as_mut().unwrap().update = update
    });
    world.settle_for(60);
    world
}

fn running(world: &TestCluster, image: &str) -> Vec<Task> {
    let mut tasks = world.running("web");
    tasks.retain(|task| task.container().unwrap().image == image);
    tasks
}

fn update_state(world: &TestCluster) -> UpdateState {
    let service = world.state().service("web").unwrap();
    service.update_status.as_ref().unwrap().state()
}

#[test]
fn a_release_that_crashes_after_its_start_costs_at_most_one_replica() {
    for (order, left) in ORDERS.into_iter().zip([2, 3]) {
        let mut world = unchecked(3, Some(config(order)));
        world.set_image("web", "v2");
        for _ in 0..3 {
            world.settle_for(1);
            for task in running(&world, "v2") {
                world.report(&task.id, TaskState::Failed);
            }
        }
        assert_eq!(running(&world, "v1").len(), left);
        assert_eq!(update_state(&world), UpdateState::Paused);
    }
}

#[test]
fn only_the_first_task_without_a_health_check_must_survive_the_monitor_period() {
    for order in ORDERS {
        for (readiness, at_first) in [(Readiness::Unchecked, 1), (Readiness::Checked, 3)] {
            let mut world = unchecked(3, Some(config(order)));
            world.readiness = readiness;
            world.set_image("web", "v2");
            world.settle_for(4);
            assert_eq!(running(&world, "v2").len(), at_first);
            world.settle_for(1);
            assert_eq!(
                (running(&world, "v2").len(), running(&world, "v1").len()),
                (3, 0)
            );
        }
    }
}

#[test]
fn the_monitor_period_begins_when_a_task_listens() {
    let mut world = unchecked(2, None);
    world.readiness = Readiness::AwaitsPorts;
    world.set_image("web", "v2");
    world.settle_for(40);
    let [new] = &running(&world, "v2")[..] else {
        panic!("{:?}", world.tasks("web"));
    };
    assert_eq!(new.share(), Share::Fallback);
    assert_eq!(world.assess("web").verdict(), RunVerdict::Undecided);
    world.observe(&new.id, |it| it.set_readiness(Readiness::Unchecked));
    world.settle_for(2);
    world.report(&new.id, TaskState::Failed);
    world.settle();
    assert_eq!(running(&world, "v1").len(), 1);
    assert_eq!(update_state(&world), UpdateState::Paused);
}

#[test]
fn a_successor_learns_where_its_predecessor_listened_and_whether_the_spec_has_changed() {
    type Event = fn(&mut TestCluster);
    let events: [(Event, bool); 4] = [
        (|it| it.drain("n0"), false),
        (
            |it| it.set_node_state("n0", swarm_proto::v1::NodeState::Down),
            false,
        ),
        (
            |it| it.change_service("web", |it| task_spec(it).force_update += 1),
            false,
        ),
        (|it| it.set_image("web", "v2"), true),
    ];
    for (event, spec_changed) in events {
        let mut world = unchecked(1, None);
        let ports = Ports::from_iter([(PortProtocol::Udp, 53)]);
        let old = world.running("web").remove(0).id;
        world.observe(&old, |it| it.open_ports = Some(ports.clone()));
        event(&mut world);
        world.managers();
        let new = world.tasks("web").pop().unwrap();
        let awaited = new.predecessor_ports.unwrap();
        assert_eq!(
            (awaited.ports, awaited.spec_changed),
            (Some(ports), spec_changed)
        );
    }
}

#[test]
fn a_move_starts_its_successor_first_unless_the_user_has_chosen_stop_first() {
    let without_order = UpdateConfig {
        failure_action: FailureAction::Rollback.into(),
        order_is_default: true,
        ..config(UpdateOrder::StopFirst)
    };
    for (update, overlaps) in [
        (None, true),
        (Some(without_order), true),
        (Some(config(UpdateOrder::StopFirst)), false),
    ] {
        let mut world = unchecked(1, update);
        let old = world.running("web").remove(0).id;
        world.drain("n0");
        for (seconds, stays) in [(4, overlaps), (1, false)] {
            world.settle_for(seconds);
            assert_eq!(is_serving(world.state().task(&old).unwrap()), stays);
        }
    }
}

#[test]
fn a_drain_stops_no_second_replica_until_the_first_successor_has_proven_itself() {
    let mut world = unchecked(6, Some(config(UpdateOrder::StopFirst)));
    world.drain("n0");
    for (seconds, left) in [(4, 1), (1, 0)] {
        world.settle_for(seconds);
        let nodes = world.nodes_of("web");
        assert_eq!(nodes.iter().filter(|it| *it == "n0").count(), left);
    }
}

#[test]
fn an_update_goes_on_if_its_first_task_is_kept_on_a_down_node() {
    let mut world = unchecked(3, None);
    world.change_service("web", |it| {
        let silence = task_spec(it).silence.get_or_insert_default();
        silence.set_action(swarm_proto::v1::SilenceAction::Keep);
    });
    world.settle_for(60);
    world.set_image("web", "v2");
    world.settle_for(1);
    let first = running(&world, "v2").remove(0);
    world.set_node_state(&first.node_id, swarm_proto::v1::NodeState::Down);
    world.settle_for(60);
    assert!(running(&world, "v1").is_empty());
}

#[test]
fn a_deployment_is_superseded_if_its_service_is_scaled_meanwhile() {
    let mut world = unchecked(3, None);
    let service = world.state().service("web").unwrap();
    let deployed = DeployedService::of(service, std::iter::empty());
    for (replicas, expected) in [(0, Phase::Superseded), (3, Phase::Done)] {
        world.scale("web", replicas);
        world.settle_for(60);
        assert_eq!(deployed.assess(world.state(), world.now).phase, expected);
    }
}

#[test]
fn an_added_replica_waits_for_the_declared_ports_of_a_serving_one() {
    let mut world = unchecked(1, None);
    let ports = Ports::from_iter([(PortProtocol::Tcp, 80)]);
    let first = world.running("web").remove(0).id;
    world.observe(&first, |it| it.open_ports = Some(ports.clone()));
    world.scale("web", 2);
    world.managers();
    let added = world
        .tasks("web")
        .into_iter()
        .find(|it| it.slot == 2)
        .unwrap();
    let awaited = added.predecessor_ports.unwrap();
    assert_eq!((awaited.ports, awaited.spec_changed), (Some(ports), true));
}

#[test]
fn the_successor_of_a_task_that_never_listened_takes_after_a_serving_one() {
    let mut world = unchecked(2, None);
    let ports = Ports::from_iter([(PortProtocol::Tcp, 80)]);
    let tasks = world.running("web");
    world.observe(&tasks[1].id, |it| it.open_ports = Some(ports.clone()));
    world.set_node_state(&tasks[0].node_id, swarm_proto::v1::NodeState::Down);
    world.managers();
    let mut tasks = world.tasks("web").into_iter();
    let stand_in = tasks.find(|it| it.original_id().is_some()).unwrap();
    assert_eq!(stand_in.predecessor_ports.unwrap().ports, Some(ports));
}

#[test]
fn the_successor_of_a_task_that_has_long_run_without_ports_takes_after_a_serving_one() {
    let mut world = unchecked(2, None);
    let tasks = world.running("web");
    let ports = Ports::from_iter([(PortProtocol::Tcp, 80)]);
    world.observe(&tasks[1].id, |it| it.open_ports = Some(ports.clone()));
    world.pass_time(120);
    world.set_node_state(&tasks[0].node_id, swarm_proto::v1::NodeState::Down);
    world.managers();
    let mut tasks = world.tasks("web").into_iter();
    let stand_in = tasks.find(|it| it.original_id().is_some()).unwrap();
    assert_eq!(stand_in.predecessor_ports.unwrap().ports, Some(ports));
}
