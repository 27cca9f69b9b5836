//! Tests of placement by shared data, with the real orchestrator and scheduler.

use swarm_proto::defaults::STACK_LABEL;
use swarm_proto::v1::{
    Dependency, Mount, MountType, NodeAvailability, NodeState, ReplicatedJob, Resources, Service,
    ServiceMode, VolumeScope, service_mode,
};

use super::warnings::of_deployment;
use crate::test_cluster::volumes::mount;
use crate::test_cluster::{TestCluster, container, placement, task_spec};

/// Adds a sole replica to the stack "s". Each word of `line` after its name is a volume, a path with an
/// optional ":ro", a constraint, "^DEPENDENCY", "xREPLICAS", "apart" for one replica per node, "job" or
/// "+RESERVED_BYTES".
fn add(world: &mut TestCluster, line: &str) {
    let (name, words) = line.split_once(' ').unwrap();
    world.service(name, 1, |service| {
        let spec = service.spec.as_mut().unwrap();
        spec.annotations
            .as_mut()
            .unwrap()
            .labels
            .insert(STACK_LABEL.into(), "s".into());
        words.split(' ').for_each(|word| apply(service, word));
    });
}

fn apply(service: &mut Service, word: &str) {
    let spec = service.spec.as_mut().unwrap();
    match word.split_at(1) {
        ("^", other) => spec.depends_on.push(Dependency {
            service: other.to_owned(),
            ..Dependency::default()
        }),
        ("x", count) => spec.replicate(count.parse().unwrap(), None),
        ("+", bytes) => {
            let resources = task_spec(service).resources.get_or_insert_default();
            resources.reservations = Some(memory(bytes.parse().unwrap()));
        }
        ("/", _) => {
            container(service).mounts.push(Mount {
                r#type: MountType::Bind.into(),
                source: word.trim_end_matches(":ro").to_owned(),
                target: word.trim_end_matches(":ro").to_owned(),
                read_only: word.ends_with(":ro"),
                ..Mount::default()
            });
        }
        _ if word == "job" => {
            let mode = Some(service_mode::Mode::ReplicatedJob(ReplicatedJob::default()));
            spec.mode = Some(ServiceMode { mode });
            spec.schedule = Some(Default::default());
        }
        _ if word == "apart" => placement(service).max_replicas = 1,
        _ if word.contains('=') => placement(service).constraints.push(format!("node.{word}")),
        _ => mount(service, word.trim_end_matches(":ro")).read_only = word.ends_with(":ro"),
    }
}

fn memory(memory_bytes: i64) -> Resources {
    Resources {
        memory_bytes,
        ..Resources::default()
    }
}

fn set_memory(world: &mut TestCluster, node: &str, bytes: i64) {
    world.change_node(node, |it| {
        it.description.get_or_insert_default().resources = Some(memory(bytes));
    });
}

/// Deploys the services, and returns the deployment's warnings.
fn deploy(world: &mut TestCluster, lines: &[&str]) -> String {
    let before = world.state().clone();
    lines.iter().for_each(|line| add(world, line));
    let warnings = of_deployment(&before, world.state(), "s");
    world.settle_volumes();
    warnings.join("\n")
}

fn deployed(lines: &[&str]) -> TestCluster {
    let mut world = TestCluster::with_volumes(3);
    assert_eq!(deploy(&mut world, lines), "");
    world
}

/// Returns the nodes of the services, which `names` separates by spaces.
fn nodes(world: &TestCluster, names: &str) -> String {
    Vec::from_iter(names.split(' ').map(|it| world.nodes_of(it).join(","))).join(" ")
}

#[test]
fn services_that_new_data_connects_start_on_one_node() {
    let cases: [(&[&str], &str); 10] = [
        (
            &["a media", "b certs", "c ^a media:ro certs:ro"],
            "n0 n0 n0",
        ),
        (&["a one", "b ^a one two", "c two id==n2"], "n2 n2 n2"),
        (
            &["a one id!=n0", "b ^a one two", "c ^b two id!=n1"],
            "n2 n2 n2",
        ),
        (
            &["a /srv/a", "b /srv/b", "c ^a /srv/a:ro /srv/b/:ro"],
            "n0 n0 n0",
        ),
        (
            &["a /srv/a:ro", "b ^a /srv/a", "c /srv:ro id==n1"],
            "n1 n1 n1",
        ),
        (
            &["a x2 apart media", "b certs", "c ^a media certs id==n2"],
            "n2,n0 n2 n2",
        ),
        (
            &["a x2 media:ro", "b certs", "c ^a media certs id==n2"],
            "n2,n2 n2 n2",
        ),
        (
            &["a x2 d{{.Task.Slot}}", "b ^a d2 id==n2", "c ^a d1 id==n1"],
            "n1,n2 n2 n1",
        ),
        // These share no data.
        (&["a one", "b two", "c ^a three"], "n0 n1 n2"),
        (
            &[
                "a /etc/ssl /srv:ro",
                "b /etc/ssl /srv:ro /a.yml",
                "c /a.yml",
            ],
            "n0 n1 n2",
        ),
    ];
    for (lines, expected) in cases {
        assert_eq!(nodes(&deployed(lines), "a b c"), expected, "{lines:?}");
    }
}

#[test]
fn the_first_placement_leaves_room_for_the_others() {
    let mut world = TestCluster::with_volumes(3);
    for (node, bytes) in [("n0", 150), ("n1", 250), ("n2", 150)] {
        set_memory(&mut world, node, bytes);
    }
    deploy(&mut world, &["a data +100", "b ^a data +100"]);
    assert_eq!(nodes(&world, "a b"), "n1 n1");
}

#[test]
fn the_first_placement_waits_for_the_only_node_that_suits_all() {
    let mut world = TestCluster::with_volumes(2);
    world.set_availability("n1", NodeAvailability::Pause);
    deploy(&mut world, &["a data", "b ^a data id==n1"]);
    let why = world.why_pending("a");
    assert!(
        why.contains("1 node is paused") && why.contains("(b)"),
        "{why}"
    );
    world.remove_service("b");
    world.settle();
    assert_eq!(nodes(&world, "a"), "n0");
}

#[test]
fn a_sole_replica_waits_for_the_node_with_its_stacks_data() {
    type Change = fn(&mut TestCluster);
    let cases: [(Change, &str); 3] = [
        (|it| set_memory(it, "n0", 50), "insufficient memory"),
        (
            |it| it.set_availability("n0", NodeAvailability::Pause),
            "paused",
        ),
        (|it| it.set_node_state("n0", NodeState::Down), "down"),
    ];
    for (close, cause) in cases {
        for added in [&["b data +100"][..], &["b new +100", "c ^b new data"]] {
            let mut world = TestCluster::with_volumes(2);
            set_memory(&mut world, "n1", 1000);
            deploy(&mut world, &["a data id==n0"]);
            close(&mut world);
            deploy(&mut world, added);
            let why = world.why_pending("b");
            assert!(
                why.starts_with("its volumes are on n0") && why.contains(cause),
                "{why}"
            );
            set_memory(&mut world, "n0", 1000);
            world.set_availability("n0", NodeAvailability::Active);
            world.set_node_state("n0", NodeState::Ready);
            world.settle();
            assert_eq!(nodes(&world, "b"), "n0");
        }
    }
}

#[test]
fn a_sole_replica_waits_for_a_volume_without_a_record_but_not_for_a_forgotten_one() {
    let mut world = TestCluster::with_volumes(2);
    add(&mut world, "a data");
    world.managers();
    world.set_availability("n0", NodeAvailability::Pause);
    add(&mut world, "b data");
    world.settle_volumes();
    assert!(world.why_pending("b").contains("with data of service a"));
    world.forget_volume("data", "n0");
    world.settle();
    assert_eq!(nodes(&world, "b"), "n1");
}

#[test]
fn constraints_that_forbid_one_copy_are_named_once_and_followed_only_for_a_directory() {
    let mut world = TestCluster::with_volumes(3);
    let warning = deploy(&mut world, &["a /srv/a id==n1", "b ^a /srv/a id==n2"]);
    assert!(
        warning.starts_with("services a, b share /srv/a, but no node"),
        "{warning}"
    );
    assert_eq!(nodes(&world, "a b"), "n1 n2");
    assert_eq!(deploy(&mut world, &["c other"]), "");

    let mut world = deployed(&["a data"]);
    let warning = deploy(&mut world, &["b data id==n2"]);
    assert!(
        warning.contains("not all of them may run on n0"),
        "{warning}"
    );
    assert!(world.why_pending("b").starts_with("its volumes are on n0"));
}

#[test]
fn a_slot_that_joins_volumes_on_different_nodes_waits_for_their_move() {
    let advice = "(certs on n1, media on n0): run `swarm volume move media n1 --from n0`";
    let mut world = deployed(&["a media", "b certs"]);
    deploy(&mut world, &["c certs media"]);
    assert!(world.why_pending("c").ends_with(advice));

    // The old task serves meanwhile.
    let mut world = deployed(&["a media", "b certs"]);
    world.change_service("b", |it| apply(it, "media"));
    world.settle_for(100);
    assert!(world.why_pending("b").ends_with(advice));
    assert_eq!(nodes(&world, "b"), "n1");
}

#[test]
fn a_deployment_names_the_slot_that_joins_volumes_on_different_nodes() {
    let mut world = deployed(&["a media", "b certs"]);
    let warning = deploy(&mut world, &["c certs media"]);
    let advice = "run `swarm volume move media n1 --from n0`";
    assert!(warning.ends_with(advice), "{warning}");
}

#[test]
fn directories_on_different_nodes_are_left_behind_only_by_a_constraint() {
    let mut world = deployed(&["a /srv/a", "b /srv/b"]);
    world.add_copy("/srv/a", "n0", "a", 1);
    world.add_copy("/srv/b", "n1", "b", 1);
    let warning = deploy(&mut world, &["c /srv:ro"]);
    let advice = "without the data of /srv/b instead, add the constraint `node.hostname==n0`";
    assert!(
        warning.contains("/srv/b cannot move") && warning.ends_with(advice),
        "{warning}"
    );
    assert_eq!(nodes(&world, "c"), "");
    world.change_service("c", |it| apply(it, "id==n0"));
    world.settle_for(100);
    assert_eq!(nodes(&world, "c"), "n0");
}

#[test]
fn a_hook_and_a_scheduled_job_count_before_their_services_have_tasks() {
    let mut world = TestCluster::with_volumes(3);
    add(&mut world, "a data");
    add(&mut world, "b ^a data dumps");
    add(&mut world, "c dumps id==n2 job");
    world.change_service("a", |it| task_spec(it).pre_start.push(Default::default()));
    world.settle();
    let hooks = world.state().one_offs_of_service("a");
    assert_eq!(Vec::from_iter(hooks.map(|it| &*it.node_id)), ["n2"]);
}

#[test]
fn any_replicas_copy_will_do_and_a_slot_keeps_the_copy_that_it_has() {
    let mut world = deployed(&["a x3 apart media", "b certs id==n2"]);
    assert_eq!(deploy(&mut world, &["c media certs"]), "");
    assert_eq!(nodes(&world, "c"), "n2");

    let mut world = deployed(&["a data"]);
    world.add_copy("data", "n2", "b", 1);
    deploy(&mut world, &["b data id==n2"]);
    world.change_service("b", |it| placement(it).constraints.clear());
    world.set_image("b", "v2");
    world.settle_for(100);
    assert_eq!(container_images(&world, "b"), ["v2"]);
    assert_eq!(nodes(&world, "a b"), "n0 n2");
}

fn container_images(world: &TestCluster, service: &str) -> Vec<String> {
    let tasks = world.running(service).into_iter();
    tasks
        .map(|it| it.container().unwrap().image.clone())
        .collect()
}

#[test]
fn shared_storage_connects_no_services() {
    let mut world = TestCluster::with_volumes(2);
    for node in ["n0", "n1"] {
        world.add_volume("nfs", node, VolumeScope::Shared);
    }
    assert_eq!(deploy(&mut world, &["a nfs id==n0", "b nfs id==n1"]), "");
}

/// Marks the volume as used until now, and removes the service.
fn leave(world: &mut TestCluster, service: &str, volumes: &[&str]) {
    world.pass_time(60);
    let now = swarm_proto::time::timestamp(world.now);
    for id in volumes {
        world.change_volume(id, |it| {
            it.details.as_mut().unwrap().last_used_at = Some(now)
        });
    }
    world.remove_service(service);
}

#[test]
fn renamed_replicas_keep_their_copies_beside_a_sidecar() {
    let mut world = TestCluster::with_volumes(3);
    world.add_volume("data", "n2", VolumeScope::Local);
    deploy(&mut world, &["db x3 apart data"]);
    deploy(&mut world, &["sidecar data:ro id==n0"]);
    assert_eq!(nodes(&world, "db"), "n2,n0,n1");
    leave(&mut world, "db", &[]);
    deploy(&mut world, &["cache x3 apart data"]);
    assert_eq!(nodes(&world, "cache"), "n2,n0,n1");
}

#[test]
fn renamed_replicas_keep_their_copies_beside_a_sidecar_that_is_renamed_too() {
    for is_pruned in [true, false] {
        let mut world = TestCluster::with_volumes(3);
        world.add_volume("data", "n2", VolumeScope::Local);
        deploy(&mut world, &["db x3 apart data"]);
        deploy(&mut world, &["sidecar data:ro id==n0"]);
        assert_eq!(nodes(&world, "db"), "n2,n0,n1");
        // The sidecar's only slot has read the oldest copy, which is that of slot 2.
        world.change_volume("data@n0", |it| it.created_beside.clear());
        for id in ["data@n1", "data@n2"] {
            world.change_volume(id, |it| it.created_beside = vec!["n0".into()]);
        }
        leave(&mut world, "sidecar", &["data@n0", "data@n1", "data@n2"]);
        if is_pruned {
            leave(&mut world, "db", &[]);
        }
        deploy(&mut world, &["cache x3 apart data"]);
        assert_eq!(nodes(&world, "cache"), "n2,n0,n1", "{is_pruned}");
    }
}

#[test]
fn a_new_service_does_not_choose_between_a_left_copy_and_a_running_one() {
    for (mount, seconds) in [("data", 0), ("data:ro", 0), ("data", 7200)] {
        let mut world = deployed(&["old data"]);
        world.add_copy("data", "n2", "db", 1);
        deploy(&mut world, &["db data id==n2"]);
        leave(&mut world, "old", &["data@n0"]);
        world.pass_time(seconds);
        deploy(&mut world, &[&format!("new {mount}")]);
        let why = world.why_pending("new");
        assert!(why.contains("separate copies on n0, n2"), "{why}");
    }
}
