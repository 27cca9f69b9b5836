//! Tests of slots that are new to a name whose data has a record.

use swarm_proto::v1::MountType;

use super::*;
use crate::scheduler::volume_affinity::{Affinity, affinity, next_task};

/// Returns the node of the slot, why it waits, or "anywhere".
fn place(world: &TestCluster, service: &str, slot: u64) -> String {
    let task = next_task(world.state.service(service).unwrap(), slot);
    match affinity(world.state(), &task) {
        Affinity::Node(holder) => holder.node.id.clone(),
        Affinity::Waits(why) => why.message,
        Affinity::Free | Affinity::Shared(_) => "anywhere".to_owned(),
    }
}

fn reading(service: &mut Service) {
    mount(service, "data").read_only = true;
}

fn directory(service: &mut Service) {
    mount(service, "/srv/db").set_type(MountType::Bind);
}

#[test]
fn a_newcomer_outside_a_stack_waits_for_the_only_copy() {
    let changes: [fn(&mut Service); 3] = [|it| mounts(&["data"])(it), reading, overlapping];
    for change in changes {
        let mut world = with_db();
        world.set_availability("n1", NodeAvailability::Pause);
        world.service("cron", 1, change);
        assert_waits(&mut world, "cron", &["its volumes are on n1", "paused"]);
        world.set_availability("n1", NodeAvailability::Active);
        world.settle();
        assert_eq!(world.nodes_of("cron"), ["n1"]);
    }
}

#[test]
fn a_newcomer_waits_among_several_copies_until_its_constraints_choose_one() {
    for (constraint, expected) in [
        ("node.id==n1", "n1"),
        ("node.id!=n1", "n2"),
        ("node.id!=n0", "volume data has separate copies on n1, n2"),
        ("node.id==n0", "volume data has separate copies on n1, n2"),
    ] {
        let mut world = with_db();
        world.add_volume("data", "n2", VolumeScope::Local);
        world.service("backup", 1, mounts(&["data"]));
        assert_waits(&mut world, "backup", &["separate copies on n1, n2"]);
        world.change_service("backup", |it| {
            placement(it).constraints = vec![constraint.into()];
        });
        let found = place(&world, "backup", 1);
        assert!(found.starts_with(expected), "{constraint}: {found}");
        assert_eq!(place(&world, "db", 1), "n1");
    }
}

#[test]
fn a_name_with_one_copy_decides_among_the_copies_of_another() {
    for names in [["data", "logs"], ["logs", "data"]] {
        let mut world = with_db();
        for name in names {
            world.add_volume(name, "n2", VolumeScope::Local);
        }
        world.service("backup", 1, mounts(&names));
        assert_eq!(place(&world, "backup", 1), "n2");
    }
}

#[test]
fn a_second_replica_waits_unless_the_spec_says_what_it_gets() {
    type Change = fn(&mut Service);
    let cases: [(Change, &str); 5] = [
        (|_| {}, "several replicas would write to data"),
        (|it| container(it).mounts[0].read_only = true, "n1"),
        (
            |it| container(it).mounts[0].set_consistency(MountConsistency::Overlap),
            "n1",
        ),
        (|it| placement(it).max_replicas = 1, "anywhere"),
        (
            |it| container(it).mounts[0].source.push_str("-{{.Task.Slot}}"),
            "anywhere",
        ),
    ];
    for (change, expected) in cases {
        let mut world = with_db();
        world.scale("db", 2);
        world.change_service("db", change);
        let found = place(&world, "db", 2);
        assert!(found.starts_with(expected), "{expected}: {found}");
    }
}

#[test]
fn a_directory_is_one_copy_only_within_its_service() {
    let mut world = TestCluster::with_volumes(3);
    world.service("db", 2, directory);
    world.add_copy("/srv/db", "n1", "db", 1);
    assert!(place(&world, "db", 2).starts_with("several replicas would write to /srv/db"));
    world.change_service("db", |it| {
        container(it).mounts[0].set_consistency(MountConsistency::Overlap);
    });
    assert_eq!(place(&world, "db", 2), "n1");
    world.service("unrelated", 1, directory);
    assert_eq!(place(&world, "unrelated", 1), "anywhere");
}

#[test]
fn replicas_keep_their_separate_copies_also_when_their_service_is_created_again() {
    let mut world = TestCluster::with_volumes(3);
    world.add_copy("data", "n2", "db", 1);
    world.add_copy("data", "n0", "db", 2);
    for id in ["db", "db2"] {
        world.service(id, 2, |service| {
            let spec = service.spec.as_mut().unwrap();
            spec.annotations.as_mut().unwrap().name = "db".to_owned();
            mount(service, "data");
        });
        world.settle();
        assert_eq!(world.nodes_of(id), ["n2", "n0"]);
        assert!(place(&world, id, 3).starts_with("several replicas"));
        world.remove_service(id);
        world.settle();
    }
}

#[test]
fn a_global_service_gets_no_empty_copy_of_what_another_service_writes() {
    for (is_written, expected) in [(true, &["n1"][..]), (false, &["n0", "n1", "n2"])] {
        let mut world = with_db();
        world.change_service("db", |it| container(it).mounts[0].read_only = !is_written);
        world.service("g", 0, |service| {
            reading(service);
            service.spec.as_mut().unwrap().mode = global();
        });
        world.settle_for(100);
        assert_eq!(world.nodes_of("g"), expected);
        let errors = world.tasks("g").into_iter().filter_map(|it| it.status);
        let waiting = errors.filter(|it| it.err.contains("has the data of service db"));
        assert_eq!(waiting.count(), 3 - expected.len());
    }
}

#[test]
fn replicas_with_a_copy_each_get_no_empty_copy_of_what_another_service_writes() {
    let mut world = with_db();
    world.service("web", 2, copy_each("data"));
    assert_waits(&mut world, "web", &["its volumes are on n1"]);
    assert_eq!(world.nodes_of("web"), ["n1"]);
}
