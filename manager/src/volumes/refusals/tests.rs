//! Tests of `refusals.rs`.

use swarm_proto::v1::{
    Autoscale, Mount, MountConsistency, MountType, NodeState, ObjectKind, Service, VolumeScope,
};
use swarm_store::testing::{create, observe, remove, update};

use super::{check, check_rollback};
use crate::test_cluster::{container, global};
use crate::volumes::testing::{
    World, constrained, copy, job, one_per_node, pairs, service, task, with, with_mount,
    with_replicas,
};

const SECOND_WRITER: &str = "several replicas would write to";

/// Returns why the service cannot be created or updated; empty if it can.
fn refusal(world: &World, new: Service, file: &[&str]) -> String {
    let (id, state) = (new.id.clone(), world.state.clone());
    let old = world.state.service(&id).map(|it| &**it);
    let mut after = World { state };
    after.write([match old {
        Some(old) => update(Service {
            spec: new.spec,
            ..old.clone()
        }),
        None => create(new),
    }]);
    let checked = check(&after.state, old, after.state.service(&id).unwrap(), file);
    checked.err().map(|it| it.to_string()).unwrap_or_default()
}

#[track_caller]
fn assert_accepts(world: &World, new: Service) {
    assert_eq!(refusal(world, new, &[]), "");
}

#[track_caller]
fn assert_refuses(world: &World, new: Service, start: &str) {
    let text = refusal(world, new, &[]);
    assert!(text.starts_with(start), "{text:?}");
}

fn db(replicas: u64) -> Service {
    with_replicas(service("db", "data"), replicas)
}

/// Returns a service that runs another command than [`db`] on its volume.
fn cron() -> Service {
    let mut cron = service("cron", "data");
    container(&mut cron).args = vec!["cron".to_owned()];
    cron
}

fn on(node: &str, service: Service) -> Service {
    constrained(service, &format!("node.hostname=={node}"))
}

fn everywhere(mut service: Service) -> Service {
    service.spec.as_mut().unwrap().mode = global();
    service
}

fn overlap(mount: &mut Mount) {
    mount.set_consistency(MountConsistency::Overlap);
}

fn read_only(mount: &mut Mount) {
    mount.read_only = true;
}

fn nfs(mount: &mut Mount) {
    mount.volume_options = pairs(&[("type", "nfs")]);
}

#[test]
fn several_replicas_write_to_a_local_volume_only_if_the_spec_says_how() {
    let mut autoscaled = db(1);
    let range = Autoscale {
        min: 1,
        max: 3,
        ..Autoscale::default()
    };
    autoscaled.spec.as_mut().unwrap().replicate(1, Some(range));
    for world in [World::new(), World::with_database()] {
        assert_refuses(&world, db(2), SECOND_WRITER);
        assert_refuses(&world, autoscaled.clone(), SECOND_WRITER);
        assert_accepts(&world, db(1));
        assert_accepts(&world, with_mount(db(2), overlap));
        assert_accepts(&world, with_mount(db(2), read_only));
        assert_accepts(&world, one_per_node(db(2)));
        for suffix in ["-{{.Task.Slot}}", "-{{.Task.ID}}"] {
            assert_accepts(&world, with_mount(db(2), |it| it.source.push_str(suffix)));
        }
    }
    assert_accepts(&World::new(), everywhere(db(1)));
}

#[test]
fn replicas_share_storage_that_is_not_known_to_be_local() {
    let mut world = World::new();
    assert_accepts(&world, with_mount(db(2), nfs));
    assert_accepts(
        &world,
        with_mount(db(2), |it| it.volume_driver = "rclone".into()),
    );
    let shared = with(copy("a", "data"), |it| it.set_scope(VolumeScope::Shared));
    world.report("n1", [shared]);
    assert_accepts(&world, on("n2", db(2)));
    // An existing volume keeps its settings.
    assert_refuses(
        &World::with_database(),
        with_mount(db(2), nfs),
        SECOND_WRITER,
    );
}

#[test]
fn replicas_on_a_directory_are_refused_once_a_node_has_reported_it() {
    let mut world = World::new();
    let two = with_mount(db(2), |it| {
        it.set_type(MountType::Bind);
        it.source = "/srv/db".to_owned();
    });
    assert_accepts(&world, two.clone());
    world.add_copy("a", "/srv/db", "n1", ("db", 1));
    assert_refuses(&world, two.clone(), SECOND_WRITER);
    let changes: [fn(&mut Mount); 3] = [overlap, read_only, |it| it.shared = true];
    for change in changes {
        assert_accepts(&world, with_mount(two.clone(), change));
    }
}

#[test]
fn replicas_that_have_read_one_copy_cannot_all_begin_to_write_to_it() {
    let mut world = World::new();
    world.write([create(with_mount(db(2), read_only))]);
    world.add_copy("a", "data", "n1", ("db", 1));
    let mut volume = world.volume("a");
    volume.bindings.push(volume.bindings[0].clone());
    volume.bindings[1].slot = 2;
    world.write([update(volume)]);
    assert_refuses(&world, db(2), SECOND_WRITER);
}

#[test]
fn services_with_separate_copies_deploy_unchanged_also_after_their_removal() {
    let mut world = World::new();
    world.write([create(db(2)), create(on("n3", cron()))]);
    world.add_copy("a", "data", "n1", ("db", 1));
    world.add_copy("b", "data", "n2", ("db", 2));
    world.add_copy("c", "data", "n3", ("cron", 1));
    for is_removed in [false, true] {
        if is_removed {
            world.write(["db-id", "cron-id"].map(|id| remove(ObjectKind::Service, id)));
        }
        for unchanged_or_smaller in [db(2), db(1), on("n3", cron())] {
            assert_accepts(&world, unchanged_or_smaller);
        }
        assert_refuses(&world, db(3), SECOND_WRITER);
    }
}

#[test]
fn replicas_that_have_not_started_yet_and_imported_ones_are_accepted() {
    let mut world = World::new();
    let mut imported = db(2);
    let annotations = imported
        .spec
        .as_mut()
        .unwrap()
        .annotations
        .as_mut()
        .unwrap();
    annotations.labels = pairs(&[("swarm.slot-nodes", "1=n1,2=n2")]);
    assert_accepts(&world, imported);
    world.write([create(db(2))]);
    assert_accepts(&world, db(2));
}

#[test]
fn a_newcomer_must_be_allowed_on_the_live_node_of_the_only_copy() {
    for newcomer in [cron(), with_mount(cron(), read_only), job("dump", "data")] {
        let mut world = World::with_database();
        assert_accepts(&world, newcomer.clone());
        assert_accepts(&world, on("n1", newcomer.clone()));
        let excluded = "volume data is on n1, which its constraints exclude";
        assert_refuses(&world, on("n2", newcomer.clone()), excluded);
        // A restore may bring the volume to n2.
        world.write([observe("n1", NodeState::Down)]);
        assert_accepts(&world, on("n2", newcomer));
    }
}

#[test]
fn the_constraints_of_a_newcomer_must_choose_one_of_several_copies() {
    let mut world = World::with_database();
    world.report("n2", [copy("b", "data")]);
    for undecided in [cron(), on("n3", cron())] {
        assert_refuses(
            &world,
            undecided,
            "volume data has separate copies on n1, n2",
        );
    }
    assert_accepts(&world, on("n2", cron()));
    assert_accepts(&world, constrained(cron(), "node.hostname!=n2"));
}

#[test]
fn services_that_share_a_new_local_volume_need_a_common_node() {
    let mut world = World::new();
    world.write([create(on("n1", db(1)))]);
    let apart = "it shares volume data with service db, but no node";
    assert_refuses(&world, on("n2", cron()), apart);
    assert_accepts(&world, cron());
    assert_accepts(&world, on("n2", with_mount(cron(), nfs)));
}

#[test]
fn no_service_asks_for_empty_copies_of_what_another_writes() {
    let world = World::with_database();
    for each in [everywhere(cron()), one_per_node(with_replicas(cron(), 2))] {
        assert_refuses(&world, each, "volume data has the data of service db");
    }
    assert_accepts(&world, on("n1", everywhere(cron())));
    let mut world = World::new();
    world.write([create(everywhere(db(1)))]);
    assert_accepts(&world, everywhere(cron()));
}

#[test]
fn the_same_program_under_a_second_name_is_refused_unless_that_is_meant() {
    let (mut world, twin) = (World::with_database(), service("pg", "data"));
    assert_refuses(
        &world,
        twin.clone(),
        "service db runs the same program on data",
    );
    assert_eq!(refusal(&world, twin.clone(), &["db", "pg"]), "");
    let mut worker = twin.clone();
    container(&mut worker).env = vec!["ROLE=worker".to_owned()];
    assert_refuses(&world, worker, "service db runs the same");
    assert_accepts(&world, cron());
    assert_accepts(&world, with_mount(twin.clone(), overlap));
    assert_accepts(&world, with_mount(twin.clone(), read_only));
    world.write([create(twin.clone())]);
    assert_accepts(&world, twin);
}

#[test]
fn a_twin_without_replicas_is_refused_when_it_is_scaled_up() {
    let (mut world, twin) = (World::with_database(), service("pg", "data"));
    assert_accepts(&world, with_replicas(twin.clone(), 0));
    world.write([create(with_replicas(twin.clone(), 0))]);
    assert_refuses(&world, with_replicas(twin, 1), "service db runs the same");
}

/// Returns a cluster in which two replicas of `service` have mounted one copy on n1.
fn with_sharing_replicas(service: Service) -> World {
    let mut world = World::new();
    let tasks = [task("t1", &service, 1, "n1"), task("t2", &service, 2, "n1")];
    world.write([create(service)]);
    world.write(tasks.map(create));
    world.bind("t1", Some(copy("a", "data")), true).unwrap();
    world.bind("t2", Some(copy("a", "data")), false).unwrap();
    world
}

#[test]
fn a_copy_that_replicas_have_shared_admits_no_second_writer_later() {
    for change in [overlap, read_only] {
        let mut world = with_sharing_replicas(with_mount(db(2), change));
        assert_refuses(&world, one_per_node(db(2)), "its replicas share one copy");
        let current = world.state.service("db-id").unwrap();
        assert!(check_rollback(&world.state, current, &db(2)).is_err());
        assert!(check_rollback(&world.state, current, &db(1)).is_ok());
        world.write([remove(ObjectKind::Service, "db-id")]);
        assert_accepts(&world, with_mount(db(2), change));
        assert_refuses(&world, db(2), SECOND_WRITER);
    }
}

#[test]
fn an_overlap_is_refused_while_the_replicas_have_separate_copies() {
    let mut world = World::new();
    world.write([create(one_per_node(db(2)))]);
    world.add_copy("a", "data", "n1", ("db", 1));
    world.add_copy("b", "data", "n2", ("db", 2));
    let separate = "its replicas have separate copies of data on n1, n2";
    assert_refuses(&world, with_mount(db(2), overlap), separate);
    assert_accepts(&world, one_per_node(db(3)));
}

#[test]
fn a_copy_each_does_not_leave_the_data_of_a_removed_service_behind() {
    let mut world = World::with_database();
    world.write([remove(ObjectKind::Service, "db-id")]);
    let apart = one_per_node(with_replicas(cron(), 2));
    for each in [everywhere(db(1)), everywhere(cron()), apart] {
        let elsewhere = constrained(each.clone(), "node.hostname!=n1");
        assert_refuses(&world, elsewhere, "volume data is on n1, which its");
        let reader = with_mount(each.clone(), read_only);
        assert_refuses(&world, reader, "it would read empty copies");
        assert_accepts(&world, each);
    }
}

#[test]
fn a_copy_that_an_admin_has_passed_over_does_not_count() {
    let mut world = World::with_database();
    world.report("n2", [copy("b", "data")]);
    let mut passed_over = world.volume("b");
    passed_over.displaced = true;
    world.write([update(passed_over)]);
    assert_accepts(&world, cron());
    assert_refuses(&world, on("n2", cron()), "volume data is on n1");
}
