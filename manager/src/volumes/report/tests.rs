//! Tests of `report.rs`.

use swarm_proto::level;
use swarm_proto::v1::{MovePhase, NodeState, Task, TaskState, VolumeCopy};
use swarm_proto::volume_record::volume_id;
use swarm_store::testing::{create, observe, report, update};

use super::*;
use crate::scheduler::volume_affinity::{Affinity, affinity, next_task};
use crate::volumes::assignments;
use crate::volumes::testing::{World, advertise, copy, job, service, task, with};

fn generation(generation: u64) -> VolumeCopy {
    VolumeCopy {
        generation,
        ..copy("a", "data")
    }
}

fn frozen() -> VolumeCopy {
    VolumeCopy {
        frozen: true,
        ..generation(0)
    }
}

/// Returns the node and generation of the record in n1's assignments.
fn assigned(world: &World) -> Option<(String, u64)> {
    let record = assignments::of(&world.state, "n1", &[]).volumes.pop()?;
    Some((record.node_id, record.generation))
}

fn removal() -> VolumeReport {
    VolumeReport {
        removed: vec![volume_id("a")],
        ..VolumeReport::default()
    }
}

#[test]
fn only_a_change_is_written() {
    let mut world = World::new();
    assert!(world.report("n1", []).transactions.is_empty());
    let mut writes = |size| {
        let sized = with(copy("a", "data"), |all| all.size_bytes = size);
        !world.report("n1", [sized]).transactions.is_empty()
    };
    assert!(writes(Some(100 << 20)));
    assert!(!writes(Some(109 << 20)) && !writes(None));
    assert!(writes(Some(110 << 20)) && writes(Some(0)));
    assert!(writes(Some(1 << 19)) && !writes(Some(3 << 18)));
    assert!(world.state.node("n1").unwrap().volumes_recorded);
}

#[test]
fn a_slot_is_adopted_by_the_node_of_its_latest_task() {
    let mut world = World::new();
    let (db, each) = (service("db", "data"), service("each", "data"));
    world.write([create(db.clone()), create(each.clone())]);
    for (id, service, slot, node) in [
        ("t1", &db, 1, "n1"),
        ("t2", &db, 1, "n2"),
        ("t3", &each, 0, "n1"),
    ] {
        world.write([
            create(task(id, service, slot, node)),
            report(id, TaskState::Running, 1),
        ]);
    }
    world.write([create(task("never-started", &db, 1, "n1"))]);
    world.report("n1", [copy("a", "data")]);
    world.report("n2", [copy("b", "data")]);
    assert_eq!(world.volume("a").bindings.len(), 1);
    assert!(world.volume("a").is_bound_to("each", 0));
    assert!(world.volume("b").is_bound_to("db", 1));
}

#[test]
fn only_the_identity_takes_over_and_only_from_an_unavailable_node() {
    let mut world = World::with_database();
    let outcome = world.report("n2", [copy("a", "data")]);
    assert_eq!(outcome.contested["n1"], [volume_id("a")]);
    assert_eq!(world.volume("a").node_id, "n1");
    world.write([observe("n1", NodeState::Down)]);
    world.report("n3", [copy("b", "data")]);
    assert_eq!(world.volume("b").bindings, []);
    assert_eq!(
        world.report("n2", [copy("a", "renamed")]).duplicates.len(),
        1
    );
    world.report("n2", [copy("a", "data")]);
    assert_eq!(world.volume("a").hostname, "n2");
    assert!(world.volume("a").is_bound_to("db", 1));
}

#[test]
fn a_higher_generation_is_believed_only_after_a_restore() {
    let mut world = World::with_database();
    assert_eq!(world.report("n2", [generation(1)]).duplicates.len(), 1);
    world.restore(false);
    let superseded = VolumeCopy {
        superseded: true,
        ..generation(0)
    };
    world.report("n1", [superseded]);
    assert!(world.volume("a").missing);
    world.send("n1", removal());
    world.report(
        "n2",
        [VolumeCopy {
            superseded: true,
            ..generation(1)
        }],
    );
    world.report("n3", [generation(2)]);
    let volume = world.volume("a");
    assert_eq!((volume.node_id.as_str(), volume.generation), ("n3", 2));
    assert!(!volume.missing && volume.is_bound_to("db", 1));
    assert_eq!(volume.superseded[0].node_id, "n2");
}

#[test]
fn reports_from_before_the_end_of_a_move_lose_nothing() {
    let mut world = World::new();
    world.report("n1", [generation(0)]);
    world.write([update(ClusterVolume {
        node_id: "n2".to_owned(),
        generation: 1,
        ..world.volume("a")
    })]);
    world.report("n1", [generation(0)]);
    world.report("n2", []);
    assert!(world.volume("a").missing);
    world.report("n2", [generation(1)]);
    assert!(!world.volume("a").missing);
    assert_eq!(world.volume("a").superseded.len(), 1);
    world.send("n1", removal());
    assert_eq!(world.volume("a").superseded, []);
}

#[test]
fn an_unlisted_volume_is_missing_if_bound_and_goes_when_its_holder_removes_it() {
    let mut world = World::with_database();
    world.write([update(Task {
        desired_state: TaskState::Shutdown.into(),
        ..Task::clone(world.state.task("t1").unwrap())
    })]);
    world.report("n1", [copy("a", "data"), copy("b", "other")]);
    world.report("n1", [copy("c", "not a name")]);
    assert!(world.has("b") && !world.has("c") && !world.volume("a").missing);
    world.report("n1", []);
    assert!(!world.has("b") && world.volume("a").missing);
    world.send("n2", removal());
    assert!(world.has("a"));
    world.send("n1", removal());
    assert!(!world.has("a"));
}

#[test]
fn a_large_report_is_bounded_and_split() {
    let mut world = World::new();
    let copies = (0..VOLUMES_MAX + 5).map(|at| copy(&at.to_string(), &format!("v{at}")));
    assert!(world.report("n1", copies).transactions.len() > 1);
    assert_eq!(world.state.volumes_on_node("n1").count(), VOLUMES_MAX);
    let huge = with(copy("a", "data"), |all| {
        all.labels.insert("a".to_owned(), "x".repeat(1 << 20));
    });
    world.report("n2", [huge]);
    assert!(world.volume("a").details.unwrap().labels.is_empty());
}

#[test]
fn after_a_restore_a_claimant_waits_for_the_recorded_node() {
    let claimed = || {
        let mut world = World::with_database();
        world.restore(false);
        let outcome = world.report("n2", [generation(1)]);
        assert_eq!(outcome.awaited.as_deref(), Some("n1"));
        assert!(outcome.duplicates.is_empty() && world.volume("a").node_id == "n1");
        world
    };
    let mut world = claimed();
    world.report("n1", [generation(0)]);
    assert_eq!(world.report("n2", [generation(1)]).duplicates.len(), 1);
    assert_eq!(world.volume("a").node_id, "n1");

    let departures: [fn(&mut World); 3] = [
        |world| {
            drop(world.report(
                "n1",
                [VolumeCopy {
                    superseded: true,
                    ..generation(0)
                }],
            ))
        },
        |world| drop(world.report("n1", [])),
        |world| world.write([observe("n1", NodeState::Down)]),
    ];
    for depart in departures {
        let mut world = claimed();
        depart(&mut world);
        assert_eq!(world.report("n2", [generation(1)]).awaited, None);
        let volume = world.volume("a");
        assert!(volume.node_id == "n2" && !volume.missing && volume.is_bound_to("db", 1));
    }
}

#[test]
fn the_target_of_a_move_that_a_restore_cut_off_replaces_the_frozen_source() {
    for has_failed in [false, true] {
        let mut world = World::with_database();
        world.start_move("a", "n2", MovePhase::Finishing);
        world.restore(false);
        if has_failed {
            let mut moving = (**world.state.volume_move("move").unwrap()).clone();
            moving.set_phase(MovePhase::Failed);
            record::MOVE_CUT_OFF.clone_into(&mut moving.message);
            world.write([update(moving)]);
        }
        world.report("n1", [frozen()]);
        world.report("n2", [generation(1)]);
        assert_eq!(world.volume("a").node_id, "n2");
    }
}

#[test]
fn a_copy_frozen_by_a_move_that_the_restored_state_lacks_waits_for_the_newer_one() {
    let mut world = World::with_database();
    world.restore(false);
    assert_eq!(assigned(&world), None);
    world.report("n1", [frozen()]);
    assert!(world.report("n1", [frozen()]).transactions.is_empty());
    assert_eq!(assigned(&world), Some((String::new(), 1)));
    let next = next_task(&service("db", "data"), 1);
    let Affinity::Waits(why) = affinity(&world.state, &next) else {
        panic!("the slot does not wait");
    };
    let why = why.message;
    assert!(why.contains("may have moved from n1") && why.contains("volume revive data"));
    world.report("n2", [generation(1)]);
    let volume = world.volume("a");
    assert!(volume.node_id == "n2" && !volume.missing && volume.is_bound_to("db", 1));
    assert_eq!(assigned(&world), Some(("n2".to_owned(), 1)));
}

#[test]
fn a_frozen_copy_without_a_record_yields_to_the_newer_one() {
    let mut world = World::new();
    world.restore(false);
    world.report("n1", [frozen()]);
    assert!(world.volume("a").missing);
    assert!(world.report("n2", [generation(1)]).duplicates.is_empty());
    assert_eq!(world.volume("a").node_id, "n2");
}

#[test]
fn a_frozen_copy_thaws_if_its_move_is_known_not_to_have_completed() {
    let thawed = Some(("n1".to_owned(), 0));
    let mut cancelled = World::with_database();
    cancelled.restore(false);
    cancelled.report("n1", [generation(0)]);
    cancelled.start_move("a", "n2", MovePhase::Cancelled);
    cancelled.report("n1", [frozen()]);
    assert!(assigned(&cancelled) == thawed && !cancelled.volume("a").missing);

    let mut cut_off = World::with_database();
    cut_off.start_move("a", "n2", MovePhase::Finishing);
    cut_off.restore(false);
    cut_off.report("n3", []);
    assert_eq!(cut_off.report("n1", [frozen()]).awaited.unwrap(), "n2");
    assert_eq!(assigned(&cut_off), None);
    cut_off.report("n2", []);
    assert_eq!(cut_off.report("n1", [frozen()]).awaited, None);
    assert!(assigned(&cut_off) == thawed && !cut_off.volume("a").missing);
}

#[test]
fn only_an_id_is_recorded_as_the_origin_of_a_restored_volume() {
    let mut world = World::new();
    for (origin, is_kept) in [(volume_id("b"), true), ("x".repeat(1000), false)] {
        let restored = with(copy("a", "data"), |all| all.restored_from = origin);
        world.report("n1", [restored]);
        let recorded = world.volume("a").details.unwrap().restored_from;
        assert_eq!(!recorded.is_empty(), is_kept);
    }
}

#[test]
fn slots_that_started_during_a_rollback_are_adopted_by_a_known_volume() {
    let mut world = World::new();
    world.report("n1", [copy("a", "data")]);
    let db = service("db", "data");
    world.write([
        advertise("n1", 8),
        create(db.clone()),
        create(task("t1", &db, 1, "n1")),
        report("t1", TaskState::Running, 1),
    ]);
    world.write([advertise("n1", level::LEVEL)]);
    world.report("n1", [copy("a", "data")]);
    assert!(world.volume("a").is_bound_to("db", 1));
    assert!(world.state.node("n1").unwrap().volumes_recorded);
}

#[test]
fn a_job_is_not_adopted_by_a_stray_copy_in_either_order() {
    for nodes in [["n1", "n2"], ["n2", "n1"]] {
        let mut world = World::new();
        for (service, node) in [(service("db", "data"), "n1"), (job("backup", "data"), "n2")] {
            world.write([
                create(service.clone()),
                create(task(node, &service, 1, node)),
                report(node, TaskState::Running, 1),
            ]);
        }
        for node in nodes {
            world.report(node, [copy(node, "data")]);
        }
        assert!(world.volume("n1").is_bound_to("db", 1));
        assert_eq!(world.volume("n2").bindings, []);
    }
}
