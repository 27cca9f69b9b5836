//! Tests of the order and the failure actions of rolling updates.

use super::*;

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
