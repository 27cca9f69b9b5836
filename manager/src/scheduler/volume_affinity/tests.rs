//! Tests of placement by volumes, with the real orchestrator and scheduler.

mod followers;
mod one_copy;

use std::time::Duration;

use swarm_proto::v1::service_mode::Mode;
use swarm_proto::v1::{
    MountConsistency, NodeAvailability, NodeState, ReplicatedJob, Service, ServiceMode,
    UpdateConfig, UpdateOrder, VolumeScope,
};
use swarm_proto::volume_record::SCOPE_LABEL;

use crate::scheduler::rebalance;
use crate::test_cluster::volumes::{copy_each, mount, mounts};
use crate::test_cluster::{TestCluster, container, global, placement};

/// Returns a cluster of three nodes, in which the service "db" runs on n1 with the volume "data".
fn with_db() -> TestCluster {
    let mut world = TestCluster::with_volumes(3);
    world.add_volume("data", "n1", VolumeScope::Local);
    world.service("db", 1, mounts(&["data"]));
    world.settle_volumes();
    assert_eq!(world.nodes_of("db"), ["n1"]);
    world
}

/// Removes the service "db" and creates it again with the ID "db2".
fn recreate(world: &mut TestCluster, constraints: &[&str]) {
    world.remove_service("db");
    world.settle();
    world.service("db2", 1, |service| {
        let spec = service.spec.as_mut().unwrap();
        spec.annotations.as_mut().unwrap().name = "db".to_owned();
        mount(service, "data");
        placement(service).constraints = constraints.iter().map(|&c| c.to_owned()).collect();
    });
    world.settle();
}

fn of_type(kind: &'static str) -> impl Fn(&mut Service) {
    move |service| mount(service, "v").volume_options = [("type".into(), kind.into())].into()
}

fn overlapping(service: &mut Service) {
    mount(service, "data").set_consistency(MountConsistency::Overlap);
}

#[track_caller]
fn assert_waits(world: &mut TestCluster, service: &str, fragments: &[&str]) {
    world.settle();
    let error = world.why_pending(service);
    assert!(fragments.iter().all(|part| error.contains(part)), "{error}");
}

#[test]
fn a_slot_waits_for_its_holder_until_its_volume_is_forgotten() {
    let mut world = with_db();
    world.set_availability("n1", NodeAvailability::Drain);
    let drained = "its volumes are on n1: no suitable node (1 node is drained)";
    assert_waits(&mut world, "db", &[drained, "swarm volume move data NODE"]);
    world.set_node_state("n1", NodeState::Down);
    assert_waits(
        &mut world,
        "db",
        &["1 node is down", "swarm volume restore"],
    );
    world.remove_node("n1");
    assert_waits(&mut world, "db", &["n1, which is no longer in the cluster"]);
    world.forget_volume("data", "n1");
    world.settle();
    assert_eq!(world.running("db").len(), 1);
}

#[test]
fn forgetting_a_volume_frees_its_slot_although_its_node_is_up() {
    let mut world = with_db();
    world.set_availability("n1", NodeAvailability::Drain);
    assert_waits(&mut world, "db", &["`swarm volume forget data --node n1`"]);
    world.forget_volume("data", "n1");
    world.settle();
    assert_eq!(world.running("db").len(), 1);
}

#[test]
fn a_slot_waits_for_a_missing_volume_and_follows_its_record() {
    let mut world = with_db();
    world.change_volume("data@n1", |volume| volume.missing = true);
    world.set_image("db", "v2");
    assert_waits(&mut world, "db", &["data is missing on n1", "volume adopt"]);
    world.change_volume("data@n1", |volume| {
        (volume.missing, volume.node_id) = (false, "n2".to_owned());
    });
    world.settle();
    assert_eq!(world.nodes_of("db"), ["n2"]);
}

#[test]
fn a_recreated_service_waits_for_its_volume_whatever_its_constraints() {
    let mut world = with_db();
    world.set_availability("n1", NodeAvailability::Pause);
    recreate(&mut world, &[]);
    assert_waits(&mut world, "db2", &["its volumes are on n1"]);

    let mut world = with_db();
    recreate(&mut world, &["node.id==n2"]);
    assert_waits(&mut world, "db2", &["its volumes are on n1", "not met"]);

    let mut world = with_db();
    world.change_service("db", |s| {
        placement(s).constraints = vec!["node.id==n2".into()]
    });
    assert_waits(&mut world, "db", &["its volumes are on n1", "not met"]);
}

#[test]
fn a_slot_with_one_restored_volume_is_not_sent_back_to_its_down_node() {
    let mut world = TestCluster::gathered(2, 1, &["data", "logs"]);
    let service = world.volume("data@n0").bindings[0].service_name.clone();
    world.set_node_state("n0", NodeState::Down);
    world.add_volume("data", "n1", VolumeScope::Local);
    let bindings = world.volume("data@n0").bindings;
    world.change_volume("data@n0", |lost| lost.bindings.clear());
    world.change_volume("data@n1", |restored| {
        restored.bindings = bindings;
        restored.details.get_or_insert_default().restored_from = "data@n0".to_owned();
    });
    world.settle_for(100);
    let advice = world.why_pending(&service);
    assert!(
        advice.contains("swarm volume forget") && !advice.contains("adopt"),
        "{advice}"
    );
}

#[test]
fn a_second_volume_elsewhere_blocks_a_slot() {
    for is_bound in [false, true] {
        let mut world = with_db();
        world.add_volume("logs", "n2", VolumeScope::Local);
        if is_bound {
            let bindings = world.volume("data@n1").bindings;
            world.change_volume("logs@n2", |volume| volume.bindings = bindings);
        }
        world.change_service("db", mounts(&["logs"]));
        let advice = ["different nodes", "move logs n1 --from n2"];
        assert_waits(&mut world, "db", &advice);
        // Either namesake would make that move fail.
        world.add_volume("data", "n2", VolumeScope::Local);
        let removal = "delete the data in data on n2, so first save what you need from there; then \
            run `swarm volume rm data --node n2`; then run `swarm volume move logs";
        assert_waits(&mut world, "db", &[removal]);
        world.add_volume("logs", "n1", VolumeScope::Local);
        if is_bound {
            let removals = [
                "run `swarm volume rm logs --node n1`",
                "run `swarm volume rm data --node n2`",
            ];
            assert_waits(&mut world, "db", &removals);
        } else {
            world.settle_for(100);
            assert_eq!(world.running("db")[0].named_volumes().count(), 2);
            assert_eq!(world.nodes_of("db"), ["n1"]);
        }
    }
}

#[test]
fn templated_names_survive_scaling_to_zero_without_history() {
    for name in ["data-{{.Task.Slot}}", "data-{{.Node.Hostname}}"] {
        let mut world = TestCluster::with_volumes(3);
        world.service("db", 3, mounts(&[name]));
        world.settle_volumes();
        let before = world.nodes_of("db");
        world.scale("db", 0);
        world.settle();
        assert!(world.tasks("db").is_empty());
        world.service("busy", 2, |_| {});
        world.settle();
        world.scale("db", 3);
        world.settle();
        assert_eq!(world.nodes_of("db"), before);
    }
}

#[test]
fn shared_and_ephemeral_volumes_tie_nothing_with_or_without_records() {
    for (kind, recorded) in [
        ("nfs", true),
        ("nfs", false),
        ("tmpfs", true),
        ("tmpfs", false),
    ] {
        let mut world = TestCluster::with_volumes(2);
        world.change_node("n0", |node| node.volumes_recorded = recorded);
        world.service("s", 1, of_type(kind));
        world.settle_volumes();
        assert_eq!(world.nodes_of("s"), ["n0"]);
        world.change_node("n0", |node| {
            let spec = node.spec.as_mut().unwrap();
            (spec.availability, spec.rolling_drain) = (NodeAvailability::Drain.into(), true);
        });
        world.settle();
        assert_eq!(world.nodes_of("s"), ["n1"]);
    }
}

#[test]
fn a_label_on_the_mount_frees_a_slot_unless_its_volume_is_a_plain_directory() {
    let mut world = with_db();
    world.change_service("db", |service| {
        container(service).mounts[0].volume_labels = [(SCOPE_LABEL.into(), "shared".into())].into();
    });
    world.set_node_state("n1", NodeState::Down);
    assert_waits(&mut world, "db", &["its volumes are on n1"]);
    world.change_volume("data@n1", |volume| {
        volume.details.as_mut().unwrap().options = [("o".into(), "bind".into())].into();
    });
    world.set_image("db", "v2");
    world.settle();
    assert_eq!(world.running("db").len(), 1);
}

#[test]
fn a_shared_volume_that_the_mount_does_not_define_needs_a_node_that_has_it() {
    let mut world = TestCluster::with_volumes(3);
    world.add_volume("nfs", "n1", VolumeScope::Shared);
    world.service("s", 2, mounts(&["nfs"]));
    world.settle_volumes();
    assert_eq!(world.nodes_of("s"), ["n1", "n1"]);
    world.scale("s", 1);
    world.set_node_state("n1", NodeState::Down);
    assert_waits(
        &mut world,
        "s",
        &["shared volume not found on 2 nodes", "volume nfs"],
    );
    world.add_volume("nfs", "n2", VolumeScope::Shared);
    world.settle();
    assert_eq!(world.nodes_of("s"), ["n2"]);
}

#[test]
fn a_holder_gets_every_replica_and_every_task_of_a_job() {
    let mut world = with_db();
    world.service("job", 0, |service| {
        mount(service, "data");
        let job = ReplicatedJob {
            max_concurrent: Some(3),
            total_completions: Some(3),
        };
        let mode = Some(Mode::ReplicatedJob(job));
        service.spec.as_mut().unwrap().mode = Some(ServiceMode { mode });
        service.begin_run(None, None);
    });
    world.settle();
    assert_eq!(world.nodes_of("job"), ["n1"; 3]);
    world.service("web", 3, overlapping);
    world.settle();
    assert_eq!(world.nodes_of("web"), ["n1"; 3]);
}

#[test]
fn a_holder_attracts_each_replica_for_which_it_has_a_volume_of_its_own() {
    let mut world = TestCluster::with_volumes(3);
    for name in ["shard-1", "shard-2"] {
        world.add_volume(name, "n2", VolumeScope::Local);
    }
    world.service("s", 3, mounts(&["shard-{{.Task.Slot}}"]));
    world.settle();
    assert_eq!(world.nodes_of("s"), ["n2", "n2", "n0"]);
}

#[test]
fn the_first_replica_with_a_copy_each_prefers_the_original_one() {
    let mut world = TestCluster::with_volumes(4);
    for node in ["n1", "n2", "n3"] {
        world.add_volume("data", node, VolumeScope::Local);
    }
    world.change_volume("data@n1", |volume| {
        volume.created_beside = vec!["n3".into()]
    });
    world.change_volume("data@n2", |volume| volume.missing = true);
    world.service("s", 2, copy_each("data"));
    world.settle();
    assert_eq!(world.nodes_of("s"), ["n3", "n1"]);
}

#[test]
fn services_that_are_deployed_together_share_their_new_volume() {
    let mut world = TestCluster::with_volumes(3);
    world.service("backup", 1, mounts(&["data"]));
    world.service("db", 1, |service| {
        mount(service, "data");
        placement(service).constraints = vec!["node.id==n2".into()];
    });
    world.settle();
    assert_eq!(world.nodes_of("backup"), ["n2"]);
}

#[test]
fn a_start_first_update_stays_on_the_node_even_before_the_volume_is_recorded() {
    let mut world = TestCluster::with_volumes(3);
    world.service("db", 1, |service| {
        mount(service, "data").set_consistency(MountConsistency::Overlap);
        service.spec.as_mut().unwrap().update = Some(UpdateConfig {
            order: UpdateOrder::StartFirst.into(),
            ..UpdateConfig::default()
        });
    });
    world.settle();
    for image in ["v2", "v3"] {
        world.set_image("db", image);
        world.managers();
        while world.agents() {
            world.managers();
            assert!(!world.running("db").is_empty());
        }
        world.settle_volumes();
        assert_eq!(world.nodes_of("db"), ["n0"]);
    }
}

#[test]
fn a_global_task_waits_only_on_the_node_whose_volume_is_missing() {
    let mut world = TestCluster::with_volumes(2);
    world.service("g", 0, |service| {
        mount(service, "data");
        service.spec.as_mut().unwrap().mode = global();
    });
    world.settle_volumes();
    world.change_volume("data@n1", |volume| volume.missing = true);
    for task in world.running("g") {
        world.report(&task.id, swarm_proto::v1::TaskState::Failed);
    }
    world.settle_for(100);
    assert_eq!(world.nodes_of("g"), ["n0"]);
    assert_waits(&mut world, "g", &["data is missing on n1"]);
}

#[test]
fn rebalancing_moves_tasks_only_if_no_data_stays_behind() {
    let moves = |change: &dyn Fn(&mut Service)| {
        let mut world = TestCluster::with_volumes(2);
        world.set_availability("n1", NodeAvailability::Pause);
        world.service("s", 4, change);
        world.settle_volumes();
        world.set_availability("n1", NodeAvailability::Active);
        rebalance::plan(world.state(), 10, Duration::ZERO).len()
    };
    assert_eq!([moves(&of_type("nfs")), moves(&of_type("tmpfs"))], [2, 2]);
    assert_eq!([moves(&mounts(&["data"])), moves(&mounts(&[""]))], [0, 0]);
}

#[test]
fn an_anonymous_volume_attracts_a_slot_that_names_it() {
    let mut world = TestCluster::with_volumes(3);
    world.add_volume("0a1b", "n2", VolumeScope::Ephemeral);
    world.change_volume("0a1b@n2", |volume| {
        volume.details.as_mut().unwrap().anonymous = true
    });
    world.service("db", 1, mounts(&["0a1b"]));
    world.settle();
    assert_eq!(world.nodes_of("db"), ["n2"]);
}

#[test]
fn an_imported_slot_starts_only_on_the_node_that_its_label_names() {
    let mut world = TestCluster::with_volumes(3);
    for node in ["n1", "n2"] {
        world.add_volume("data", node, VolumeScope::Local);
    }
    world.set_availability("n2", NodeAvailability::Pause);
    world.service("db", 1, |service| {
        mount(service, "data");
        let annotations = service.spec.as_mut().unwrap().annotations.as_mut().unwrap();
        let (key, nodes) = (super::slot_nodes::SLOT_NODES, "x,1=n2");
        annotations.labels.insert(key.to_owned(), nodes.to_owned());
    });
    assert_waits(&mut world, "db", &["its volumes are on n2"]);
    world.set_availability("n2", NodeAvailability::Active);
    world.settle_volumes();
    assert_eq!(world.nodes_of("db"), ["n2"]);
}

#[test]
fn a_renamed_service_waits_for_the_node_with_its_data_even_if_it_excludes_that() {
    let mut world = with_db();
    world.set_node_state("n1", NodeState::Down);
    world.remove_service("db");
    world.service("renamed", 1, mounts(&["data"]));
    assert_waits(
        &mut world,
        "renamed",
        &["its volumes are on n1", "swarm volume forget data"],
    );
    world.service("apart", 1, |service| {
        mount(service, "data");
        placement(service).constraints = vec!["node.id==n2".into()];
    });
    world.set_node_state("n1", NodeState::Ready);
    assert_waits(&mut world, "apart", &["its volumes are on n1", "not met"]);
    assert_eq!(world.nodes_of("renamed"), ["n1"]);
}

#[test]
fn each_slot_of_a_renamed_service_gets_the_data_of_its_number() {
    let mut world = TestCluster::with_volumes(3);
    world.add_volume("data", "n2", VolumeScope::Local);
    world.service("db", 3, copy_each("data"));
    world.settle_volumes();
    let before = world.nodes_of("db");
    world.remove_service("db");
    world.service("renamed", 3, copy_each("data"));
    world.settle();
    assert_eq!(world.nodes_of("renamed"), before);
}

#[test]
fn a_slot_that_has_adopted_one_of_two_diverged_volumes_is_offered_the_other() {
    let mut world = TestCluster::with_volumes(2);
    world.add_volume("data", "n1", VolumeScope::Local);
    world.service("db", 1, mounts(&["data", "wal"]));
    world.settle_volumes();
    for name in ["data", "wal"] {
        world.add_volume(name, "n0", VolumeScope::Local);
        for node in ["n0", "n1"] {
            world.change_volume(&format!("{name}@{node}"), |it| {
                it.details.get_or_insert_default().created_at = Some(Default::default());
            });
        }
    }
    let slots = world.volume("data@n1").bindings;
    world.change_volume("data@n1", |it| it.bindings.clear());
    world.change_volume("data@n0", |it| it.bindings.clone_from(&slots));
    world.set_image("db", "v2");
    let offers = [
        "`swarm volume adopt wal n0 --from n1`",
        "`swarm volume adopt data n1 --from n0`",
    ];
    assert_waits(&mut world, "db", &offers);
}

#[test]
fn a_slot_that_has_adopted_a_diverged_volume_is_told_how_its_other_data_follows() {
    let mut world = TestCluster::with_volumes(2);
    world.add_volume("data", "n1", VolumeScope::Local);
    world.service("db", 1, mounts(&["data", "logs"]));
    world.settle_volumes();
    world.add_volume("data", "n0", VolumeScope::Local);
    for node in ["n0", "n1"] {
        world.change_volume(&format!("data@{node}"), |it| {
            it.details.get_or_insert_default().created_at = Some(Default::default());
        });
    }
    let slots = world.volume("data@n1").bindings;
    world.change_volume("data@n1", |it| it.bindings.clear());
    world.change_volume("data@n0", |it| it.bindings.clone_from(&slots));
    world.set_image("db", "v2");
    let offers = [
        "`swarm volume move ",
        "`swarm volume adopt data n1 --from n0`",
    ];
    assert_waits(&mut world, "db", &offers);
}

#[test]
fn a_slot_with_one_restored_volume_is_advised_to_restore_the_other() {
    let mut world = TestCluster::with_volumes(2);
    world.add_volume("data", "n1", VolumeScope::Local);
    world.service("db", 1, mounts(&["data", "wal"]));
    world.settle_volumes();
    world.set_node_state("n1", NodeState::Down);
    world.change_volume("data@n1", |it| it.node_id = "n0".to_owned());
    world.change_volume("wal@n1", |it| {
        it.last_backup.get_or_insert_default().time = Some(Default::default());
    });
    world.set_image("db", "v2");
    assert_waits(
        &mut world,
        "db",
        &["restore the backup of wal", "swarm node restore n1"],
    );
}
