//! Tests of the restart policy.

use super::*;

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
fn refused_tasks_use_up_their_attempts_whatever_the_window() {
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
    for window in [0, 100, 25, 5] {
        let mut world = TestCluster::new(1);
        world.rejects_tasks = true;
        world.service("s", 1, |s| task_spec(s).restart = Some(policy(window)));
        world.settle_for(29);
        assert_eq!(live(&world, "s").len(), 1, "the third attempt is to come");
        world.settle_for(1000);
        assert!(live(&world, "s").is_empty(), "window {window}");
        assert_eq!(world.tasks("s").len(), 4);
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
