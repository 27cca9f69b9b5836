//! A state from before a slot changed its directory is restored, and the nodes report in either order.

use swarm_proto::v1::{
    AdoptVolumeRequest, BindVolumeRequest, MountType, NodeState, Service, VolumeRef, VolumeReport,
};
use swarm_store::testing::observe;
use tonic::Code;

use super::*;
use crate::scheduler::volume_affinity::{Affinity, affinity, next_task};
use crate::volumes::testing::{World, mounts, one_per_node, service, task, with_replicas};
use crate::volumes::{admin, assignments, reconciler};

const PATH: &str = "/srv/my data";

fn database() -> Service {
    let mut db = service("db", PATH);
    mounts(&mut db)[0].set_type(MountType::Bind);
    db
}

fn start(world: &mut World, id: &str, node: &str) -> Result<(), Status> {
    if world.state.task(id).is_none() {
        world.write([create(task(id, &database(), 1, node))]);
    }
    let request = BindVolumeRequest {
        task_id: id.to_owned(),
        name: PATH.to_owned(),
        takes_hostname: true,
        ..BindVolumeRequest::default()
    };
    world.ask(request).map(drop)
}

fn on(node: &str) -> VolumeRef {
    VolumeRef {
        r#ref: PATH.to_owned(),
        node: node.to_owned(),
    }
}

/// Returns the report of a node that has stored its present assignments.
fn report_of(world: &World, node: &str) -> VolumeReport {
    let assigned = assignments::of(&world.state, node, &[]);
    VolumeReport {
        directories: assigned.directories,
        directories_revision: assigned.revision,
        ..VolumeReport::default()
    }
}

fn send(world: &mut World, node: &str, report: &VolumeReport) {
    world.send(node, report.clone());
    world.write(reconciler::decide(&world.state));
}

/// Returns the restored world, and the reports: that of n1 before and after it lost the slot, and that
/// of n2, which got the slot after the backup.
fn restored() -> (World, [VolumeReport; 3]) {
    let mut world = World::new();
    world.write([create(database())]);
    start(&mut world, "t1", "n1").unwrap();
    let (backup, before) = (world.state.clone(), report_of(&world, "n1"));
    world.write(admin::forget(&world.state, &on("n1")).unwrap().0);
    start(&mut world, "t2", "n2").unwrap();
    let reports = [before, report_of(&world, "n1"), report_of(&world, "n2")];
    world.state = backup;
    world.restore(false);
    world.write(["n1", "n2", "n3"].map(|id| observe(id, NodeState::Ready)));
    (world, reports)
}

/// Returns the node of the slot, or why it waits.
fn place(world: &World) -> String {
    match affinity(&world.state, &next_task(&database(), 1)) {
        Affinity::Node(holder) => holder.node.id.clone(),
        Affinity::Waits(why) => why.message,
        other => panic!("{other:?}"),
    }
}

fn adopt(world: &mut World, node: &str) {
    let request = AdoptVolumeRequest {
        volume: Some(on(node)),
        ..AdoptVolumeRequest::default()
    };
    world.write(admin::adopt(&world.state, &request).unwrap().actions);
}

/// Returns the nodes of the directories that stay listed as passed over.
fn diverged(world: &World) -> Vec<&str> {
    let all = || world.state.volumes_named(PATH);
    let passed = all().filter(|it| it.displaced && all().any(|used| it.has_diverged_from(used)));
    passed.map(|it| it.node_id.as_str()).collect()
}

#[test]
fn a_later_directory_that_returns_after_a_choice_stays_listed_until_it_is_forgotten() {
    let (mut world, [_, released, later]) = restored();
    send(&mut world, "n1", &released);
    adopt(&mut world, "n1");
    send(&mut world, "n2", &later);
    let why = place(&world);
    assert_eq!((&*why, diverged(&world)), ("n1", vec!["n2"]));
    for (choice, other) in [("n1", "n2"), ("n2", "n1"), ("n2", "n1"), ("n1", "n2")] {
        adopt(&mut world, choice);
        world.write(reconciler::decide(&world.state));
        assert_eq!(diverged(&world), [other]);
    }
    world.write(admin::forget(&world.state, &on("n2")).unwrap().0);
    world.write(reconciler::decide(&world.state));
    assert_eq!(world.state.volumes_on_node("n2").count(), 0);
}

#[test]
fn a_global_service_is_not_advised_to_move() {
    let (world, _) = restored();
    let mut directory = ClusterVolume::clone(world.state.volumes_named(PATH).next().unwrap());
    assert!(directory.release_advice().contains("scale it to 0"));
    directory.bindings[0].slot = 0;
    assert!(!directory.release_advice().contains("scale"));
}

#[test]
fn the_later_directory_wins_whichever_node_reports_first() {
    for order in [
        [("n1", 1), ("n2", 2)],
        [("n2", 2), ("n1", 1)],
        [("n2", 2), ("n1", 0)],
    ] {
        let (mut world, reports) = restored();
        for (node, at) in order.into_iter().chain(order) {
            send(&mut world, node, &reports[at]);
            assert_ne!(place(&world), "n1");
        }
        assert_eq!(place(&world), "n2");
    }
}

#[test]
fn a_directory_that_was_given_up_is_not_used_while_the_later_one_is_away() {
    let (mut world, [_, released, _]) = restored();
    let refusal = start(&mut world, "t1", "n1").unwrap_err();
    assert_eq!(refusal.code(), Code::Unavailable);
    assert!(!assignments::of(&world.state, "n1", &[]).has_directories);
    send(&mut world, "n1", &released);
    let why = place(&world);
    assert!(why.contains("forget '/srv/my data' --node n1`"), "{why}");
    let refusal = start(&mut world, "t3", "n1").unwrap_err();
    assert_eq!(refusal.code(), Code::FailedPrecondition);
}

#[test]
fn a_directory_counts_as_given_up_although_its_record_has_changed_since_the_restore() {
    let (mut world, [_, released, _]) = restored();
    let mut known = ClusterVolume::clone(world.state.volumes_named(PATH).next().unwrap());
    known.details.get_or_insert_default().in_use = false;
    world.write(record::save(&world.state, known));
    send(&mut world, "n1", &released);
    assert!(place(&world).contains("was given up"), "{}", place(&world));
}

#[test]
fn a_list_from_before_a_directory_was_bound_does_not_give_it_up() {
    let (mut world, [_, _, later]) = restored();
    let stale = VolumeReport {
        directories: Vec::new(),
        ..later
    };
    world.write(admin::forget(&world.state, &on("n1")).unwrap().0);
    start(&mut world, "t2", "n3").unwrap();
    world.restore(false);
    world.write([observe("n3", NodeState::Ready)]);
    send(&mut world, "n3", &stale);
    assert_eq!(place(&world), "n3");
}

#[test]
fn a_slot_that_went_on_with_the_earlier_directory_waits_for_a_choice() {
    for choice in ["n1", "n2"] {
        let (mut world, [earlier, _, later]) = restored();
        send(&mut world, "n1", &earlier);
        start(&mut world, "t1", "n1").unwrap();
        send(&mut world, "n2", &later);
        assert!(!assignments::of(&world.state, "n2", &[]).has_directories);
        let why = place(&world);
        let command = format!("`swarm volume adopt '/srv/my data' {choice}`");
        assert!(why.contains(&command), "{why}");
        adopt(&mut world, choice);
        send(&mut world, "n2", &later);
        let other = if choice == "n1" { "n2" } else { "n1" };
        assert_eq!(diverged(&world), [other]);
        assert_eq!(place(&world), choice);
        assert!(assignments::of(&world.state, "n2", &[]).has_directories);
    }
}

#[test]
fn a_node_that_has_stored_nothing_since_the_backup_keeps_its_slot() {
    let (_, [before, ..]) = restored();
    for directories_revision in [0, before.directories_revision] {
        let (mut world, _) = restored();
        let report = VolumeReport {
            directories_revision,
            ..VolumeReport::default()
        };
        send(&mut world, "n1", &report);
        assert_eq!(place(&world), "n1");
        start(&mut world, "t1", "n1").unwrap();
    }
}

#[test]
fn the_claim_of_another_node_takes_no_slot() {
    let (mut world, [.., later]) = restored();
    send(&mut world, "n3", &later);
    assert_eq!(place(&world), "n1");
}

#[test]
fn a_slot_keeps_its_hostname_in_a_directory_that_the_backup_has_for_another_slot() {
    let mut world = World::new();
    world.write([create(one_per_node(with_replicas(database(), 2)))]);
    start(&mut world, "t1", "n1").unwrap();
    world.write([create(task("other", &database(), 2, "n2"))]);
    start(&mut world, "other", "n2").unwrap();
    let hostnames = |world: &World| {
        let mut records = world.state.volumes_on_node("n2");
        records.next().unwrap().slot_hostnames.clone()
    };
    let backup = world.state.clone();
    world.write(admin::forget(&world.state, &on("n1")).unwrap().0);
    start(&mut world, "t2", "n2").unwrap();
    let (report, expected) = (report_of(&world, "n2"), hostnames(&world));
    world.state = backup;
    assert_ne!(hostnames(&world), expected);
    world.restore(false);
    world.write(["n1", "n2"].map(|id| observe(id, NodeState::Ready)));
    send(&mut world, "n2", &report);
    assert_eq!(hostnames(&world), expected);
}
