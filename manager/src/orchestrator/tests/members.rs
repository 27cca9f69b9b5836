//! Tests of replicas and services with their own data, which must keep their majority.

use swarm_proto::defaults::STACK_LABEL;
use swarm_proto::task_model::is_serving;
use swarm_proto::v1::{
    Dependency, NodeState, PortProtocol, Ports, RunVerdict, Service, SilenceAction, StackRevision,
    TaskState, UpdateConfig, UpdateStatus,
};
use swarm_store::testing;

use crate::orchestrator::admission::lasting_absence;
use crate::orchestrator::view::on_lost_node;
use crate::test_cluster::volumes::mounts;
use crate::test_cluster::{BAD_IMAGE, TestCluster, container, placement, task_spec};
use crate::volumes::siblings::siblings;
use crate::volumes::spread::gathered_with_siblings;

const MONGOS: [&str; 3] = ["m1", "m2", "m3"];

fn in_stack(volumes: &[&str]) -> impl FnOnce(&mut Service) {
    move |service| {
        mounts(volumes)(service);
        container(service).image = "mongo:1".to_owned();
        let annotations = service.spec.as_mut().unwrap().annotations.as_mut().unwrap();
        annotations.labels.insert(STACK_LABEL.into(), "s".into());
    }
}

/// Returns a cluster with three members on three nodes, as one service or as [`MONGOS`].
fn members(services: &[&str]) -> TestCluster {
    let mut world = TestCluster::with_volumes(3);
    for name in services {
        let volume = format!("{name}-{{{{.Task.Slot}}}}");
        world.service(name, 3 / services.len() as u64, in_stack(&[&volume]));
    }
    world.settle_volumes();
    world.pass_time(60);
    world
}

fn serving(world: &TestCluster) -> usize {
    let (state, tasks) = (world.state(), world.state().tasks());
    tasks
        .filter(|it| is_serving(it) && !on_lost_node(state, it))
        .count()
}

/// Settles, and returns the least number of members that served meanwhile.
fn least_serving(world: &mut TestCluster) -> usize {
    let mut least = usize::MAX;
    loop {
        world.managers();
        least = least.min(serving(world));
        if !world.agents() {
            return least;
        }
    }
}

fn updated(world: &TestCluster, image: &str) -> usize {
    let tasks = world.state().tasks().filter(|it| is_serving(it));
    tasks
        .filter(|it| it.container().unwrap().image == image)
        .count()
}

fn status(world: &TestCluster, service: &str) -> UpdateStatus {
    let service = world.state().service(service).unwrap();
    service.update_status.clone().unwrap()
}

#[test]
fn members_take_turns() {
    for services in [&["db"][..], &MONGOS] {
        let mut world = members(services);
        services
            .iter()
            .for_each(|it| world.set_image(it, "mongo:2"));
        assert_eq!(least_serving(&mut world), 2);
        assert_eq!(updated(&world, "mongo:2"), 3);
    }
}

#[test]
fn an_update_waits_for_a_member_on_a_down_node_and_resumes_by_itself() {
    for (services, absent) in [(&["db"][..], "db.3"), (&MONGOS, "m3.1")] {
        let mut world = members(services);
        world.set_node_state("n2", NodeState::Down);
        services
            .iter()
            .for_each(|it| world.set_image(it, "mongo:2"));
        assert_eq!(least_serving(&mut world), 2);
        let waiting = status(&world, services[0]);
        let expected = format!("while {absent} is on a node that is down");
        assert!(
            waiting.blocked && waiting.message.contains(&expected),
            "{waiting:?}"
        );
        for (seconds, verdict) in [(29, RunVerdict::Undecided), (1, RunVerdict::Fails)] {
            world.settle_for(seconds);
            assert_eq!(world.assess(services[0]).verdict(), verdict);
        }
        assert_eq!(updated(&world, "mongo:2"), 0);
        world.set_node_state("n2", NodeState::Ready);
        world.pass_time(3);
        assert_eq!(least_serving(&mut world), 2);
        world.settle_for(60);
        assert_eq!(updated(&world, "mongo:2"), 3);
        let done = status(&world, services[0]);
        assert!(!done.blocked && done.completed_at.is_some(), "{done:?}");
    }
}

#[test]
fn a_higher_parallelism_overrides_the_wait() {
    let mut world = members(&["db"]);
    world.set_node_state("n2", NodeState::Down);
    world.set_image("db", "mongo:2");
    world.settle_for(60);
    world.change_service("db", |service| {
        service.spec.as_mut().unwrap().update = Some(UpdateConfig {
            parallelism: 2,
            ..UpdateConfig::default()
        });
    });
    assert_eq!(least_serving(&mut world), 1);
    assert_eq!(updated(&world, "mongo:2"), 2);
}

#[test]
fn a_broken_release_stops_one_sibling_and_its_repair_gets_through() {
    let mut world = members(&MONGOS);
    let set_image = |world: &mut TestCluster, image| {
        MONGOS.iter().for_each(|it| world.set_image(it, image));
    };
    set_image(&mut world, BAD_IMAGE);
    world.settle_for(120);
    assert_eq!(serving(&world), 2);
    set_image(&mut world, "mongo:2");
    assert_eq!(least_serving(&mut world), 2);
    world.settle_for(120);
    assert_eq!(updated(&world, "mongo:2"), 3);
}

#[test]
fn members_that_do_not_serve_are_replaced_together() {
    let mut world = TestCluster::with_volumes(3);
    world.service("db", 3, in_stack(&["data{{.Task.Slot}}"]));
    world.managers();
    for task in world.tasks("db") {
        world.report(&task.id, TaskState::Starting);
    }
    world.set_image("db", "mongo:2");
    world.managers();
    assert_eq!(world.tasks("db").len(), 6);
}

#[test]
fn two_members_and_stateless_replicas_do_not_wait_for_a_down_node() {
    let mut world = TestCluster::with_volumes(2);
    world.service("db", 2, mounts(&["data{{.Task.Slot}}"]));
    world.service("web", 3, |it| placement(it).max_replicas = 2);
    world.settle_volumes();
    world.set_node_state("n1", NodeState::Down);
    world.settle_for(60);
    ["db", "web"]
        .iter()
        .for_each(|it| world.set_image(it, "v2"));
    world.settle_for(60);
    assert_eq!(updated(&world, "v2"), 3);
}

#[test]
fn siblings_have_the_same_image_and_stack_and_other_data() {
    let mut world = TestCluster::with_volumes(1);
    world.service("a", 1, in_stack(&["a", "keys"]));
    world.service("b", 1, in_stack(&["b", "keys"]));
    world.set_image("b", "docker.io/library/mongo:2");
    world.service("backup", 1, in_stack(&["a"]));
    world.service("client", 1, in_stack(&[]));
    world.service("redis", 1, in_stack(&["redis"]));
    world.set_image("redis", "redis:1");
    world.service("stranger", 1, mounts(&["stranger"]));
    world.set_image("stranger", "mongo:1");
    let found = siblings(world.state(), world.state().service("a").unwrap());
    assert!(found.iter().map(|it| it.name()).eq(["b"]));
}

#[test]
fn siblings_are_spread_even_if_one_node_is_much_emptier() {
    let mut world = TestCluster::with_volumes(3);
    world.service("busy", 10, |it| {
        placement(it).constraints = vec!["node.id!=n0".to_owned()];
    });
    world.settle();
    for name in MONGOS {
        world.service(name, 1, in_stack(&[name]));
    }
    world.settle_volumes();
    let mut nodes = MONGOS.map(|it| world.nodes_of(it).remove(0));
    nodes.sort();
    assert_eq!(nodes, ["n0", "n1", "n2"]);
}

#[test]
fn siblings_on_one_node_are_reported_once() {
    let mut world = TestCluster::with_volumes(2);
    let reported = |world: &TestCluster| {
        let services = world.state().services();
        let found = services.filter(|it| gathered_with_siblings(world.state(), it).is_some());
        found.map(|it| it.name().to_owned()).collect::<Vec<_>>()
    };
    world.set_node_state("n1", NodeState::Down);
    for name in MONGOS {
        world.service(name, 1, in_stack(&[name]));
    }
    world.settle_volumes();
    assert!(reported(&world).is_empty());
    world.set_node_state("n1", NodeState::Ready);
    assert_eq!(reported(&world), ["m3"]);
}

#[test]
fn a_failing_sibling_is_repaired_although_it_depends_on_one_that_waits_for_it() {
    let mut world = members(&MONGOS);
    world.change_service("m2", |service| {
        service.spec.as_mut().unwrap().depends_on.push(Dependency {
            service: "m1".to_owned(),
            ..Dependency::default()
        });
    });
    world.set_image("m2", BAD_IMAGE);
    world.settle_for(120);
    assert_eq!(serving(&world), 2);
    // A deployment is one transaction with its record.
    let mut actions = vec![testing::create(StackRevision {
        id: "deployment".to_owned(),
        stack: "s".to_owned(),
        number: 1,
        ..StackRevision::default()
    })];
    for name in MONGOS {
        let mut service = Service::clone(world.state().service(name).unwrap());
        service.revision += 1;
        container(&mut service).image = "mongo:2".to_owned();
        actions.push(testing::update(service));
    }
    world.write(actions);
    assert_eq!(least_serving(&mut world), 2);
    world.settle_for(120);
    assert_eq!(updated(&world, "mongo:2"), 3);
}

#[test]
fn a_member_that_starts_again_after_one_crash_is_not_failing() {
    let mut world = members(&["db"]);
    let crashed = world.running("db").remove(2).id;
    world.report(&crashed, TaskState::Failed);
    world.managers();
    let absence = |world: &TestCluster| {
        let service = world.state().service("db").unwrap();
        lasting_absence(world.state(), service, world.now).map(|it| it.to_string())
    };
    assert_eq!(absence(&world), None);
    world.rejects_tasks = true;
    world.settle_for(120);
    assert_eq!(absence(&world).unwrap(), "db.3 is failing");
}

#[test]
fn a_member_counts_only_once_its_returned_node_has_had_time_to_report() {
    for services in [&["db"][..], &MONGOS] {
        let mut world = members(services);
        let mut tasks = world.state().tasks();
        let dead = tasks.find(|it| it.node_id == "n2").unwrap().id.clone();
        drop(tasks);
        world.set_node_state("n2", NodeState::Down);
        for service in services {
            world.set_image(service, "mongo:2");
        }
        world.settle_for(60);
        world.set_node_state("n2", NodeState::Ready);
        world.managers();
        world.report(&dead, TaskState::Failed);
        assert_eq!(least_serving(&mut world), 2);
        world.settle_for(60);
        assert_eq!(updated(&world, "mongo:2"), 3);
    }
}

#[test]
fn a_wait_fails_if_the_only_possible_node_goes_down_during_the_update() {
    for steps in 0..6 {
        for action in [SilenceAction::Replace, SilenceAction::Keep] {
            let mut world = TestCluster::with_volumes(2);
            world.service("db", 1, |service| {
                mounts(&["data"])(service);
                task_spec(service)
                    .silence
                    .get_or_insert_default()
                    .set_action(action);
            });
            world.settle_volumes();
            world.pass_time(100);
            let node = world.nodes_of("db").remove(0);
            world.set_image("db", "v2");
            world.managers();
            for _ in 0..steps {
                world.agents();
                world.managers();
            }
            if updated(&world, "v2") > 0 {
                continue;
            }
            world.set_node_state(&node, NodeState::Down);
            world.settle_for(10);
            assert_eq!(world.assess("db").verdict(), RunVerdict::Undecided);
            world.settle_for(25);
            let answer = world.assess("db");
            assert_eq!(answer.verdict(), RunVerdict::Fails, "{steps}: {answer:?}");
        }
    }
}

#[test]
fn a_sibling_without_a_running_task_counts_where_its_data_is() {
    let mut world = TestCluster::with_volumes(2);
    world.service("m1", 1, in_stack(&["m1"]));
    world.settle_volumes();
    let taken = world.nodes_of("m1").remove(0);
    world.service("busy", 10, |it| {
        placement(it).constraints = vec![format!("node.id!={taken}")];
    });
    world.scale("m1", 0);
    world.settle_for(60);
    world.service("m2", 1, in_stack(&["m2"]));
    world.settle_volumes();
    assert_ne!(world.nodes_of("m2"), [taken]);
}

#[test]
fn a_member_waits_for_no_port_that_only_its_predecessors_role_had() {
    for services in [&["db"][..], &MONGOS] {
        let mut world = members(services);
        let tcp = |ports: &[u16]| Ports::from_iter(ports.iter().map(|it| (PortProtocol::Tcp, *it)));
        let tasks = Vec::from_iter(services.iter().flat_map(|it| world.running(it)));
        for (task, ports) in tasks.iter().zip([&[2181, 2888][..], &[2181], &[2181]]) {
            world.observe(&task.id, |it| it.open_ports = Some(tcp(ports)));
        }
        world.set_image(services[0], "mongo:2");
        world.managers();
        let successor = world.tasks(services[0]).pop().unwrap();
        assert_eq!(
            successor.predecessor_ports.unwrap().ports,
            Some(tcp(&[2181]))
        );
    }
}
