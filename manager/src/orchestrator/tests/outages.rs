//! Tests of stranded tasks, of nodes that announce their departure, and of protected mounts.

use std::time::Duration;

use swarm_proto::v1::{
    Departure, MountConsistency, NodeState, RestartCondition, RunState, Service, SilenceAction,
    Task, TaskState, UpdateConfig, UpdateOrder, service_mode,
};

use crate::test_cluster::volumes::{mount, mounts};
use crate::test_cluster::{TestCluster, container, global, task_spec};

fn ids(world: &TestCluster, service: &str) -> Vec<String> {
    world
        .tasks(service)
        .into_iter()
        .map(|task| task.id)
        .collect()
}

fn announce(world: &mut TestCluster, node: &str, departure: Departure) {
    world.change_node(node, |node| {
        node.description
            .get_or_insert_default()
            .set_departure(departure)
    });
}

#[test]
fn a_stranded_task_stays_whichever_loop_sees_its_node_return_first() {
    for scheduler_first in [false, true] {
        let mut world = TestCluster::with_volumes(2);
        world.service("db", 1, mounts(&["data"]));
        world.service("all", 0, |service| {
            service.spec.as_mut().unwrap().mode = global()
        });
        world.settle_volumes();
        let before = [ids(&world, "db"), ids(&world, "all")];
        world.set_node_state("n0", NodeState::Down);
        world.settle_for(3600);
        assert!(world.why_pending("db").contains("its volumes are on"));
        world.set_node_state("n0", NodeState::Ready);
        if scheduler_first {
            let assignments = world.schedule().concat();
            world.write(assignments);
        }
        world.settle();
        assert_eq!([ids(&world, "db"), ids(&world, "all")], before);
        let running = [world.running("db"), world.running("all")].concat();
        assert_eq!(
            running
                .iter()
                .filter(|task| !task.stranded && !task.sidelined)
                .count(),
            3
        );
    }
}

#[test]
fn a_task_that_completes_during_an_outage_is_not_repeated() {
    let mut world = TestCluster::new(1);
    world.service("once", 1, |service| {
        task_spec(service)
            .restart
            .get_or_insert_default()
            .set_condition(RestartCondition::OnFailure);
    });
    world.settle();
    let before = ids(&world, "once");
    world.set_node_state("n0", NodeState::Down);
    world.settle();
    world.report(&before[0], TaskState::Complete);
    world.set_node_state("n0", NodeState::Ready);
    world.settle_for(60);
    assert_eq!(ids(&world, "once"), before);
}

#[test]
fn an_update_reaches_a_stranded_task_when_its_node_returns() {
    let mut world = TestCluster::new(1);
    world.service("web", 1, |_| {});
    world.settle();
    let before = ids(&world, "web");
    world.set_node_state("n0", NodeState::Down);
    world.settle();
    world.set_image("web", "v2");
    world.settle_for(60);
    world.set_node_state("n0", NodeState::Ready);
    world.settle_for(60);
    assert!(matches!(&world.running("web")[..], [task] if task.id != before[0]));
}

#[test]
fn an_announced_restart_delays_the_replacement() {
    let mut world = TestCluster::new(2);
    world.service("web", 2, |_| {});
    world.settle();
    announce(&mut world, "n0", Departure::Restart);
    world.service("new", 2, |_| {});
    world.managers();
    world.set_node_state("n0", NodeState::Down);
    world.settle();
    assert_eq!(
        world.running("new").len(),
        2,
        "a task that has not started does not wait"
    );
    for (seconds, tasks) in [(29, 2), (1, 3)] {
        world.settle_for(seconds);
        assert_eq!(world.tasks("web").len(), tasks);
    }
}

#[test]
fn a_shutdown_does_not_wait_for_replacements_that_fit_nowhere() {
    for order in [UpdateOrder::StartFirst, UpdateOrder::StopFirst] {
        let mut world = TestCluster::new(1);
        world.service("web", 3, |service| set_order(service, order));
        world.settle();
        for (departure, running) in [(Departure::Shutdown, 0), (Departure::None, 3)] {
            announce(&mut world, "n0", departure);
            world.settle();
            assert_eq!(world.running("web").len(), running, "{order:?}");
        }
    }
}

#[test]
fn a_reboot_neither_completes_a_global_job_nor_moves_a_kept_task() {
    let mut world = TestCluster::new(2);
    world.service("job", 0, |service| {
        let mode = service.spec.as_mut().unwrap().mode.as_mut().unwrap();
        mode.mode = Some(service_mode::Mode::GlobalJob(Default::default()));
    });
    world.service("kept", 2, |service| {
        task_spec(service)
            .silence
            .get_or_insert_default()
            .set_action(SilenceAction::Keep);
    });
    world.settle();
    let done = world
        .running("job")
        .into_iter()
        .find(|task| task.node_id == "n1");
    world.report(&done.unwrap().id, TaskState::Complete);
    for (departure, running) in [(Departure::Shutdown, [0, 1]), (Departure::None, [1, 2])] {
        announce(&mut world, "n0", departure);
        world.settle_for(300);
        assert_eq!(
            ["job", "kept"].map(|name| world.running(name).len()),
            running
        );
        let run = world.state().service("job").unwrap().current_run();
        assert_eq!(run.unwrap().state(), RunState::Running);
    }
}

#[test]
fn a_slot_that_has_waited_for_a_reboot_returns_to_its_node() {
    let mut world = TestCluster::new(2);
    world.set_node_state("n0", NodeState::Down);
    world.service("kept", 2, |service| {
        let silence = task_spec(service).silence.get_or_insert_default();
        silence.set_action(SilenceAction::Keep);
    });
    world.settle();
    world.set_node_state("n0", NodeState::Ready);
    for departure in [Departure::Shutdown, Departure::None] {
        announce(&mut world, "n1", departure);
        world.settle_for(60);
    }
    assert_eq!(nodes(&world, "kept"), ["n1", "n1"]);
}

fn nodes(world: &TestCluster, service: &str) -> Vec<String> {
    let tasks = world.running(service).into_iter();
    tasks.map(|task| task.node_id).collect()
}

#[test]
fn a_replica_with_a_shared_volume_serves_until_its_replacement_does() {
    let mut world = TestCluster::with_volumes(2);
    world.service("web", 1, |service| {
        mount(service, "uploads").volume_options = [("type".into(), "nfs".into())].into();
        set_order(service, UpdateOrder::StartFirst);
    });
    world.settle_volumes();
    announce(&mut world, "n0", Departure::Shutdown);
    world.managers();
    let desired: Vec<_> = world.tasks("web").iter().map(Task::desired_state).collect();
    assert_eq!(desired, [TaskState::Running; 2]);
    world.settle_volumes();
    assert_eq!(nodes(&world, "web"), ["n1"]);
}

#[test]
fn a_shutdown_does_not_wait_for_a_slow_or_paused_update() {
    for order in [UpdateOrder::StartFirst, UpdateOrder::StopFirst] {
        for is_paused in [false, true] {
            let mut world = TestCluster::new(2);
            world.service("web", 6, |service| {
                set_order(service, order);
                let update = service.spec.as_mut().unwrap().update.as_mut().unwrap();
                update.delay = Duration::from_secs(600).try_into().ok();
            });
            world.settle();
            let old = ids(&world, "web");
            world.set_image("web", "v2");
            world.settle();
            if is_paused {
                let new = ids(&world, "web").into_iter().find(|id| !old.contains(id));
                world.report(&new.unwrap(), TaskState::Failed);
            }
            world.settle_for(30);
            announce(&mut world, "n1", Departure::Shutdown);
            world.settle_for(1);
            assert_eq!(nodes(&world, "web"), ["n0"; 6], "{order:?}, {is_paused}");
            let kept = world.running("web").into_iter();
            assert_eq!(kept.filter(|task| old.contains(&task.id)).count(), 2);
            let mut updated = world.running("web");
            updated.retain(|task| task.container().unwrap().image == "v2");
            assert_eq!(updated.len(), if is_paused { 1 } else { 4 });
        }
    }
}

#[test]
fn a_shutdown_hands_over_an_outdated_replica_in_the_order_of_a_drain() {
    let mut world = TestCluster::new(2);
    world.service("web", 1, |_| {});
    world.settle();
    world.set_image("web", "v2");
    announce(&mut world, "n0", Departure::Shutdown);
    world.managers();
    let desired: Vec<_> = world.tasks("web").iter().map(Task::desired_state).collect();
    assert_eq!(desired, [TaskState::Running; 2]);
}

#[test]
fn an_update_replaces_a_stranded_task_that_is_never_restarted() {
    let mut world = TestCluster::new(2);
    world.service("once", 1, |service| {
        task_spec(service)
            .restart
            .get_or_insert_default()
            .set_condition(RestartCondition::None);
    });
    world.settle();
    world.set_node_state("n0", NodeState::Down);
    world.settle_for(60);
    assert!(world.running("once").is_empty());
    world.set_image("once", "v2");
    world.settle_for(60);
    assert_eq!(world.running("once").len(), 1);
}

fn set_order(service: &mut Service, order: UpdateOrder) {
    service.spec.as_mut().unwrap().update = Some(UpdateConfig {
        order: order.into(),
        parallelism: 1,
        ..UpdateConfig::default()
    });
}

#[test]
fn a_start_first_service_with_a_volume_overlaps_only_if_its_user_allows_that() {
    for (consistency, overlaps) in [
        (MountConsistency::Default, false),
        (MountConsistency::Overlap, true),
        (MountConsistency::Exclusive, false),
    ] {
        let mut world = TestCluster::with_volumes(1);
        world.service("db", 1, |service| {
            mount(service, "data");
            set_order(service, UpdateOrder::StartFirst);
        });
        world.settle_volumes();
        world.change_service("db", |service| {
            container(service).mounts[0].set_consistency(consistency);
            container(service).image = "v2".to_owned();
        });
        world.managers();
        let starting = world
            .tasks("db")
            .into_iter()
            .filter(|task| task.desired_state() == TaskState::Running);
        assert_eq!(starting.count() == 2, overlaps, "{consistency:?}");
    }
}
