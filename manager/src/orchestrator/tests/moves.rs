//! Tests of draining, rebalancing, down nodes and autoscaling in an in-memory cluster.

use std::collections::BTreeSet;
use std::time::Duration;

use swarm_proto::v1::{
    Autoscale, FailureAction, NodeAvailability, NodeState, Resources, ServiceUsage, SilenceAction,
    SilencePolicy, StoreAction, TaskState, UpdateConfig, UpdateOrder, Usage, UsageReport,
    store_action,
};

use crate::orchestrator::autoscale::Autoscaler;
use crate::scheduler::rebalance;
use crate::test_cluster::{TestCluster, task_spec};

const CORE: u64 = 1_000_000_000;

/// Creates a cluster of nodes with one core each.
fn cluster(count: usize) -> (TestCluster, Vec<String>) {
    let mut world = TestCluster::new(count);
    let nodes: Vec<String> = world.state().nodes().map(|node| node.id.clone()).collect();
    for node in &nodes {
        world.change_node(node, |node| {
            let known = node.description.get_or_insert_default();
            known.resources = Some(Resources {
                nano_cpus: 1_000_000_000,
                memory_bytes: 1 << 30,
            });
            known.feature_level = swarm_proto::level::LEVEL;
        });
    }
    (world, nodes)
}

fn count_on(world: &TestCluster, service: &str, node: &str) -> usize {
    world
        .running(service)
        .iter()
        .filter(|task| task.node_id == node)
        .count()
}

fn drain(world: &mut TestCluster, node: &str) {
    world.change_node(node, |node| {
        let spec = node.spec.get_or_insert_default();
        spec.set_availability(NodeAvailability::Drain);
        spec.rolling_drain = true;
    });
}

/// Lets the cluster settle, and returns the minimum and maximum number of serving tasks.
fn serving(world: &mut TestCluster) -> (usize, usize) {
    let mut seen = Vec::new();
    let count = |world: &TestCluster| {
        world
            .tasks("web")
            .iter()
            .filter(|task| crate::orchestrator::view::is_serving(task))
            .count()
    };
    loop {
        world.managers();
        seen.push(count(world));
        if !world.agents() {
            return (*seen.iter().min().unwrap(), *seen.iter().max().unwrap());
        }
        seen.push(count(world));
    }
}

/// Reports a node's usage: for each service, its container count and percentage of a core.
fn measure(world: &mut TestCluster, node: &str, used: &[(&str, u32, u64)]) {
    let usage = used.iter().map(|&(service, containers, percent)| {
        let sum = Some(Usage {
            nano_cpus: CORE / 100 * percent,
            ..Usage::default()
        });
        (service.to_owned(), ServiceUsage { containers, sum })
    });
    let report = UsageReport {
        node_id: node.to_owned(),
        usage: usage.collect(),
        ..UsageReport::default()
    };
    world.write([StoreAction {
        action: Some(store_action::Action::Usage(report)),
    }]);
}

fn rebalanced(world: &mut TestCluster, budget: usize) -> usize {
    let moves = rebalance::plan(world.state(), budget, Duration::ZERO);
    let actions = rebalance::actions(world.state(), &moves);
    world.write(actions);
    world.settle();
    moves.len()
}

#[test]
fn a_drain_keeps_to_the_order_and_parallelism_of_updates() {
    let two_stop_first = UpdateConfig {
        parallelism: 2,
        ..UpdateConfig::default()
    };
    for (update, expected) in [(None, (10, 11)), (Some(two_stop_first), (8, 10))] {
        let (mut world, nodes) = cluster(2);
        world.service("web", 10, |service| {
            service.spec.as_mut().unwrap().update = update
        });
        world.settle();
        drain(&mut world, &nodes[0]);
        assert_eq!(serving(&mut world), expected);
        assert_eq!(count_on(&world, "web", &nodes[1]), 10);
        assert_eq!(world.state().service("web").unwrap().update_status, None);
    }
}

#[test]
fn a_drain_obeys_the_failure_action_and_resumes_after_a_recovery() {
    for order in [UpdateOrder::StopFirst, UpdateOrder::StartFirst] {
        for (action, tried) in [
            (FailureAction::Pause, 2),
            (FailureAction::Rollback, 2),
            (FailureAction::Continue, 5),
        ] {
            let (mut world, nodes) = cluster(2);
            world.service("web", 10, |service| {
                service.spec.as_mut().unwrap().update = Some(UpdateConfig {
                    parallelism: 2,
                    order: order.into(),
                    failure_action: action.into(),
                    ..UpdateConfig::default()
                });
            });
            world.settle();
            world.rejects_tasks = true;
            drain(&mut world, &nodes[0]);
            world.settle_for(60);
            let rejected = world
                .tasks("web")
                .into_iter()
                .filter(|task| task.state() == TaskState::Rejected);
            let slots = BTreeSet::from_iter(rejected.map(|task| task.slot));
            assert_eq!(
                (slots.len(), world.running("web").len()),
                (tried, 10),
                "{order:?} {action:?}"
            );
            world.rejects_tasks = false;
            world.settle_for(60);
            assert_eq!(count_on(&world, "web", &nodes[1]), 10);
        }
    }
}

#[test]
fn a_task_with_no_other_node_keeps_running_through_a_cancelled_drain() {
    let (mut world, nodes) = cluster(1);
    world.service("web", 2, |_| {});
    world.settle();
    let before = world.running("web");
    drain(&mut world, &nodes[0]);
    assert_eq!(serving(&mut world), (2, 2));
    world.set_availability(&nodes[0], NodeAvailability::Active);
    world.settle();
    assert_eq!(world.running("web"), before);
}

#[test]
fn a_task_on_a_down_node_follows_its_on_silence_policy() {
    for (action, replaced_at) in [
        (SilenceAction::Replace, Some(60)),
        (SilenceAction::Stop, Some(90)),
        (SilenceAction::Keep, None),
    ] {
        let (mut world, nodes) = cluster(2);
        let after = Duration::from_secs(60).try_into().ok();
        world.service("web", 2, |service| {
            task_spec(service).silence = Some(SilencePolicy {
                action: action.into(),
                after,
            })
        });
        world.settle();
        world.set_node_state(&nodes[0], NodeState::Down);
        world.settle_for(replaced_at.unwrap_or(1_000_000) - 1);
        let sidelined = |world: &TestCluster| {
            world
                .tasks("web")
                .iter()
                .filter(|task| task.sidelined)
                .count()
        };
        assert_eq!(
            (world.tasks("web").len(), sidelined(&world)),
            (2, 1),
            "{action:?}"
        );
        world.settle_for(1);
        assert_eq!(
            count_on(&world, "web", &nodes[1]),
            1 + usize::from(replaced_at.is_some()),
            "{action:?}"
        );
        if replaced_at.is_none() {
            world.set_node_state(&nodes[0], NodeState::Ready);
            world.settle();
            assert_eq!(sidelined(&world), 0);
        }
    }
}

#[test]
fn scaling_keeps_the_serving_task_and_does_not_duplicate_an_unreachable_one() {
    let (mut world, _) = cluster(2);
    let after = Duration::from_secs(60).try_into().ok();
    world.service("web", 2, |service| {
        task_spec(service).silence = Some(SilencePolicy {
            action: SilenceAction::Stop.into(),
            after,
        })
    });
    world.settle();
    let mut tasks = world.running("web");
    tasks.sort_by_key(|task| task.slot);
    world.set_node_state(&tasks[0].node_id, NodeState::Down);
    for (replicas, seconds, serving) in [(1, 0, 1), (2, 89, 1), (2, 1, 2)] {
        world.scale("web", replicas);
        world.settle_for(seconds);
        assert_eq!(
            count_on(&world, "web", &tasks[1].node_id),
            serving,
            "{replicas} after {seconds} s"
        );
    }
}

#[test]
fn a_node_that_returns_gets_its_share_within_the_budget() {
    let (mut world, nodes) = cluster(3);
    world.set_availability(&nodes[2], NodeAvailability::Pause);
    world.service("web", 9, |_| {});
    world.settle();
    world.set_availability(&nodes[2], NodeAvailability::Active);
    assert_eq!(
        [1, 10, 10].map(|budget| rebalanced(&mut world, budget)),
        [1, 2, 0]
    );
    assert!(nodes.iter().all(|node| count_on(&world, "web", node) == 3));
}

#[test]
fn a_task_that_may_hold_data_in_its_container_is_not_moved() {
    let (mut world, nodes) = cluster(2);
    world.set_availability(&nodes[1], NodeAvailability::Pause);
    world.service("db", 4, |_| {});
    world.settle();
    world.set_availability(&nodes[1], NodeAvailability::Active);
    let reasons = |world: &TestCluster| -> Vec<String> {
        let skipped = rebalance::skipped(world.state());
        skipped.map(|skipped| skipped.reason).collect()
    };
    let set_level = |world: &mut TestCluster, level| {
        world.change_node(&nodes[0], |node| {
            let description = node.description.get_or_insert_default();
            description.feature_level = level;
            description.engine_version = "0.1.0".to_owned();
        });
    };
    // An older agent does not report unmounted volumes. The first release has level 0.
    for level in [0, 7] {
        set_level(&mut world, level);
        assert_eq!(rebalanced(&mut world, 10), 0);
        assert!(reasons(&world)[0].contains("upgrade"));
    }
    set_level(&mut world, swarm_proto::level::LEVEL);
    assert!(reasons(&world).is_empty());
    assert!(!rebalance::plan(world.state(), 10, Duration::ZERO).is_empty());
    let tasks = world.running("db");
    let reports: Vec<StoreAction> = tasks
        .iter()
        .map(|task| {
            let mut status = task.status.clone().unwrap();
            status.order += 1;
            let reason = status.reason.insert(Default::default());
            reason.code = swarm_proto::volumes::UNMOUNTED_VOLUME.to_owned();
            reason.message = "VOLUME /data".to_owned();
            let update = swarm_proto::v1::TaskStatusUpdate {
                task_id: task.id.clone(),
                status: Some(status),
            };
            let action = Some(store_action::Action::TaskStatus(update));
            StoreAction { action }
        })
        .collect();
    world.write(reports);
    assert_eq!(rebalanced(&mut world, 10), 0);
    assert_eq!(reasons(&world), ["VOLUME /data"]);
}

#[test]
fn resource_usage_counts_more_than_the_number_of_tasks() {
    let (mut world, nodes) = cluster(2);
    for (paused, services) in [(1, &["hog", "pig"][..]), (0, &["a", "b", "c", "d"])] {
        world.set_availability(&nodes[paused], NodeAvailability::Pause);
        services
            .iter()
            .for_each(|name| world.service(name, 1, |_| {}));
        world.settle();
        world.set_availability(&nodes[paused], NodeAvailability::Active);
    }
    measure(&mut world, &nodes[0], &[("hog", 1, 40), ("pig", 1, 40)]);
    world.service("web", 1, |_| {});
    world.settle();
    assert_eq!(count_on(&world, "web", &nodes[1]), 1);
    rebalanced(&mut world, 10);
    assert_eq!(
        count_on(&world, "hog", &nodes[1]) + count_on(&world, "pig", &nodes[1]),
        1
    );
    assert_eq!(rebalanced(&mut world, 10), 0);
}

#[test]
fn replicas_rise_at_once_and_fall_after_the_delay() {
    let (mut world, nodes) = cluster(1);
    let range = Autoscale {
        min: 2,
        max: 5,
        ..Autoscale::default()
    };
    world.service("web", 2, |service| {
        service.spec.as_mut().unwrap().replicate(2, Some(range))
    });
    let mut autoscaler = Autoscaler::default();
    // Columns: time in seconds, measured tasks, total CPU %, expected replicas. The target is 70 %.
    for (second, tasks, percent, expected) in [
        (0, 2, 150, 2),
        (5, 2, 200, 3),
        (10, 3, 900, 5),
        (69, 5, 0, 5),
        (70, 2, 0, 3),
        (130, 5, 0, 2),
    ] {
        measure(&mut world, &nodes[0], &[("web", tasks, percent)]);
        let groups = autoscaler.decide(world.state(), Duration::from_secs(second));
        world.write(groups.concat());
        world.settle();
        assert_eq!(world.running("web").len(), expected, "at {second}");
    }
}
