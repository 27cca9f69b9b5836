//! Tests of `bind.rs`.

use swarm_proto::v1::{MountConsistency, MountType, MovePhase, ObjectKind, Service, VolumeBinding};
use swarm_store::testing::{create, remove, update};
use tonic::Code;

use super::*;
use crate::volumes::copy::NODE_BYTES;
use crate::volumes::testing::{
    World, constrained, copy, job, mounts, one_per_node, pairs, service, task, with, with_mount,
    with_replicas,
};

fn refusal(result: Result<Option<Reason>, Status>) -> String {
    let status = result.unwrap_err();
    assert_eq!(status.code(), Code::FailedPrecondition, "{status}");
    status.message().to_owned()
}

#[test]
fn a_slot_starts_only_with_its_own_volume() {
    let mut world = World::with_database();
    world.write([create(task("t2", &service("db", "data"), 1, "n2"))]);
    assert!(refusal(world.bind("t2", None, false)).contains("volume data is on n1"));
    let other = Some(copy("b", "data"));
    assert!(refusal(world.bind("t2", other.clone(), false)).contains("volume adopt data n2"));
    assert!(refusal(world.bind("t1", None, false)).contains("is missing on n1"));
    assert!(refusal(world.bind("t1", other, false)).contains("was replaced"));
    let foreign = world.bind("t1", Some(copy("c", "foreign")), false);
    assert_eq!(foreign.unwrap_err().code(), Code::PermissionDenied);
}

#[test]
fn binding_again_writes_nothing_but_clears_missing() {
    let mut world = World::with_database();
    let before = world.volume("a");
    assert_eq!(
        world.bind("t1", Some(copy("a", "data")), false).unwrap(),
        None
    );
    assert_eq!(world.volume("a"), before);
    world.report("n1", []);
    world.bind("t1", Some(copy("a", "data")), false).unwrap();
    assert!(!world.volume("a").missing);
}

#[test]
fn a_move_holds_back_tasks_on_both_nodes() {
    let mut world = World::with_database();
    world.start_move("a", "n2", MovePhase::Stopping);
    world.write([create(task("t2", &service("db", "data"), 2, "n2"))]);
    assert!(refusal(world.bind("t1", Some(copy("a", "data")), false)).contains("is moving to n2"));
    assert!(refusal(world.bind("t2", None, false)).contains("is moving to n2"));
}

#[test]
fn neither_a_service_nor_a_job_gets_a_further_empty_copy() {
    for (other, run) in [(service("web", "data"), 0), (job("dump", "data"), 1)] {
        let mut world = World::with_database();
        let [away, beside] = [("t2", "n2"), ("t3", "n1")].map(|(id, node)| Task {
            run,
            ..task(id, &other, 1, node)
        });
        world.write([create(other.clone()), create(away), create(beside)]);
        for (created, is_created) in [(None, false), (Some(copy("b", "data")), true)] {
            let why = refusal(world.bind("t2", created, is_created));
            assert!(why.contains("volume data is on n1"), "{why}");
        }
        world.bind("t3", Some(copy("a", "data")), false).unwrap();
        assert!(world.volume("a").is_bound_to(other.name(), 1) && !world.has("b"));
    }
}

/// Returns a cluster with the service, whose tasks "t1" and "t2" in slots 1 and 2 are on n1, and whose
/// task "t3" in slot 3 is on n2.
fn with_three_replicas(service: Service) -> World {
    let (mut world, service) = (World::new(), with_replicas(service, 3));
    world.write([create(service.clone())]);
    for (id, slot, node) in [("t1", 1, "n1"), ("t2", 2, "n1"), ("t3", 3, "n2")] {
        world.write([create(task(id, &service, slot, node))]);
    }
    world
}

fn overlap(mount: &mut Mount) {
    mount.set_consistency(MountConsistency::Overlap);
}

#[test]
fn a_second_replica_mounts_the_one_copy_only_if_it_may_overlap_or_only_reads() {
    type Change = fn(&mut Mount);
    let cases: [(Change, bool); 3] = [
        (|_| {}, false),
        (overlap, true),
        (|it| it.read_only = true, true),
    ];
    for (change, is_granted) in cases {
        let mut world = with_three_replicas(with_mount(service("db", "data"), change));
        world.bind("t1", Some(copy("a", "data")), true).unwrap();
        let second = world.bind("t2", Some(copy("a", "data")), false);
        assert_eq!(second.is_ok(), is_granted, "{second:?}");
        let expected = if is_granted {
            "volume data is on n1"
        } else {
            "several replicas would write to data"
        };
        assert!(refusal(world.bind("t3", None, false)).contains(expected));
    }
}

#[test]
fn a_second_replica_gets_a_copy_that_it_asks_for_or_that_is_shared_storage() {
    for (db, scope) in [
        (one_per_node(service("db", "data")), VolumeScope::Local),
        (service("db", "data"), VolumeScope::Shared),
    ] {
        let mut world = with_three_replicas(db);
        for (id, identity) in [("t1", "a"), ("t3", "b")] {
            let created = with(copy(identity, "data"), |all| all.set_scope(scope));
            assert_eq!(world.bind(id, Some(created), true).unwrap(), None);
        }
        assert!(world.volume("b").is_bound_to("db", 3));
    }
}

#[test]
fn a_second_replica_binds_a_directory_only_with_an_overlap_and_on_the_same_node() {
    let start = |world: &mut World, id: &str| {
        world.ask(BindVolumeRequest {
            task_id: id.to_owned(),
            name: "/srv/db".to_owned(),
            ..BindVolumeRequest::default()
        })
    };
    let db = with_mount(service("db", "/srv/db"), |it| it.set_type(MountType::Bind));
    let mut world = with_three_replicas(db.clone());
    start(&mut world, "t1").unwrap();
    for id in ["t2", "t3"] {
        assert!(
            refusal(start(&mut world, id)).starts_with("several replicas would write to /srv/db")
        );
    }
    let mut world = with_three_replicas(with_mount(db, overlap));
    for id in ["t1", "t2"] {
        start(&mut world, id).unwrap();
    }
    assert!(refusal(start(&mut world, "t3")).starts_with("the task's data is on n1"));
}

#[test]
fn replicas_mount_the_separate_copies_to_which_they_are_bound() {
    let mut world = with_three_replicas(service("db", "data"));
    world.add_copy("a", "data", "n1", ("db", 1));
    world.add_copy("b", "data", "n2", ("db", 3));
    for (id, identity) in [("t1", "a"), ("t3", "b")] {
        let granted = world.bind(id, Some(copy(identity, "data")), false);
        assert_eq!(granted.unwrap(), None);
    }
}

#[test]
fn neither_an_updated_nor_a_recreated_service_leaves_a_volume_that_its_constraints_exclude() {
    let mut world = World::with_database();
    let updated = constrained(service("db", "data"), "node.hostname==n2");
    world.write([create(task("t2", &updated, 1, "n2"))]);
    refusal(world.bind("t2", None, false));
    let recreated = Service {
        id: "new".to_owned(),
        ..updated
    };
    world.write([
        remove(ObjectKind::Service, "db-id"),
        create(recreated.clone()),
        create(task("t3", &recreated, 1, "n2")),
    ]);
    assert!(refusal(world.bind("t3", Some(copy("b", "data")), true)).contains("is on n1"));
    assert!(world.volume("a").is_bound_to("db", 1));
}

#[test]
fn a_slot_that_has_only_waited_leaves_a_volume_for_another_copy_but_not_for_a_new_one() {
    let mut world = World::with_database();
    let mut awaited = world.volume("a");
    awaited.bindings[0].service_id.clear();
    let pinned = constrained(service("db", "data"), "node.hostname==n2");
    world.write([update(awaited), create(task("t2", &pinned, 1, "n2"))]);
    assert!(refusal(world.bind("t2", None, false)).contains("is on n1"));
    world.report("n2", [copy("b", "data")]);
    let warning = world.bind("t2", Some(copy("b", "data")), false).unwrap();
    assert!(warning.unwrap().message.contains("constraints exclude n1"));
    assert!(world.volume("b").is_bound_to("db", 1));
}

#[test]
fn a_shared_volume_is_rebound_but_not_replaced_by_a_plain_one() {
    let mut world = World::new();
    let db = service("db", "data");
    let shared = |identity| {
        Some(with(copy(identity, "data"), |all| {
            all.set_scope(VolumeScope::Shared)
        }))
    };
    world.write([
        create(db.clone()),
        create(task("t1", &db, 1, "n1")),
        create(task("t2", &db, 1, "n2")),
    ]);
    world.bind("t1", shared("a"), false).unwrap();
    assert!(refusal(world.bind("t2", None, false)).contains("shared storage on n1"));
    assert_eq!(world.bind("t2", shared("b"), false).unwrap(), None);
    assert_eq!(world.volume("a").bindings, []);
}

#[test]
fn unused_options_are_reported_and_a_name_with_the_task_id_is_not_bound() {
    let mut world = World::new();
    let mut db = service("db", "v-{{.Task.ID}}");
    mounts(&mut db)[0].volume_options = pairs(&[("device", "/srv")]);
    world.write([create(db.clone()), create(task("t1", &db, 1, "n1"))]);
    let warning = world.bind("t1", Some(copy("a", "v-t1")), false).unwrap();
    assert_eq!(warning.unwrap().code, OPTIONS_DIFFER);
    assert_eq!(world.volume("a").bindings, []);
}

#[test]
fn a_full_list_of_bindings_loses_removed_services_first() {
    let world = World::with_database();
    let mut volume = world.volume("a");
    for slot in 1..=bindings::BINDINGS_MAX as u64 {
        let gone = VolumeBinding {
            service_name: "gone".to_owned(),
            slot,
            ..VolumeBinding::default()
        };
        bindings::add(&world.state, &mut volume, gone);
    }
    assert_eq!(volume.bindings.len(), bindings::BINDINGS_MAX);
    assert!(volume.is_bound_to("db", 1) && !volume.is_bound_to("gone", 1));
}

#[test]
fn a_job_is_warned_about_a_stray_copy_on_each_run_but_bound_to_any_volume_of_a_service() {
    let mut world = World::with_database();
    world.report("n2", [copy("b", "data")]);
    let backup = job("backup", "data");
    let run = |id, node| Task {
        run: 1,
        ..task(id, &backup, 1, node)
    };
    world.write([
        create(backup.clone()),
        create(run("j1", "n2")),
        create(run("j2", "n3")),
    ]);
    for _ in 0..2 {
        let warning = world.bind("j1", Some(copy("b", "data")), false).unwrap();
        assert!(warning.unwrap().message.ends_with("of that name on n1"));
        assert_eq!(world.volume("b").bindings, []);
    }
    world.add_copy("c", "data", "n3", ("db", 2));
    assert_eq!(
        world.bind("j2", Some(copy("c", "data")), false).unwrap(),
        None
    );
    assert!(world.volume("c").is_bound_to("backup", 1));
}

#[test]
fn an_anonymous_volume_counts_when_a_task_mounts_it_by_name() {
    let mut world = World::new();
    world.report("n1", [with(copy("a", "data"), |all| all.anonymous = true)]);
    let db = service("db", "data");
    world.write([
        create(db.clone()),
        create(task("t1", &db, 1, "n2")),
        create(task("t2", &db, 2, "n1")),
    ]);
    assert!(refusal(world.bind("t1", Some(copy("b", "data")), true)).contains("is on n1"));
    world.bind("t2", Some(copy("a", "data")), false).unwrap();
    assert_eq!(world.volume("a").scope(), VolumeScope::Local);
}

#[test]
fn the_refusal_of_an_empty_copy_beside_a_lost_volume_names_its_superseded_copy() {
    let mut world = World::with_moved_database();
    world.report("n2", []);
    let web = service("web", "data");
    world.write([create(web.clone()), create(task("t2", &web, 1, "n3"))]);
    let why = refusal(world.bind("t2", Some(copy("b", "data")), true));
    assert!(
        why.contains("run `swarm volume revive data --node n1`"),
        "{why}"
    );
}

#[test]
fn a_node_with_too_many_volumes_is_named_in_the_command_that_prunes_them() {
    let mut world = World::with_database();
    let mut template = world.volume("a");
    let labels = &mut template.details.get_or_insert_default().labels;
    labels.insert("filler".to_owned(), "x".repeat(NODE_BYTES / 32));
    let unused = (0..64).map(|number| ClusterVolume {
        id: format!("unused{number}"),
        node_id: "n2".to_owned(),
        bindings: Vec::new(),
        ..template.clone()
    });
    world.write(unused.map(create));
    let cache = service("cache", "files");
    world.write([create(cache.clone()), create(task("t2", &cache, 1, "n2"))]);
    let status = world
        .bind("t2", Some(copy("b", "files")), true)
        .unwrap_err();
    assert!(
        status.message().ends_with("`swarm volume prune --node n2`"),
        "{status}"
    );
}
