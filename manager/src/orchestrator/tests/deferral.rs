//! Tests of stand-ins that defer to the tasks of a silent node.

use swarm_proto::rollout;
use swarm_proto::task_model::{Phase, Share};
use swarm_proto::v1::{
    Dependency, Listening, Mount, MountFacts, MountType, NodeAvailability, NodeState, PortConfig,
    Readiness, Relief, RestartCondition, RunVerdict, Service, SilenceAction, Task, TaskState,
    UpdateConfig, UpdateOrder,
};
use swarm_store::testing;

use crate::test_cluster::{BAD_IMAGE, TestCluster, container, global, placement, task_spec};

/// Returns a cluster whose service "web" has one task, on n0, and that task's ID.
fn serving(change: impl FnOnce(&mut Service)) -> (TestCluster, String) {
    let mut world = TestCluster::upgraded(3);
    world.service("web", 1, change);
    world.settle();
    let task = world.running("web").remove(0);
    assert_eq!(task.node_id, "n0");
    (world, task.id)
}

/// Marks n0 as down, and returns the ID of the stand-in, which has a node but has not started.
fn silence(world: &mut TestCluster) -> String {
    world.set_node_state("n0", NodeState::Down);
    world.managers();
    let stand_in = world
        .tasks("web")
        .into_iter()
        .rfind(|it| !it.stands_in_for.is_empty());
    assert_eq!(stand_in.as_ref().unwrap().state(), TaskState::Assigned);
    stand_in.unwrap().id
}

fn task(world: &TestCluster, id: &str) -> Task {
    Task::clone(world.state().task(id).unwrap())
}

fn is_kept(world: &TestCluster, id: &str) -> bool {
    task(world, id).desired_state() == TaskState::Running
}

#[test]
fn a_task_is_given_up_once_its_stand_in_is_healthy() {
    let (mut world, original) = serving(|_| {});
    let stand_in = silence(&mut world);
    world.pass_time(600);
    world.managers();
    assert!(is_kept(&world, &original) && task(&world, &stand_in).defers);
    assert_eq!(task(&world, &original).relief(), Relief::Pending);
    world.settle();
    assert!(!is_kept(&world, &original) && !task(&world, &stand_in).defers);
    assert_eq!(task(&world, &original).relief(), Relief::Complete);
}

#[test]
fn the_original_stays_if_its_node_returns_first_and_it_has_survived() {
    for has_survived in [true, false] {
        let (mut world, original) = serving(|_| {});
        let stand_in = silence(&mut world);
        world.set_node_state("n0", NodeState::Ready);
        world.settle();
        if !has_survived {
            world.report(&original, TaskState::Failed);
        }
        world.settle_for(60);
        let [left] = &world.running("web")[..] else {
            panic!("{:?}", world.tasks("web"));
        };
        assert_eq!(left.id, if has_survived { original } else { stand_in });
        assert!(!left.defers && !left.sidelined && left.relief() == Relief::Unspecified);
        assert_eq!(world.tasks("web").len(), 2);
    }
}

#[test]
fn a_stand_in_that_keeps_failing_never_ends_the_original() {
    for attempts in [0, 2] {
        let (mut world, original) = serving(|service| {
            task_spec(service)
                .restart
                .get_or_insert_default()
                .max_attempts = attempts;
        });
        world.rejects_tasks = true;
        silence(&mut world);
        world.settle_for(300);
        assert!(is_kept(&world, &original));
        let restarts = world
            .tasks("web")
            .iter()
            .map(|it| it.restarts)
            .max()
            .unwrap();
        assert!(
            if attempts == 0 {
                (3..100).contains(&restarts)
            } else {
                restarts == 2
            },
            "{restarts}"
        );
        world.set_node_state("n0", NodeState::Ready);
        world.settle_for(60);
        assert_eq!(world.running("web")[0].id, original);
    }
}

#[test]
fn a_broken_update_during_the_outage_does_not_end_the_original() {
    let (mut world, original) = serving(|_| {});
    silence(&mut world);
    world.set_image("web", BAD_IMAGE);
    world.agents();
    world.managers();
    assert!(is_kept(&world, &original));
    world.settle_for(60);
    let running = world.running("web");
    assert!(is_kept(&world, &original) || running[0].container().unwrap().image != BAD_IMAGE);
}

#[test]
fn a_lost_stand_in_is_replaced_while_the_original_stays() {
    let (mut world, original) = serving(|_| {});
    let stand_in = silence(&mut world);
    world.set_node_state(&task(&world, &stand_in).node_id, NodeState::Down);
    world.managers();
    assert!(is_kept(&world, &original) && !is_kept(&world, &stand_in));
    world.settle();
    assert!(!is_kept(&world, &original) && world.running("web").len() == 1);
}

#[test]
fn the_new_task_of_an_update_becomes_the_stand_in() {
    for order in [UpdateOrder::StartFirst, UpdateOrder::StopFirst] {
        let (mut world, original) = serving(|service| {
            let update = service
                .spec
                .as_mut()
                .unwrap()
                .update
                .insert(UpdateConfig::default());
            update.set_order(order);
        });
        world.set_availability("n0", NodeAvailability::Pause);
        world.set_image("web", "v2");
        world.managers();
        silence(&mut world);
        assert!(is_kept(&world, &original));
        world.settle_for(60);
        assert_eq!(
            (world.tasks("web").len(), world.running("web").len()),
            (2, 1)
        );
        assert!(!is_kept(&world, &original));
    }
}

#[test]
fn a_stand_in_on_a_node_of_level_14_serves_when_its_published_port_opens() {
    for has_port in [true, false] {
        let (mut world, original) = serving(|service| {
            let endpoint = service
                .spec
                .as_mut()
                .unwrap()
                .endpoint
                .get_or_insert_default();
            let mut port = PortConfig::default();
            port.set_publish_mode(swarm_proto::v1::PublishMode::Host);
            port.target_port = 80;
            endpoint.ports.extend(has_port.then_some(port));
        });
        let stand_in = silence(&mut world);
        world.observe(&stand_in, |it| it.set_listening(Listening::NotYet));
        world.settle_for(4);
        assert!(is_kept(&world, &original));
        world.settle_for(600);
        assert_eq!(is_kept(&world, &original), has_port);
        world.observe(&stand_in, |it| it.set_listening(Listening::Accepts));
        world.settle_for(5);
        assert!(!is_kept(&world, &original));
    }
}

#[test]
fn a_stand_in_on_an_older_node_serves_after_its_monitor_period() {
    let (mut world, original) = serving(|_| {});
    silence(&mut world);
    world.readiness = Readiness::Unspecified;
    for (seconds, stays) in [(4, true), (1, false)] {
        world.settle_for(seconds);
        assert_eq!(is_kept(&world, &original), stays);
    }
}

#[test]
fn an_original_stays_if_its_stand_in_has_not_proven_itself_when_its_node_returns() {
    for readiness in [Readiness::AwaitsPorts, Readiness::Unchecked] {
        let (mut world, original) = serving(|_| {});
        let stand_in = silence(&mut world);
        world.observe(&stand_in, |it| it.set_readiness(readiness));
        world.settle_for(if readiness == Readiness::Unchecked {
            2
        } else {
            100
        });
        assert_eq!(task(&world, &original).share(), Share::Full);
        assert_eq!(task(&world, &stand_in).share(), Share::Fallback);
        world.set_node_state("n0", NodeState::Ready);
        world.settle_for(60);
        assert_eq!(task(&world, &original).phase(), Phase::Regular);
        assert!(!is_kept(&world, &stand_in));
    }
}

#[test]
fn a_stand_in_that_listens_and_then_crashes_never_ends_the_original() {
    let (mut world, original) = serving(|_| {});
    silence(&mut world);
    world.readiness = Readiness::AwaitsPorts;
    for _ in 0..3 {
        world.settle_for(60);
        let stand_in = world.running("web").remove(0).id;
        world.observe(&stand_in, |it| it.set_readiness(Readiness::Unchecked));
        world.settle_for(2);
        world.report(&stand_in, TaskState::Failed);
        assert_eq!(task(&world, &original).share(), Share::Full);
    }
    world.readiness = Readiness::Unchecked;
    world.settle_for(120);
    assert_eq!(task(&world, &original).phase(), Phase::Relieved);
}

#[test]
fn a_long_monitor_period_delays_the_shutdown_of_the_original_but_not_the_traffic() {
    let (mut world, original) = serving(|service| {
        let update = service
            .spec
            .as_mut()
            .unwrap()
            .update
            .get_or_insert_default();
        update.monitor = std::time::Duration::from_secs(60).try_into().ok();
    });
    silence(&mut world);
    world.readiness = Readiness::Unchecked;
    for (seconds, phase, share) in [
        (2, Phase::Covered, Share::Full),
        (1, Phase::Covered, Share::None),
        (57, Phase::Relieved, Share::None),
    ] {
        world.settle_for(seconds);
        let original = task(&world, &original);
        assert_eq!((original.phase(), original.share()), (phase, share));
    }
}

#[test]
fn a_task_on_a_down_node_gets_no_traffic_while_another_replica_serves() {
    let (mut world, original) = serving(|_| {});
    world.scale("web", 2);
    world.settle();
    silence(&mut world);
    let original = task(&world, &original);
    assert_eq!(
        (original.phase(), original.share()),
        (Phase::Covered, Share::None)
    );
}

#[test]
fn only_a_service_that_is_declared_or_named_counts_as_needed() {
    let mut world = TestCluster::upgraded(3);
    world.write([testing::create(testing::network(
        "net",
        "net",
        "10.0.0.0/24",
    ))]);
    let attach = |service: &mut Service| {
        task_spec(service).networks = testing::service("", "", &["net"])
            .task_spec()
            .unwrap()
            .networks
            .clone();
    };
    world.service("web", 0, |service| {
        attach(service);
        container(service).env.push("CACHE=cache:6379".to_owned());
    });
    world.service("cache", 0, attach);
    world.service("db", 0, |service| {
        attach(service);
        let mut mount = Mount::default();
        mount.set_type(MountType::Volume);
        container(service).mounts.push(mount);
    });
    let reached = rollout::reached(world.state(), world.state().service("web").unwrap());
    assert!(reached.iter().map(|it| it.name()).eq(["cache"]));
}

#[test]
fn stand_ins_that_have_failed_do_not_block_a_later_drain() {
    let (mut world, original) = serving(|service| {
        task_spec(service)
            .restart
            .get_or_insert_default()
            .max_attempts = 2;
    });
    world.rejects_tasks = true;
    silence(&mut world);
    world.settle_for(300);
    world.set_node_state("n0", NodeState::Ready);
    world.rejects_tasks = false;
    world.settle_for(60);
    world.change_node("n0", |node| {
        let spec = node.spec.as_mut().unwrap();
        spec.set_availability(NodeAvailability::Drain);
        spec.rolling_drain = true;
    });
    world.settle_for(60);
    assert!(!is_kept(&world, &original) && world.running("web").len() == 1);
}

/// Like [`serving`], with a dependency on a service that can run only on n0.
fn needing_db() -> (TestCluster, String) {
    let (mut world, original) = serving(|_| {});
    world.service("db", 1, |service| {
        placement(service).constraints = vec!["node.id==n0".to_owned()];
    });
    world.settle();
    world.change_service("web", |web| {
        web.spec.as_mut().unwrap().depends_on = vec![Dependency {
            service: "db".to_owned(),
            ..Dependency::default()
        }];
    });
    world.settle();
    (world, original)
}

#[test]
fn a_stand_in_gets_no_traffic_while_only_a_down_node_serves_what_it_needs() {
    for does_return in [true, false] {
        let (mut world, original) = needing_db();
        let stand_in = silence(&mut world);
        world.settle_for(80);
        assert_eq!(task(&world, &stand_in).share(), Share::Fallback);
        // It cannot reach the database, and exits.
        world.report(&stand_in, TaskState::Failed);
        world.settle_for(10);
        let stand_in = world.running("web").remove(0).id;
        assert_eq!(task(&world, &stand_in).share(), Share::Fallback);
        assert_eq!(task(&world, &original).share(), Share::Full);
        if does_return {
            world.set_node_state("n0", NodeState::Ready);
        } else {
            world.pass_time(31);
        }
        world.settle();
        assert_eq!(task(&world, &stand_in).share(), Share::Full);
        assert_eq!(task(&world, &original).phase(), Phase::Relieved);
    }
}

#[test]
fn a_dependency_holds_no_stand_in_back_while_another_replica_serves() {
    let (mut world, original) = needing_db();
    world.scale("web", 2);
    world.settle();
    silence(&mut world);
    world.settle();
    assert_eq!(task(&world, &original).phase(), Phase::Relieved);
}

#[test]
fn an_update_has_not_converged_while_the_previous_version_keeps_the_traffic() {
    let (mut world, _) = needing_db();
    silence(&mut world);
    world.set_image("web", "v2");
    for (seconds, verdict) in [(100, RunVerdict::Undecided), (30, RunVerdict::Runs)] {
        world.settle_for(seconds);
        assert_eq!(world.assess("web").verdict(), verdict);
    }
}

#[test]
fn a_task_that_must_not_run_twice_is_given_up_when_its_stand_in_is_assigned() {
    fn bind(service: &mut Service) {
        let mut mount = Mount::default();
        mount.set_type(MountType::Bind);
        (mount.source, mount.target) = ("/srv".to_owned(), "/srv".to_owned());
        container(service).mounts.push(mount);
    }
    fn fence(service: &mut Service) {
        task_spec(service)
            .silence
            .get_or_insert_default()
            .set_action(SilenceAction::Stop);
    }
    let cases = [
        (bind as fn(&mut _), false, true),
        (bind, true, false),
        (fence, false, false),
    ];
    for (number, (change, is_shared, stays)) in cases.into_iter().enumerate() {
        let (mut world, original) = serving(change);
        let shared = Vec::from_iter(is_shared.then(|| "/srv".to_owned()));
        world.observe(&original, |status| {
            status.mounts = Some(MountFacts {
                shared,
                ..MountFacts::default()
            });
        });
        world.set_node_state("n0", NodeState::Down);
        world.pass_time(3600);
        world.managers();
        assert_eq!(world.tasks("web").len(), 2, "case {number}");
        assert_eq!(is_kept(&world, &original), stays, "case {number}");
    }
}

#[test]
fn the_replacement_of_a_fenced_task_waits_for_an_announced_restart_too() {
    let (mut world, _) = serving(|service| {
        let silence = task_spec(service).silence.get_or_insert_default();
        silence.set_action(SilenceAction::Stop);
        silence.after = std::time::Duration::from_secs(5).try_into().ok();
    });
    world.change_node("n0", |node| {
        let description = node.description.get_or_insert_default();
        description.set_departure(swarm_proto::v1::Departure::Restart);
    });
    world.set_node_state("n0", NodeState::Down);
    // The restart, the delay, two grace periods and the margin.
    for (seconds, tasks) in [(30 + 5 + 20 + 9, 1), (1, 2)] {
        world.settle_for(seconds);
        assert_eq!(world.tasks("web").len(), tasks);
    }
}

#[test]
fn the_clients_of_a_task_without_a_stand_in_are_released_only_if_others_serve() {
    let (mut world, pinned) = serving(|service| {
        let restart = task_spec(service).restart.get_or_insert_default();
        restart.set_condition(RestartCondition::None);
    });
    world.service("all", 0, |service| {
        service.spec.as_mut().unwrap().mode = global()
    });
    world.settle();
    let lost = world
        .running("all")
        .into_iter()
        .find(|it| it.node_id == "n0")
        .unwrap()
        .id;
    world.set_node_state("n0", NodeState::Down);
    for (seconds, relief) in [(14, Relief::Unspecified), (1, Relief::ByPeers)] {
        world.settle_for(seconds);
        assert_eq!(task(&world, &lost).relief(), relief);
        assert_eq!(task(&world, &pinned).relief(), Relief::Unspecified);
    }
    world.set_node_state("n0", NodeState::Ready);
    world.settle();
    assert_eq!(task(&world, &lost).relief(), Relief::Unspecified);
}

#[test]
fn an_unproven_successor_of_a_move_does_not_end_a_task_whose_node_goes_down() {
    let (mut world, original) = serving(|_| {});
    world.readiness = Readiness::Unchecked;
    world.drain("n0");
    world.settle_for(1);
    assert_eq!(world.running("web").len(), 2);
    world.set_node_state("n0", NodeState::Down);
    world.settle_for(1);
    assert!(is_kept(&world, &original));
    world.settle_for(5);
    assert!(!is_kept(&world, &original));
}

#[test]
fn services_that_need_each_other_fail_over_together() {
    let mut world = TestCluster::upgraded(2);
    world.set_availability("n1", NodeAvailability::Pause);
    for (name, other) in [("web", "api"), ("api", "web")] {
        world.service(name, 1, |_| {});
        world.settle();
        world.change_service(name, |service| {
            service.spec.as_mut().unwrap().depends_on.push(Dependency {
                service: other.to_owned(),
                ..Dependency::default()
            });
        });
    }
    world.settle_for(60);
    world.set_availability("n1", NodeAvailability::Active);
    world.set_node_state("n0", NodeState::Down);
    world.settle_for(1);
    for name in ["web", "api"] {
        let shares = Vec::from_iter(world.tasks(name).iter().map(Task::share));
        assert_eq!(shares, [Share::None, Share::Full]);
    }
}

#[test]
fn a_task_that_was_replaced_on_a_down_node_fails_no_later_wait() {
    let (mut world, _) = serving(|_| {});
    silence(&mut world);
    world.settle_for(600);
    let successor = world.running("web").remove(0).id;
    world.report(&successor, TaskState::Failed);
    assert_eq!(world.assess("web").verdict(), RunVerdict::Undecided);
}
