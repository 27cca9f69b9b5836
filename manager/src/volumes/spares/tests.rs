use swarm_proto::v1::{
    CopyOrigin, NodeState, StandbyCopy, TaskState, VolumeAncestor, VolumeAncestry, VolumeRef,
    VolumeReport,
};
use swarm_store::testing::observe;

use super::*;
use crate::volumes::testing::{World, copy, host, service, task, with, with_standby};
use crate::volumes::{admin, inventory};

/// Returns `standby` as its node keeps it after it has left the cluster, if its name is taken.
fn renamed(standby: VolumeCopy) -> VolumeCopy {
    VolumeCopy {
        superseded: true,
        serial: Some(7),
        origin: Some(CopyOrigin {
            identity: standby.identity,
            name: "data".to_owned(),
            generation: 0,
            claim: standby.claim,
            state: CopyState::Standby.into(),
        }),
        ..copy("renewed", "data.superseded-0")
    }
}

/// Returns a new cluster, and the standby that a node has from one in which db.1 used "a" on n1.
fn after_total_loss() -> (World, VolumeCopy) {
    let mut standby = World::with_database().claiming("a");
    standby
        .claim
        .as_mut()
        .unwrap()
        .as_of
        .as_mut()
        .unwrap()
        .cluster_id = "former".to_owned();
    (World::new(), standby)
}

fn forget(world: &mut World) {
    let data = VolumeRef {
        r#ref: volume_id("a"),
        node: String::new(),
    };
    world.write(admin::forget(&world.state, &data).unwrap().0);
}

#[test]
fn a_copy_without_a_record_makes_its_slot_wait_until_an_admin_gives_it_up() {
    let (mut world, standby) = after_total_loss();
    world.send("n2", with_standby(standby.clone()));
    let lost = world.volume("a");
    assert!(lost.is_bound_to("db", 1) && !record::is_available(&world.state, &lost));

    world.report("n2", [renamed(standby.clone())]);
    let advice = inventory::advice(&world.state, &lost, None);
    assert!(
        advice.contains("(kept as data.superseded-0) with `swarm node restore n1`"),
        "{advice}"
    );

    forget(&mut world);
    world.report("n2", [renamed(standby)]);
    assert!(!world.has("a"));
    assert_eq!(
        Vec::from_iter(unlisted(&world.state).map(|it| &it.name)),
        ["data.superseded-0"]
    );
    world.report("n2", []);
    assert_eq!(world.state.data_copies().count(), 0);
}

#[test]
fn a_diverged_copy_makes_its_slot_wait_if_nothing_else_is_left() {
    let (mut world, standby) = after_total_loss();
    let mut diverged = renamed(standby);
    diverged.origin.as_mut().unwrap().state = CopyState::Diverged.into();
    world.report("n2", [diverged]);
    assert!(world.volume("a").is_bound_to("db", 1));
}

#[test]
fn a_claim_that_the_state_has_seen_released_holds_no_slot() {
    let mut world = World::with_database();
    let standby = world.claiming("a");
    world.write([observe("n1", NodeState::Down)]);
    forget(&mut world);
    world.report("n2", [renamed(standby)]);
    assert!(!world.has("a") && unlisted(&world.state).count() == 1);
}

#[test]
fn the_volume_itself_or_its_successor_takes_the_slot_from_a_presumed_record() {
    let (mut world, standby) = after_total_loss();
    world.send("n2", with_standby(standby.clone()));
    let moved = VolumeCopy {
        generation: 2,
        ..standby.clone()
    };
    assert!(world.report("n3", [moved]).duplicates.is_empty());
    let found = world.volume("a");
    assert!(found.node_id == "n3" && !found.presumed && found.is_bound_to("db", 1));

    let (mut world, _) = after_total_loss();
    world.send("n2", with_standby(standby.clone()));
    let successor = VolumeCopy {
        identity: "b".to_owned(),
        ..standby
    };
    world.report("n3", [successor]);
    assert!(world.volume("b").is_bound_to("db", 1) && !world.has("a"));
}

#[test]
fn a_new_volume_on_the_lost_host_does_not_take_the_slot_from_a_standby() {
    let (mut world, standby) = after_total_loss();
    world.send("n2", with_standby(standby));
    world.report("n1", [copy("from-old-backup", "data")]);
    assert!(world.volume("a").is_bound_to("db", 1));
}

#[test]
fn a_stale_original_does_not_take_the_slot_from_the_standby_of_its_successor() {
    let (mut world, original) = after_total_loss();
    let origin = VolumeAncestor {
        volume_id: volume_id("a"),
        serial: 3,
    };
    let mut standby = with(original.clone(), |it| {
        it.ancestry = Some(VolumeAncestry::default().through(origin))
    });
    standby.identity = "b".to_owned();
    let ancestry = standby.details.clone().unwrap().ancestry;
    world.report(
        "n2",
        [
            original,
            with(renamed(standby), |it| it.ancestry = ancestry),
        ],
    );
    assert!(world.volume("b").is_bound_to("db", 1) && world.volume("a").bindings.is_empty());
}

#[test]
fn a_copy_that_an_earlier_release_has_renamed_is_listed_under_its_volume() {
    let mut world = World::with_database();
    let old = VolumeCopy {
        superseded: true,
        ..copy("renewed", "data.superseded-1")
    };
    world.report("n2", [old]);
    let listed =
        Vec::from_iter(unlisted(&world.state).map(|it| (&*it.volume_name, &*it.volume_id)));
    assert_eq!(listed, [("data", "")]);
}

#[test]
fn the_copies_of_a_removed_volume_stay_obsolete_when_they_are_renamed() {
    let mut world = World::with_database();
    let standby = world.claiming("a");
    world.send("n2", with_standby(standby.clone()));
    let removal = VolumeReport {
        removed: vec![volume_id("a")],
        ..VolumeReport::default()
    };
    world.send("n1", removal);
    world.report("n2", [renamed(standby)]);
    assert_eq!(
        Vec::from_iter(world.state.data_copies().map(|it| it.obsolete)),
        [true]
    );
}

#[test]
fn a_new_node_takes_over_only_those_copies_of_its_hostname_that_it_has() {
    let mut world = World::with_database();
    let kept = renamed(world.claiming("a"));
    world.report("n2", [kept.clone()]);
    world.write([observe("n2", NodeState::Down), create(host("n4", "n2"))]);
    let holders =
        |world: &World| Vec::from_iter(world.state.data_copies().map(|it| it.node_id.clone()));
    world.report("n4", []);
    assert_eq!(holders(&world), ["n2"]);
    world.report("n4", [kept]);
    assert_eq!(holders(&world), ["n4"]);
}

#[test]
fn a_running_task_keeps_a_copy_from_its_slot_only_until_its_node_has_reported() {
    for has_reported in [false, true] {
        let (mut world, standby) = after_total_loss();
        let db = service("db", "data");
        let mut running = task("t1", &db, 1, "n3");
        running.status.get_or_insert_default().state = TaskState::Running.into();
        world.write([create(db), create(running)]);
        if has_reported {
            world.report("n3", [copy("unrelated", "other")]);
        }
        world.send("n2", with_standby(standby));
        assert_eq!(world.has("a"), has_reported);
    }
}

#[test]
fn a_restore_of_the_state_marks_the_standbys_and_keeps_the_versions() {
    let mut world = World::with_database();
    let mut volume = world.volume("a");
    volume.standby_copies.push(StandbyCopy {
        node_id: "n2".to_owned(),
        ..StandbyCopy::default()
    });
    world.write([update(volume)]);
    let version = world.volume("a").version();
    world.restore(false);
    assert!(world.volume("a").standby_copies[0].unconfirmed);
    assert_eq!(world.volume("a").version(), version);
}

#[test]
fn a_copy_binds_a_slot_that_its_volume_got_after_the_backup_of_the_state() {
    let mut world = World::new();
    world.report("n1", [copy("a", "data")]);
    let backup = world.state.clone();
    let db = service("db", "data");
    world.write([create(db.clone()), create(task("t1", &db, 1, "n1"))]);
    world.bind("t1", Some(copy("a", "data")), false).unwrap();
    let standby = world.claiming("a");

    world.state = backup;
    world.restore(false);
    world.send("n2", with_standby(standby.clone()));
    assert!(world.volume("a").is_bound_to("db", 1));

    forget(&mut world);
    world.send("n2", with_standby(standby));
    assert!(!world.has("a") || world.volume("a").bindings.is_empty());
}
