//! Tests of each orchestrator rule in an in-memory cluster, and a property test that services
//! converge after random faults.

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
    world.service("db", 2, |s| container(s).mounts = vec![volume.clone()]);
    world.settle();
    let places = |world: &TestCluster| {
        let mut places: Vec<_> = (world.running("db").into_iter())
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
fn a_failed_task_is_replaced_after_the_delay_and_prepared_meanwhile() {
    let mut world = TestCluster::new(1);
    world.service("s", 1, |_| {});
    world.settle();
    let first = world.running("s").remove(0);
    world.report(&first.id, TaskState::Failed);
    world.settle();
    let next = live(&world, "s").remove(0);
    assert_eq!((next.slot, next.restarts), (1, 1));
    assert_eq!(next.desired_state(), TaskState::Ready);
    assert_eq!(next.state(), TaskState::Ready, "prepared, and held");
    world.settle_for(4);
    assert!(world.running("s").is_empty());
    world.settle_for(1);
    assert_eq!(world.running("s")[0].id, next.id);
}

#[test]
fn nothing_waits_for_a_time_that_a_wrong_clock_has_written() {
    let mut world = TestCluster::new(2);
    world.service("s", 2, |service| {
        service.spec.as_mut().unwrap().update = Some(UpdateConfig {
            parallelism: 1,
            ..UpdateConfig::default()
        });
    });
    world.settle();
    world.pass_time(3600);
    let failed = world.running("s").remove(0);
    world.report(&failed.id, TaskState::Failed);
    world.settle();
    world.set_image("s", "v2");
    world.settle();
    assert_eq!(live(&world, "s").len(), 2);
    // The clock was an hour ahead, and is corrected.
    world.now -= Duration::from_secs(3600);
    world.settle_for(60);
    let images: Vec<String> = world.running("s").iter().map(image).collect();
    assert_eq!(images, ["v2", "v2"]);
    assert_eq!(update_state(&world, "s").unwrap().0, UpdateState::Completed);
}

#[test]
fn a_task_that_always_fails_backs_off_and_its_history_is_bounded() {
    let mut world = TestCluster::new(1);
    world.service("s", 1, |s| container(s).image = BAD_IMAGE.into());
    world.settle_for(5 + 10 + 20 + 30 + 30 + 1);
    assert_eq!(live(&world, "s")[0].restarts, 6);
    world.settle_for(300);
    assert_eq!(live(&world, "s")[0].restarts, 16);
    assert_eq!(world.tasks("s").len(), 5 + 1);
}

/// Returns how often agents reject a task of "s" within `seconds`.
fn refusals(world: &mut TestCluster, seconds: u64) -> u32 {
    let before = live(world, "s")[0].restarts;
    world.settle_for(seconds);
    live(world, "s")[0].restarts - before
}

#[test]
fn a_refused_task_costs_one_attempt_per_delay_and_runs_after_one_once_it_may() {
    for global_one in [false, true] {
        for chosen in [None, Some(2), Some(60)] {
            let mut world = TestCluster::new(1);
            world.rejects_tasks = true;
            world.service("s", 1, |s| {
                if global_one {
                    s.spec.as_mut().unwrap().mode = global();
                }
                task_spec(s).restart = chosen.map(|seconds| RestartPolicy {
                    delay: Some(prost_types::Duration { seconds, nanos: 0 }),
                    ..RestartPolicy::default()
                });
            });
            world.settle();
            let delay = u64::try_from(chosen.unwrap_or(5)).unwrap();
            let waits = live(&world, "s").remove(0);
            assert_eq!(waits.desired_state(), TaskState::Pending);
            let status = waits.status.clone().unwrap();
            let expected = format!("refused (tried again after {delay}s)");
            assert_eq!((waits.state(), status.err), (TaskState::Pending, expected));
            assert_eq!(refusals(&mut world, 40 * delay), 40);
            world.rejects_tasks = false;
            world.settle_for(delay);
            assert_eq!(world.running("s").len(), 1);
            // After a crash, the successor is prepared at once. Its rejection does not shorten the
            // delay.
            let task = world.running("s").remove(0);
            world.report(&task.id, TaskState::Failed);
            world.rejects_tasks = true;
            world.settle();
            assert_eq!(refusals(&mut world, delay - 1), 0);
            world.rejects_tasks = false;
            world.settle_for(1);
            assert_eq!(world.running("s").len(), 1);
        }
    }
}

#[test]
fn attempts_of_refused_tasks_are_counted_over_the_window() {
    let policy = |window: i64| RestartPolicy {
        delay: Some(prost_types::Duration {
            seconds: 10,
            nanos: 0,
        }),
        max_attempts: 3,
        window: (window > 0).then_some(prost_types::Duration {
            seconds: window,
            nanos: 0,
        }),
        ..RestartPolicy::default()
    };
    for (window, gives_up) in [(0, true), (100, true), (25, false)] {
        let mut world = TestCluster::new(1);
        world.rejects_tasks = true;
        world.service("s", 1, |s| task_spec(s).restart = Some(policy(window)));
        world.settle_for(29);
        assert_eq!(live(&world, "s").len(), 1, "the third attempt is to come");
        world.settle_for(1000);
        assert_eq!(live(&world, "s").is_empty(), gives_up, "window {window}");
        assert!(!gives_up || world.tasks("s").len() == 4);
    }
}

#[test]
fn a_new_spec_that_keeps_being_refused_beside_the_old_task_is_given_up() {
    let mut world = TestCluster::new(1);
    world.service("s", 1, |s| {
        task_spec(s).restart = Some(RestartPolicy {
            max_attempts: 2,
            ..RestartPolicy::default()
        });
        s.spec.as_mut().unwrap().update = Some(UpdateConfig {
            order: UpdateOrder::StartFirst.into(),
            failure_action: FailureAction::Continue.into(),
            parallelism: 1,
            ..UpdateConfig::default()
        });
    });
    world.settle();
    world.rejects_tasks = true;
    world.set_image("s", "v2");
    world.settle_for(1000);
    assert_eq!(image(&world.running("s")[0]), "v1");
    assert_eq!(world.tasks("s").len(), 1 + 3);
}

#[test]
fn after_the_last_attempt_the_slot_rests_until_the_spec_changes() {
    let mut world = TestCluster::new(1);
    world.service("s", 1, |s| {
        container(s).image = BAD_IMAGE.into();
        task_spec(s).restart = Some(RestartPolicy {
            max_attempts: 2,
            ..RestartPolicy::default()
        });
    });
    world.settle_for(1000);
    assert_eq!(world.tasks("s").len(), 3);
    assert!(live(&world, "s").is_empty());
    world.set_image("s", "v2");
    world.settle_for(10);
    assert_eq!(image(&world.running("s")[0]), "v2");
    assert_eq!(update_state(&world, "s").unwrap().0, UpdateState::Completed);
}

#[test]
fn completed_work_is_not_repeated_when_only_failures_are() {
    let mut world = TestCluster::new(1);
    world.service("s", 1, |s| {
        task_spec(s).restart = Some(RestartPolicy {
            condition: RestartCondition::OnFailure.into(),
            ..RestartPolicy::default()
        });
    });
    world.settle();
    let task = world.running("s").remove(0);
    world.report(&task.id, TaskState::Complete);
    world.settle_for(1000);
    assert!(live(&world, "s").is_empty());
    assert_eq!(world.tasks("s").len(), 1);
}

#[test]
fn tasks_of_a_down_node_are_replaced_at_once_and_stop_when_it_returns() {
    let mut world = TestCluster::new(2);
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
    let mut world = TestCluster::new(2);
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

#[test]
fn an_update_of_a_global_service_leaves_paused_nodes_for_later() {
    let mut world = TestCluster::new(2);
    world.service("g", 0, |s| s.spec.as_mut().unwrap().mode = global());
    world.settle();
    world.set_availability("n0", NodeAvailability::Pause);
    world.set_image("g", "v2");
    world.settle_for(20);
    let images = |world: &TestCluster| {
        let mut tasks = world.running("g");
        tasks.sort_by(|left, right| left.node_id.cmp(&right.node_id));
        tasks.iter().map(image).collect::<Vec<_>>()
    };
    assert_eq!(images(&world), ["v1", "v2"]);
    assert_eq!(update_state(&world, "g").unwrap().0, UpdateState::Completed);
    world.set_availability("n0", NodeAvailability::Active);
    world.settle_for(20);
    assert_eq!(images(&world), ["v2", "v2"]);
    assert_eq!(update_state(&world, "g").unwrap().0, UpdateState::Completed);
}

#[test]
fn an_update_replaces_one_slot_after_another_and_stops_first() {
    let mut world = TestCluster::new(3);
    world.service("s", 3, |_| {});
    world.settle();
    world.set_image("s", "v2");
    let mut least = 3;
    loop {
        world.managers();
        least = least.min(world.running("s").len());
        let mut by_slot: HashMap<u64, usize> = HashMap::new();
        for task in world.tasks("s") {
            let runs = (TaskState::Starting..=TaskState::Running).contains(&task.state());
            *by_slot.entry(task.slot).or_default() += usize::from(runs);
        }
        assert!(by_slot.values().all(|&count| count <= 1), "stop-first");
        if !world.agents() {
            break;
        }
    }
    assert_eq!(least, 2, "one slot at a time");
    assert_eq!(update_state(&world, "s").unwrap().0, UpdateState::Updating);
    world.settle_for(5);
    assert!(world.running("s").iter().all(|task| image(task) == "v2"));
    let (state, message) = update_state(&world, "s").unwrap();
    assert_eq!(
        (state, message.as_str()),
        (UpdateState::Completed, "update completed")
    );
}

#[test]
fn an_update_that_fails_pauses_and_the_next_spec_goes_on() {
    let mut world = TestCluster::new(2);
    world.service("s", 3, |_| {});
    world.settle();
    world.set_image("s", BAD_IMAGE);
    world.settle_for(100);
    let (state, message) = update_state(&world, "s").unwrap();
    assert_eq!(state, UpdateState::Paused);
    let failed = world
        .tasks("s")
        .into_iter()
        .find(|task| image(task) == BAD_IMAGE)
        .unwrap();
    assert!(message.starts_with("update paused due to failure or early termination of task t"));
    let good = |world: &TestCluster, wanted: &str| {
        world
            .running("s")
            .iter()
            .filter(|task| image(task) == wanted)
            .count()
    };
    assert_eq!((good(&world, "v1"), failed.slot > 0), (2, true));
    // A change that makes no task dirty does not end the pause.
    world.scale("s", 3);
    world.settle_for(10);
    assert_eq!(good(&world, "v1"), 2);
    world.set_image("s", "v3");
    world.settle_for(100);
    assert_eq!(good(&world, "v3"), 3);
    assert_eq!(update_state(&world, "s").unwrap().0, UpdateState::Completed);
}

#[test]
fn an_update_with_failure_action_continue_ignores_failures() {
    let mut world = TestCluster::new(2);
    world.service("s", 3, |s| {
        s.spec.as_mut().unwrap().update = Some(UpdateConfig {
            parallelism: 1,
            failure_action: FailureAction::Continue.into(),
            ..UpdateConfig::default()
        });
    });
    world.settle();
    world.set_image("s", BAD_IMAGE);
    world.settle_for(100);
    assert!(world.running("s").is_empty());
    assert!(
        live(&world, "s")
            .iter()
            .all(|task| image(task) == BAD_IMAGE)
    );
}

#[test]
fn a_task_that_cannot_be_placed_blocks_the_update() {
    let mut world = TestCluster::new(2);
    world.service("s", 3, |_| {});
    world.settle();
    world.change_service("s", |s| {
        container(s).image = "v2".into();
        task_spec(s).resources = Some(swarm_proto::v1::ResourceRequirements {
            reservations: Some(swarm_proto::v1::Resources {
                nano_cpus: 1,
                memory_bytes: 0,
            }),
            ..Default::default()
        });
    });
    world.settle_for(1000);
    assert_eq!(world.running("s").len(), 3);
    assert_eq!(update_state(&world, "s").unwrap().0, UpdateState::Paused);
    world.set_image("s", "v1");
    world.change_service("s", |s| task_spec(s).resources = None);
    world.settle_for(100);
    assert_eq!(world.running("s").len(), 3);
}

#[test]
fn start_first_keeps_the_old_task_until_the_new_one_is_good() {
    let mut world = TestCluster::new(2);
    world.service("s", 2, |s| {
        s.spec.as_mut().unwrap().update = Some(UpdateConfig {
            parallelism: 1,
            order: UpdateOrder::StartFirst.into(),
            ..UpdateConfig::default()
        });
    });
    world.settle();
    world.set_image("s", "v2");
    world.managers();
    while world.agents() {
        world.managers();
        assert!(world.running("s").len() >= 2);
    }
    world.settle_for(5);
    assert_eq!(slots(&world.running("s")), [1, 2]);
    assert!(world.running("s").iter().all(|task| image(task) == "v2"));
    world.set_image("s", BAD_IMAGE);
    world.settle_for(100);
    assert_eq!(world.running("s").len(), 2, "a failed start costs nothing");
    assert_eq!(update_state(&world, "s").unwrap().0, UpdateState::Paused);
}

#[test]
fn labels_replicas_restart_policy_and_credentials_replace_nothing() {
    let mut world = TestCluster::new(2);
    world.service("s", 2, |_| {});
    world.settle();
    let before = world.running("s");
    world.change_service("s", |s| {
        let spec = s.spec.as_mut().unwrap();
        spec.annotations
            .as_mut()
            .unwrap()
            .labels
            .insert("a".into(), "b".into());
        container(s).pull_auth = Some(Default::default());
        task_spec(s).restart = Some(RestartPolicy::default());
    });
    world.settle_for(100);
    assert_eq!(world.running("s"), before);
    assert!(update_state(&world, "s").is_none());
    world.change_service("s", |s| task_spec(s).force_update = 1);
    world.settle_for(100);
    assert!(
        world
            .running("s")
            .iter()
            .all(|task| before.iter().all(|old| old.id != task.id))
    );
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
        Fault::End(at, well) => {
            let mut tasks = world.tasks("s");
            tasks.retain(|t| (TaskState::Assigned..=TaskState::Running).contains(&t.state()));
            if !tasks.is_empty() {
                let state = if *well {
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
        *running.entry(task.slot).or_default() += usize::from(counts);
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

#[test]
fn an_update_stops_a_task_only_when_the_next_one_is_ready() {
    let mut world = TestCluster::new(2);
    world.service("s", 2, |_| {});
    world.settle();
    let before = world.running("s");
    // An image that no node can pull stops no running task.
    world.rejects_tasks = true;
    world.set_image("s", "v2");
    world.settle_for(100);
    assert_eq!(world.running("s"), before);
    assert_eq!(update_state(&world, "s").unwrap().0, UpdateState::Paused);
    world.rejects_tasks = false;
    world.set_image("s", "v3");
    world.settle_for(100);
    assert!(world.running("s").iter().all(|task| image(task) == "v3"));
}
