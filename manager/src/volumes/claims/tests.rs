//! A state from before a slot changed its volume is restored, and the nodes report in either order.

use swarm_proto::v1::{
    AdoptVolumeRequest, NodeState, VolumeAncestor, VolumeAncestry, VolumeCopy, VolumeRef,
    VolumeReport,
};
use swarm_store::testing::{create, observe};
use tonic::Code;

use super::*;
use crate::scheduler::volume_affinity::{Affinity, affinity, next_task};
use crate::volumes::admin;
use crate::volumes::testing::{World, copy, host, service, task, with};

/// Returns the copy with the claim that its node is assigned at present.
fn claimed(world: &World, identity: &str) -> VolumeCopy {
    VolumeCopy {
        claim: Some(signed(current(&world.state).unwrap(), &world.volume(identity)).unwrap()),
        ..copy(identity, "data")
    }
}

fn adopt(world: &mut World, node: &str) {
    let request = AdoptVolumeRequest {
        volume: Some(VolumeRef {
            r#ref: "data".to_owned(),
            node: node.to_owned(),
        }),
        ..AdoptVolumeRequest::default()
    };
    world.write(admin::adopt(&world.state, &request).unwrap().actions);
}

/// Returns the restored world, and the copies: "a" as n1 had it before and after it lost the slot,
/// and "b", which n2 got after the backup.
fn restored() -> (World, [VolumeCopy; 3]) {
    let mut world = World::with_database();
    let (backup, before) = (world.state.clone(), claimed(&world, "a"));
    world.report("n2", [copy("b", "data")]);
    adopt(&mut world, "n2");
    let copies = [before, claimed(&world, "a"), claimed(&world, "b")];
    world.state = backup;
    world.restore(false);
    world.write(["n1", "n2"].map(|id| observe(id, NodeState::Ready)));
    (world, copies)
}

/// Returns the node of the slot, or why it waits.
fn place(world: &World) -> String {
    match affinity(&world.state, &next_task(&service("db", "data"), 1)) {
        Affinity::Node(holder) => holder.node.id.clone(),
        Affinity::Waits(why) => why.message,
        other => panic!("{other:?}"),
    }
}

#[test]
fn the_later_claim_wins_whichever_node_reports_first() {
    for order in [
        [("n1", 1), ("n2", 2)],
        [("n2", 2), ("n1", 1)],
        [("n2", 2), ("n1", 0)],
    ] {
        let (mut world, copies) = restored();
        for (node, at) in order.into_iter().chain(order) {
            world.report(node, [copies[at].clone()]);
            assert_ne!(place(&world), "n1");
        }
        assert_eq!(place(&world), "n2");
        assert_eq!(world.volume("a").former_slots.len(), 1);
    }
}

#[test]
fn a_slot_that_went_on_with_the_earlier_volume_waits_for_a_choice() {
    for choice in ["n1", "n2"] {
        let (mut world, [earlier, _, later]) = restored();
        world.report("n1", [earlier.clone()]);
        assert_eq!(place(&world), "n1");
        world.report("n2", [later.clone()]);
        let why = place(&world);
        assert!(why.contains("`swarm volume adopt data n1`"), "{why}");
        assert!(why.contains("`swarm volume adopt data n2`"), "{why}");
        let stopped = world.state.task("t1").unwrap().desired_state();
        assert_eq!(stopped, TaskState::Shutdown);
        world.write([create(task("t2", &service("db", "data"), 1, "n1"))]);
        let refusal = world.bind("t2", Some(earlier), false).unwrap_err();
        assert_eq!(refusal.code(), Code::FailedPrecondition);
        adopt(&mut world, choice);
        world.report("n2", [later]);
        assert_eq!(place(&world), choice);
    }
}

#[test]
fn a_task_does_not_bind_a_copy_before_its_claim_is_settled() {
    let (mut world, [_, released, _]) = restored();
    let refusal = world.bind("t1", Some(released), false).unwrap_err();
    assert_eq!(refusal.code(), Code::Unavailable);
}

#[test]
fn a_forged_claim_takes_no_slot() {
    let (mut world, [.., mut later]) = restored();
    "c".clone_into(&mut later.identity);
    world.report("n2", [later]);
    assert_eq!(place(&world), "n1");
}

#[test]
fn a_global_slot_waits_for_the_volume_of_its_hosts_former_node() {
    let mut world = World::new();
    let mut db = service("db", "data");
    db.spec.get_or_insert_default().mode = crate::test_cluster::global();
    world.write([create(db.clone()), create(task("t1", &db, 0, "n1"))]);
    world.bind("t1", Some(copy("a", "data")), true).unwrap();
    world.restore(true);
    world.write([create(host("n4", "n1")), create(host("n5", "n2"))]);
    let [same, other] = [task("t4", &db, 0, "n4"), task("t5", &db, 0, "n5")];
    assert!(matches!(affinity(&world.state, &same), Affinity::Waits(_)));
    assert_eq!(affinity(&world.state, &other), Affinity::Free);
    world.write([create(same.clone())]);
    assert!(world.bind("t4", None, false).is_err());
    world.report("n4", [copy("b", "data")]);
    adopt(&mut world, "n4");
    assert!(matches!(affinity(&world.state, &same), Affinity::Node(_)));
}

#[test]
fn removing_the_other_volume_ends_a_dispute() {
    let (mut world, [earlier, _, later]) = restored();
    world.report("n1", [earlier]);
    world.report("n2", [later]);
    let removal = VolumeReport {
        removed: vec![world.volume("b").id],
        ..VolumeReport::default()
    };
    world.send("n2", removal);
    assert_eq!(place(&world), "n1");
}

#[test]
fn a_returning_original_does_not_dispute_the_slot_of_a_renamed_service() {
    let mut world = World::with_database();
    let backup = world.state.clone();
    let renamed = service("renamed", "data");
    world.write([
        create(renamed.clone()),
        create(task("t2", &renamed, 1, "n1")),
    ]);
    world.bind("t2", Some(copy("a", "data")), false).unwrap();
    let original = claimed(&world, "a");
    world.state = backup;
    world.restore(false);
    world.write([observe("n2", NodeState::Ready)]);
    let origin = VolumeAncestor {
        volume_id: world.volume("a").id,
        serial: 7,
    };
    let promoted = with(copy("b", "data"), |it| {
        it.ancestry = Some(VolumeAncestry::default().through(origin))
    });
    world.report("n2", [promoted.clone()]);
    adopt(&mut world, "n2");
    world.write([
        create(renamed.clone()),
        create(task("t3", &renamed, 1, "n2")),
    ]);
    world.bind("t3", Some(promoted), false).unwrap();

    world.write([observe("n1", NodeState::Ready)]);
    world.report("n1", [original]);
    let slots = world.volume("b").bindings;
    assert!(
        slots.len() == 2 && slots.iter().all(|it| !it.disputed),
        "{slots:?}"
    );
}
