//! Tests of moves, with the real orchestrator and scheduler and simulated agents.

mod turns;

use proptest::prelude::*;
use swarm_proto::v1::move_update::Update;
use swarm_proto::v1::{
    Departure, Mount, MountType, MovePhase, MoveProgress, NodeAvailability, NodeState, ObjectKind,
    RestartCondition, RestartPolicy, TaskState, TransferEndpoint, VolumeMove, VolumeScope,
};
use swarm_store::testing;
use tonic::Code;

use super::{phases, plan, run};
use crate::orchestrator::view::has_ended;
use crate::test_cluster::volumes::{mount, mounts};
use crate::test_cluster::{TestCluster, global, placement, task_spec};

const DATA: &str = "data@n0";

/// Returns a cluster of three nodes, in which the service "db" runs on n0 with the volume "data".
fn with_db() -> TestCluster {
    let mut world = TestCluster::with_volumes(3);
    world.service("db", 1, mounts(&["data"]));
    world.settle_volumes();
    assert_eq!(world.nodes_of("db"), ["n0"]);
    world
}

/// Starts to move [`DATA`], and returns the move's ID.
fn start(world: &mut TestCluster, target: &str) -> Result<String, String> {
    let state = world.state();
    let moving = plan::start(state, &world.volume(DATA), state.node(target).unwrap())?;
    let id = format!("m{}", state.index());
    world.write([testing::create(VolumeMove {
        id: id.clone(),
        ..moving
    })]);
    Ok(id)
}

fn get(world: &TestCluster, id: &str) -> VolumeMove {
    VolumeMove::clone(world.state.volume_move(id).unwrap())
}

/// Sends an update as the move's target, for the current attempt.
fn send(world: &mut TestCluster, id: &str, update: &Update) -> Result<(), Code> {
    let moving = get(world, id);
    let actions = phases::report(
        world.state(),
        &moving,
        &moving.target,
        moving.attempt,
        update,
    );
    world.write(actions.map_err(|status| status.code())?);
    Ok(())
}

/// Starts a move to n1 and advances it to FINISHING.
fn finishing(world: &mut TestCluster) -> String {
    let id = start(world, "n1").unwrap();
    send(world, &id, &Update::CaughtUp(true)).unwrap();
    world.settle();
    assert_eq!(get(world, &id).phase(), MovePhase::Finishing);
    id
}

#[test]
fn a_volume_stays_with_a_directory_that_its_sole_user_reads() {
    let mut world = TestCluster::with_volumes(3);
    world.service("db", 1, |service| {
        mounts(&["data"])(service);
        let container = task_spec(service).container.get_or_insert_default();
        container.mounts.push(Mount {
            r#type: MountType::Bind.into(),
            source: "/srv/certs".to_owned(),
            target: "/certs".to_owned(),
            read_only: true,
            ..Mount::default()
        });
    });
    world.settle_volumes();
    let mut directory = world.volume(DATA);
    (directory.id, directory.meta) = ("certs".to_owned(), None);
    directory.details.as_mut().unwrap().name = "/srv/certs".to_owned();
    directory.bindings[0].service_name = "acme".to_owned();
    world.write([testing::create(directory)]);
    let refusal = start(&mut world, "n1").unwrap_err();
    assert!(refusal.contains("/srv/certs"), "{refusal}");
}

#[test]
fn all_users_stop_and_follow_their_volumes_without_any_delay() {
    let mut world = with_db();
    world.service("once", 1, |service| {
        mounts(&["data", "logs"])(service);
        task_spec(service).restart = Some(RestartPolicy {
            condition: RestartCondition::None.into(),
            ..RestartPolicy::default()
        });
    });
    world.settle_volumes();
    // These replicas share a volume without being bound to it.
    world.service("unbound", 2, |service| {
        mount(service, "logs");
        placement(service).constraints = vec!["node.labels.fits==yes".into()];
    });
    world.set_label("n0", "fits", "yes");
    world.settle();
    world.set_label("n1", "fits", "yes");
    world.set_label("n2", "fits", "yes");

    let id = start(&mut world, "n1").unwrap();
    assert_eq!(get(&world, &id).names(), "data, logs");
    world.settle();
    assert_eq!(world.nodes_of("db"), ["n0"]);
    send(&mut world, &id, &Update::CaughtUp(true)).unwrap();
    world.managers();
    assert_eq!(get(&world, &id).phase(), MovePhase::Stopping);
    let early = send(&mut world, &id, &Update::Verified(true));
    assert_eq!(early, Err(Code::FailedPrecondition));
    world.settle();
    assert!(world.state.tasks_on_node("n0").all(|task| has_ended(task)));
    assert!(
        world
            .why_pending("db")
            .contains("being moved from n0 to n1")
    );

    for _ in 0..2 {
        send(&mut world, &id, &Update::Verified(true)).unwrap();
    }
    world.settle();
    let volume = world.volume(DATA);
    assert_eq!((&*volume.node_id, volume.generation), ("n1", 1));
    assert_eq!(volume.superseded[0].node_id, "n0");
    assert_eq!(world.nodes_of("db"), ["n1"]);
    assert_eq!(world.nodes_of("once"), ["n1"]);
    assert_eq!(world.nodes_of("unbound"), ["n1", "n1"]);
    assert_eq!(world.running("db")[0].restarts, 0);
}

#[test]
fn the_volumes_of_a_removed_service_move_together() {
    let mut world = TestCluster::with_volumes(3);
    world.service("db", 1, mounts(&["data", "logs"]));
    world.settle_volumes();
    world.write([testing::remove(ObjectKind::Service, "db")]);
    world.settle();
    let id = start(&mut world, "n1").unwrap();
    assert_eq!(get(&world, &id).names(), "data, logs");
}

#[test]
fn a_move_that_cannot_work_is_refused_with_the_reason() {
    type Change = fn(&mut TestCluster);
    let cases: [(Change, &str); 13] = [
        (
            |w| w.set_node_state("n0", NodeState::Down),
            "n0 is not ready",
        ),
        (
            |w| w.set_node_state("n1", NodeState::Down),
            "n1 is not ready",
        ),
        (
            |w| w.set_availability("n1", NodeAvailability::Drain),
            "drained",
        ),
        (
            |w| w.change_node("n1", |n| n.description.as_mut().unwrap().feature_level = 8),
            "too old",
        ),
        (
            |w| w.add_volume("data", "n1", VolumeScope::Local),
            "never overwrites",
        ),
        (
            |w| w.change_volume(DATA, |v| v.node_id = "n1".into()),
            "already on n1",
        ),
        (
            |w| w.change_volume(DATA, |v| v.missing = true),
            "is missing",
        ),
        (
            |w| {
                w.change_volume(DATA, |v| {
                    v.details.as_mut().unwrap().driver = "rclone".into()
                })
            },
            "plugin",
        ),
        (
            |w| {
                w.change_volume(DATA, |v| {
                    v.details.as_mut().unwrap().set_scope(VolumeScope::Shared)
                })
            },
            "is shared",
        ),
        (
            |w| {
                w.change_service("db", |s| {
                    placement(s).constraints = vec!["node.id!=n1".into()]
                })
            },
            "task db.1 cannot run there (constraint",
        ),
        (|w| drop(start(w, "n2")), "already moving to n2"),
        (
            |w| {
                w.change_service("db", mounts(&["{{.Node.ID}}"]));
                w.settle_volumes();
            },
            "from the node",
        ),
        (
            |w| {
                w.service("g", 0, |s| {
                    mount(s, "data");
                    s.spec.as_mut().unwrap().mode = global();
                });
                w.settle();
            },
            "global service g",
        ),
    ];
    for (change, expected) in cases {
        let mut world = with_db();
        change(&mut world);
        let reason = start(&mut world, "n1").unwrap_err();
        assert!(reason.contains(expected), "{reason}");
    }
}

#[test]
fn no_task_stops_for_a_target_that_has_become_unsuitable() {
    let mut world = with_db();
    let (id, before) = (start(&mut world, "n1").unwrap(), world.running("db"));
    world.set_availability("n1", NodeAvailability::Drain);
    send(&mut world, &id, &Update::CaughtUp(true)).unwrap();
    world.settle();
    assert_eq!(get(&world, &id).phase(), MovePhase::Failed);
    assert_eq!(world.running("db"), before);
}

#[test]
fn only_the_target_advances_a_move_and_only_in_the_current_attempt() {
    let mut world = with_db();
    let id = finishing(&mut world);
    let report = |world: &TestCluster, caller, update: &Update| {
        let actions = phases::report(world.state(), &get(world, &id), caller, 0, update);
        actions.map(|all| all.len()).map_err(|status| status.code())
    };
    let (verified, progress) = (
        Update::Verified(true),
        Update::Progress(MoveProgress::default()),
    );
    assert_eq!(report(&world, "n0", &verified), Err(Code::PermissionDenied));
    assert_eq!(report(&world, "n2", &progress), Err(Code::PermissionDenied));
    assert_eq!(report(&world, "n0", &progress), Ok(1));
    send(&mut world, &id, &progress).unwrap();
    assert_eq!(report(&world, "n0", &progress), Ok(0));
    send(
        &mut world,
        &id,
        &Update::Endpoint(TransferEndpoint::default()),
    )
    .unwrap();

    world.set_node_state("n1", NodeState::Down);
    world.settle();
    let moving = get(&world, &id);
    assert_eq!(
        (moving.phase(), moving.endpoint),
        (MovePhase::Copying, None)
    );
    assert_eq!(world.nodes_of("db"), ["n0"]);
    assert_eq!(report(&world, "n1", &verified), Err(Code::Aborted));
    let caught_up = send(&mut world, &id, &Update::CaughtUp(true));
    assert_eq!(caught_up, Err(Code::Unavailable));
}

#[test]
fn a_move_waits_for_a_target_that_reboots() {
    let mut world = with_db();
    let id = start(&mut world, "n1").unwrap();
    for (departure, result) in [
        (Departure::Shutdown, Err(Code::Unavailable)),
        (Departure::None, Ok(())),
    ] {
        world.change_node("n1", |node| {
            node.description
                .get_or_insert_default()
                .set_departure(departure)
        });
        world.settle();
        assert_eq!(send(&mut world, &id, &Update::CaughtUp(true)), result);
        assert!(get(&world, &id).is_active());
    }
}

#[test]
fn a_stalled_move_restarts_a_few_times_and_then_fails() {
    let mut world = with_db();
    let id = start(&mut world, "n1").unwrap();
    for _ in 0..phases::ATTEMPTS_MAX {
        send(&mut world, &id, &Update::CaughtUp(true)).unwrap();
        world.settle();
        let actions = run::decide(world.state(), world.now, |_| true)
            .groups
            .concat();
        world.write(actions);
        world.settle();
        assert_eq!(world.nodes_of("db"), ["n0"]);
    }
    assert_eq!(get(&world, &id).phase(), MovePhase::Failed);
}

#[test]
fn a_move_fails_when_it_can_never_complete() {
    type Change = fn(&mut TestCluster);
    let cases: [(Change, &str); 7] = [
        (|w| w.remove_node("n1"), "target node was removed"),
        (
            |w| w.set_node_state("n0", NodeState::Disconnected),
            "has left",
        ),
        (
            |w| {
                w.set_node_state("n1", NodeState::Down);
                w.change_node("n2", |n| {
                    n.description.as_mut().unwrap().hostname = "n1".into()
                });
            },
            "as a new node",
        ),
        (
            |w| w.change_volume(DATA, |v| v.missing = true),
            "is missing",
        ),
        (
            |w| w.write([testing::remove(ObjectKind::ClusterVolume, DATA)]),
            "was removed",
        ),
        (
            |w| w.add_volume("data", "n1", VolumeScope::Local),
            "never overwrites",
        ),
        (
            |w| {
                let founder = w.state.node("n0").unwrap();
                w.state = w
                    .state
                    .begin_epoch(founder, "a:1", |_| false, w.now)
                    .unwrap();
            },
            "recovered",
        ),
    ];
    for (change, expected) in cases {
        let mut world = with_db();
        let id = finishing(&mut world);
        change(&mut world);
        // The target's update must not win against the leader's loop.
        send(&mut world, &id, &Update::Verified(true)).ok();
        let moving = get(&world, &id);
        assert_eq!(moving.phase(), MovePhase::Failed);
        assert!(moving.message.contains(expected), "{}", moving.message);
    }
}

#[test]
fn cancelling_restarts_the_tasks_and_only_recent_moves_are_kept() {
    let mut world = with_db();
    let mut ids = Vec::new();
    for _ in 0..=run::ENDED_KEPT {
        let id = finishing(&mut world);
        let actions = phases::cancel(&get(&world, &id)).unwrap();
        world.write(actions);
        world.settle();
        assert_eq!(world.nodes_of("db"), ["n0"]);
        ids.push(id);
    }
    assert_eq!(world.state.volume_moves().count(), run::ENDED_KEPT);
    assert!(world.state.volume_move(&ids[0]).is_none());
}

#[test]
fn evacuation_spreads_the_volumes_and_reports_those_that_stay() {
    let mut world = TestCluster::with_volumes(3);
    for name in ["a1", "a2", "a3", "unused"] {
        world.add_volume(name, "n0", VolumeScope::Local);
    }
    world.add_volume("nfs", "n0", VolumeScope::Shared);
    world.set_availability("n1", NodeAvailability::Pause);
    world.set_availability("n2", NodeAvailability::Pause);
    world.service("a", 3, mounts(&["a{{.Task.Slot}}"]));
    world.settle_volumes();
    world.set_availability("n1", NodeAvailability::Active);
    world.set_availability("n2", NodeAvailability::Active);
    world.change_service("a", |service| placement(service).max_replicas = 1);
    let plan = plan::evacuate(world.state(), world.state.node("n0").unwrap(), world.now);
    let targets: Vec<&str> = plan.moves.iter().map(|one| &*one.target).collect();
    assert_eq!(targets, ["n1", "n2"]);
    let ([full], [unused]) = (&plan.skipped[..], &plan.unused[..]) else {
        panic!("{plan:?}");
    };
    assert!(full.starts_with("volume a3 stays on n0") && full.contains("maximum per node"));
    assert!(unused.contains("no service uses it"), "{unused}");
}

/// Applies one of several faults or steps, which `choice` selects.
fn step(world: &mut TestCluster, choice: u8, node: &str) {
    let active = world.state.active_move_of(DATA).map(|one| one.id.clone());
    match (choice, active) {
        (0, _) => world.set_node_state(node, NodeState::Down),
        (1..=3, _) => world.set_node_state(node, NodeState::Ready),
        (4, _) => world.set_image("db", node),
        (5, _) => world.pass_time(10),
        (6, _) => world.scheduler = crate::scheduler::Scheduler::new(&world.state),
        (7, _) => {
            for task in world.running("db") {
                world.report(&task.id, TaskState::Failed);
            }
        }
        (8..=12, _) => drop(world.agents()),
        (_, None) => drop(start(world, node)),
        (13, Some(id)) => {
            let actions = phases::cancel(&get(world, &id)).unwrap();
            world.write(actions);
        }
        (14..=16, Some(id)) => drop(send(world, &id, &Update::CaughtUp(true)).ok()),
        (_, Some(id)) => drop(send(world, &id, &Update::Verified(true)).ok()),
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(128))]

    #[test]
    fn tasks_run_only_on_the_authoritative_copy_under_random_faults(
        steps in prop::collection::vec((0..20_u8, 0..3_u8), 1..120),
    ) {
        let mut world = with_db();
        world.service("reader", 1, mounts(&["data"]));
        world.settle_volumes();
        for (choice, node) in steps {
            step(&mut world, choice, &format!("n{node}"));
            world.managers();
            let moving = world.state.active_move_of(DATA);
            let is_frozen = moving.is_some_and(|moving| moving.phase() == MovePhase::Finishing);
            for task in world.state.tasks() {
                if task.state() >= TaskState::Assigned && !has_ended(task) {
                    prop_assert!(!is_frozen && task.node_id == world.volume(DATA).node_id);
                }
            }
        }
        for node in ["n0", "n1", "n2"] {
            world.set_node_state(node, NodeState::Ready);
        }
        if let Some(id) = world.state.active_move_of(DATA).map(|one| one.id.clone()) {
            send(&mut world, &id, &Update::CaughtUp(true)).unwrap();
            world.settle();
            send(&mut world, &id, &Update::Verified(true)).unwrap();
        }
        world.settle_for(2000);
        let holder = [world.volume(DATA).node_id];
        prop_assert_eq!(world.nodes_of("db"), holder.clone());
        prop_assert_eq!(world.nodes_of("reader"), holder);
        let index = world.state.index();
        world.settle_for(1000);
        prop_assert_eq!(world.state.index(), index, "a converged cluster writes nothing");
    }
}

fn drain_gradually(world: &mut TestCluster) {
    world.change_node("n0", |node| {
        let spec = node.spec.as_mut().unwrap();
        (spec.availability, spec.rolling_drain) = (NodeAvailability::Drain.into(), true);
    });
    world.settle();
}

#[test]
fn a_task_returns_to_a_draining_source_when_its_move_is_interrupted_or_cancelled() {
    let mut world = with_db();
    drain_gradually(&mut world);
    let id = finishing(&mut world);
    let interruption = run::decide(world.state(), world.now, |_| true)
        .groups
        .concat();
    world.write(interruption);
    world.settle();
    assert_eq!(world.nodes_of("db"), ["n0"]);
    send(&mut world, &id, &Update::CaughtUp(true)).unwrap();
    world.settle();
    world.write(phases::cancel(&get(&world, &id)).unwrap());
    world.settle();
    let running = world.running("db");
    world.settle_for(100);
    assert!(running.len() == 1 && world.running("db") == running);
    assert!(world.why_pending("db").contains("1 node is drained"));
    let id = finishing(&mut world);
    send(&mut world, &id, &Update::Verified(true)).unwrap();
    world.settle();
    assert_eq!(world.nodes_of("db"), ["n1"]);
}

#[test]
fn a_task_that_fails_on_a_draining_holder_follows_its_restart_policy() {
    for (condition, restarted) in [(RestartCondition::Any, 1), (RestartCondition::None, 0)] {
        let mut world = TestCluster::with_volumes(2);
        world.service("db", 1, |service| {
            mount(service, "data");
            task_spec(service).restart = Some(RestartPolicy {
                condition: condition.into(),
                ..RestartPolicy::default()
            });
        });
        world.settle_volumes();
        drain_gradually(&mut world);
        let id = world.running("db").remove(0).id;
        world.report(&id, TaskState::Failed);
        world.settle_for(100);
        assert_eq!(world.running("db").len(), restarted);
    }
}
