use std::time::Duration;

use swarm_proto::level::LEVEL;
use swarm_proto::v1::{
    ClaimedSlot, CopyState, DataCopy, NodeState, PlanRestoreRequest, RestorePhase, RestoreScope,
    RestoreStart, StandbyCopy, StartRestoresRequest, TaskState, VolumeAncestor, VolumeAncestry,
    VolumeCopy, VolumeRestore, WantedData,
};
use swarm_proto::volume_record::volume_id;
use swarm_store::testing::{observe, update};

use super::{run, start};
use crate::volumes::testing::{World, advertise, copy, with};
use crate::volumes::{assignments, inventory};

const NOW: Duration = Duration::from_secs(1000);

/// db.1 has the volume "a" on n1, which is down.
fn after_loss() -> World {
    let mut world = World::with_database();
    world.write(["n2", "n3"].map(|id| advertise(id, LEVEL)));
    world.write([observe("n1", NodeState::Down)]);
    world
}

fn list_standby(world: &mut World, node: &str, serial: u64) {
    let mut volume = world.volume("a");
    volume.standby_copies.push(StandbyCopy {
        node_id: node.to_owned(),
        hostname: node.to_owned(),
        serial,
        ..StandbyCopy::default()
    });
    world.write([update(volume)]);
}

fn backup(serial: u64) -> Vec<DataCopy> {
    vec![DataCopy {
        state: CopyState::Backup.into(),
        volume_id: volume_id("a"),
        volume_name: "data".to_owned(),
        hostname: "n1".to_owned(),
        name: "file".to_owned(),
        serial: Some(serial),
        ..DataCopy::default()
    }]
}

fn plan(world: &World, backups: Vec<DataCopy>) -> WantedData {
    let request = PlanRestoreRequest {
        scope: RestoreScope::Node.into(),
        node: "n1".to_owned(),
        backups,
        ..PlanRestoreRequest::default()
    };
    let inventory = inventory::whole(&world.state, &request.backups);
    swarm_restore::plan(&inventory, &request, NOW)
        .remove(0)
        .data
        .unwrap()
}

fn begin(world: &mut World, wanted: WantedData) -> RestoreStart {
    let request = StartRestoresRequest {
        volumes: vec![wanted],
        preferred_node_id: "n2".to_owned(),
        dry_run: false,
    };
    let (actions, mut results) = start::decide(&world.state, &request, NOW).unwrap();
    if !actions.is_empty() {
        world.write(actions);
    }
    results.remove(0)
}

fn plan_and_begin(world: &mut World, backups: Vec<DataCopy>) -> VolumeRestore {
    let wanted = plan(world, backups);
    let started = begin(world, wanted);
    started.restore.expect(&started.refusal)
}

/// Runs the leader's loop, and returns the restore as it is then.
fn advance(world: &mut World, restore: &VolumeRestore) -> VolumeRestore {
    for actions in run::decide(&world.state) {
        world.write(actions);
    }
    VolumeRestore::clone(world.state.volume_restore(&restore.id).unwrap())
}

/// The volume "b" that a node makes of the data of "a" at this serial number.
fn made_from(serial: u64) -> VolumeCopy {
    let volume_id = volume_id("a");
    let ancestry = VolumeAncestry::default().through(VolumeAncestor { volume_id, serial });
    with(copy("b", "data"), |it| it.ancestry = Some(ancestry))
}

#[test]
fn a_promotion_completes_without_its_client() {
    let mut world = after_loss();
    list_standby(&mut world, "n3", 12);
    let restore = plan_and_begin(&mut world, backup(9));
    let assigned = |world: &World| assignments::of(&world.state, "n3", &[]).promotions;
    assert_eq!(assigned(&world)[0].copies[0].volume_id, volume_id("a"));
    assert_eq!(
        advance(&mut world, &restore).phase(),
        RestorePhase::Promoting
    );

    world.report("n3", [made_from(12)]);
    assert_eq!(
        advance(&mut world, &restore).phase(),
        RestorePhase::Complete
    );
    assert!(world.volume("b").is_bound_to("db", 1) && assigned(&world).is_empty());
    // Whatever its policy for a silent node, the old task must not hold up the new one.
    assert_eq!(
        world.state.task("t1").unwrap().desired_state(),
        TaskState::Shutdown
    );
}

#[test]
fn the_slot_stays_if_its_node_returns_before_the_start_or_the_hand_over() {
    let mut world = after_loss();
    let wanted = plan(&world, backup(9));
    let restore = begin(&mut world, wanted.clone()).restore.unwrap();
    world.write([observe("n1", NodeState::Ready)]);
    world.report("n2", [made_from(9)]);
    let ended = advance(&mut world, &restore);
    assert_eq!(ended.phase(), RestorePhase::Failed);
    assert!(
        ended.message.contains("db.1 keeps volume data on n1"),
        "{ended:?}"
    );
    assert!(world.volume("a").is_bound_to("db", 1));
    assert!(
        begin(&mut world, wanted)
            .refusal
            .contains("keeps volume data on n1")
    );
}

#[test]
fn a_newer_copy_that_appears_during_the_upload_ends_the_restore() {
    for (serial, expected) in [(8, RestorePhase::Complete), (12, RestorePhase::Failed)] {
        let mut world = after_loss();
        let restore = plan_and_begin(&mut world, backup(9));
        list_standby(&mut world, "n3", serial);
        world.report("n2", [made_from(9)]);
        assert_eq!(advance(&mut world, &restore).phase(), expected);
    }
}

#[test]
fn a_copy_is_passed_over_only_if_the_request_names_it() {
    let mut world = after_loss();
    list_standby(&mut world, "n3", 12);
    world.write([observe("n3", NodeState::Down)]);
    let chosen = plan(&world, backup(9));
    let unaware = WantedData {
        passed_over: Vec::new(),
        ..chosen.clone()
    };
    assert!(
        begin(&mut world, unaware)
            .refusal
            .contains("standby of data on n3")
    );
    let restore = begin(&mut world, chosen).restore.unwrap();
    world.report("n2", [made_from(9)]);
    assert_eq!(
        advance(&mut world, &restore).phase(),
        RestorePhase::Complete
    );
}

#[test]
fn an_interrupted_restore_waits_until_the_same_command_takes_its_place() {
    let mut world = after_loss();
    let first = plan_and_begin(&mut world, backup(9));
    assert_eq!(advance(&mut world, &first).phase(), RestorePhase::Receiving);
    let second = plan_and_begin(&mut world, backup(9));
    assert_eq!(second.node_id, first.node_id);
    // Another volume of that name is not the restored one.
    world.report("n2", [copy("other", "data")]);
    assert_eq!(
        advance(&mut world, &second).phase(),
        RestorePhase::Receiving
    );
    world.report("n2", [made_from(9)]);
    assert_eq!(advance(&mut world, &second).phase(), RestorePhase::Complete);
    assert_eq!(advance(&mut world, &first).phase(), RestorePhase::Failed);
}

#[test]
fn the_volumes_of_one_request_spread_and_those_of_one_slot_stay_together() {
    let place = |volumes: &[(&str, &str, u64)]| {
        let wanted = volumes.iter().map(|&(name, host, slot)| WantedData {
            name: name.to_owned(),
            source: Some(DataCopy {
                hostname: host.to_owned(),
                ..backup(1).remove(0)
            }),
            slots: vec![ClaimedSlot {
                service_name: "later".to_owned(),
                slot,
            }],
            ..WantedData::default()
        });
        let request = StartRestoresRequest {
            volumes: wanted.collect(),
            preferred_node_id: "n1".to_owned(),
            dry_run: true,
        };
        let mut world = World::new();
        world.write([observe("n3", NodeState::Down)]);
        let (actions, results) = start::decide(&world.state, &request, NOW).unwrap();
        assert_eq!(actions, []);
        Vec::from_iter(
            results
                .into_iter()
                .map(|it| it.restore.unwrap_or_default().node_id),
        )
    };
    assert_eq!(
        place(&[("aa", "n2", 1), ("aa", "n4", 2), ("aa", "n5", 3)]),
        ["n2", "n1", ""]
    );
    let pairs = [
        ("a1", "n4", 1),
        ("a2", "n4", 2),
        ("b2", "n4", 2),
        ("b1", "n4", 1),
    ];
    assert_eq!(place(&pairs), ["n1", "n2", "n2", "n1"]);
}

#[test]
fn one_of_two_volumes_that_need_the_same_name_on_a_node_is_refused() {
    let wanted = |slot| WantedData {
        slots: vec![ClaimedSlot {
            service_name: "later".to_owned(),
            slot,
        }],
        node_id: "n2".to_owned(),
        instead_of: String::new(),
        ..plan(&after_loss(), backup(9))
    };
    let request = StartRestoresRequest {
        volumes: vec![wanted(1), wanted(2)],
        ..StartRestoresRequest::default()
    };
    let mut world = World::new();
    let (actions, results) = start::decide(&world.state, &request, NOW).unwrap();
    world.write(actions);
    assert!(results[0].restore.is_some() && results[1].lacks_node);
}

#[test]
fn the_plan_to_adopt_another_volume_passes_its_own_premise() {
    let mut world = World::with_database();
    world.write(["n1", "n2", "n3"].map(|id| advertise(id, LEVEL)));
    world.write(["n1", "n2"].map(|id| observe(id, NodeState::Ready)));
    world.report("n2", [made_from(9)]);
    let request = PlanRestoreRequest {
        scope: RestoreScope::Copy.into(),
        name: "data".to_owned(),
        node: "n2".to_owned(),
        from: "n1".to_owned(),
        ..PlanRestoreRequest::default()
    };
    let inventory = inventory::whole(&world.state, &[]);
    let step = swarm_restore::plan(&inventory, &request, Duration::ZERO).remove(0);
    assert_eq!(begin(&mut world, step.data.unwrap()).refusal, "");
}
