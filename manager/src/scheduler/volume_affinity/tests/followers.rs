//! Tests of tasks that mount a name whose data has no record yet.

use std::collections::BTreeSet;

use swarm_proto::v1::MountType;

use super::*;

/// Creates the services, schedules all their tasks in one pass, and counts the nodes that get any.
fn nodes_after_one_pass(services: &[&str], replicas: u64, change: fn(&mut Service)) -> usize {
    let mut world = TestCluster::with_volumes(3);
    for name in services {
        world.service(name, replicas, change);
    }
    let set_all = |world: &mut TestCluster, availability| {
        for node in ["n0", "n1", "n2"] {
            world.set_availability(node, availability);
        }
    };
    set_all(&mut world, NodeAvailability::Pause);
    world.managers();
    set_all(&mut world, NodeAvailability::Active);
    let assignments = world.schedule().concat();
    world.write(assignments);
    let nodes = BTreeSet::from_iter(world.state.tasks().map(|it| it.node_id.as_str()));
    assert!(!nodes.contains(""), "a task has no node");
    nodes.len()
}

fn overlapping_directory(service: &mut Service) {
    let uploads = mount(service, "/srv/uploads");
    uploads.set_type(MountType::Bind);
    uploads.set_consistency(MountConsistency::Overlap);
}

#[test]
fn new_replicas_with_one_copy_get_one_node_in_one_pass() {
    let changes: [fn(&mut Service); 3] = [overlapping, overlapping_directory, |it| {
        mount(it, "data").read_only = true;
    }];
    for (number, change) in changes.into_iter().enumerate() {
        assert_eq!(nodes_after_one_pass(&["s"], 3, change), 1, "{number}");
    }
}

#[test]
fn new_replicas_with_shared_storage_or_a_copy_each_spread() {
    let changes: [fn(&mut Service); 4] = [
        |it| of_type("nfs")(it),
        |it| {
            overlapping_directory(it);
            container(it).mounts[0].shared = true;
        },
        |it| copy_each("data")(it),
        |it| mounts(&["data-{{.Task.Slot}}"])(it),
    ];
    for (number, change) in changes.into_iter().enumerate() {
        assert_eq!(nodes_after_one_pass(&["s"], 3, change), 3, "{number}");
    }
}

#[test]
fn services_outside_a_stack_get_one_node_for_their_new_volume_in_one_pass() {
    let services = ["app", "cron"];
    assert_eq!(nodes_after_one_pass(&services, 1, overlapping), 1);
    assert_eq!(nodes_after_one_pass(&services, 2, overlapping), 1);
    assert_eq!(
        nodes_after_one_pass(&services, 1, |it| of_type("nfs")(it)),
        2
    );
}

#[test]
fn a_follower_waits_for_the_node_of_the_first_task() {
    let mut world = TestCluster::with_volumes(2);
    world.service("app", 1, mounts(&["data"]));
    world.managers();
    world.set_availability("n0", NodeAvailability::Pause);
    world.service("cron", 1, mounts(&["data"]));
    assert_waits(&mut world, "cron", &["its volumes are on n0", "paused"]);
    world.set_availability("n0", NodeAvailability::Active);
    world.settle();
    assert_eq!(world.nodes_of("cron"), ["n0"]);
}
