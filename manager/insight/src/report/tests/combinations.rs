//! Situations that combine the health model with restart policies, the task history, maintenance,
//! fixed addresses and schedules.

use std::time::Duration;

use swarm_proto::network::SLOT_ADDRESSES;
use swarm_proto::time::timestamp;
use swarm_proto::v1::service_mode::Mode;
use swarm_proto::v1::{
    Cluster, Departure, GlobalMode, Node, NodeAvailability, RestartCondition, Service,
    ServiceRevision, ServiceSpec, UpdateState,
};
use swarm_store::testing::{create, update};

use super::situations::Situation;
use super::world::{NODE_SIZE, World, constrain, set_mode, set_replicas, task_spec};
use crate::replica::is_running;

fn never_restart(spec: &mut ServiceSpec) {
    let restart = task_spec(spec).restart.get_or_insert_default();
    restart.set_condition(RestartCondition::None);
}

pub(super) fn set_global(spec: &mut ServiceSpec) {
    set_mode(spec, Mode::Global(GlobalMode::default()));
}

fn node_of(world: &World, service: &str) -> String {
    let mut tasks = world.state().tasks_of_service(service);
    tasks.find(|task| is_running(task)).unwrap().node_id.clone()
}

fn fail_global_task_on_h3(world: &mut World) {
    world.deploy("agent", &[], |spec| {
        set_global(spec);
        never_restart(spec);
    });
    world.end_tasks(
        |task| task.service_id == "agent" && task.node_id == "h3",
        "non-zero-exit",
        1,
    );
}

fn announce_upgrade(world: &mut World, id: &str) {
    let mut node = Node::clone(world.state().node(id).unwrap());
    let until = timestamp(world.now + Duration::from_secs(120));
    node.spec.get_or_insert_default().excused_until = Some(until);
    world.write(update(node));
}

fn announce_departure(world: &mut World, id: &str, departure: Departure) {
    let mut node = Node::clone(world.state().node(id).unwrap());
    let description = node.description.get_or_insert_default();
    description.set_departure(departure);
    world.write(update(node));
    world.wait(60);
}

#[test]
fn a_service_that_is_pinned_to_a_rebooting_host_is_told_to_wait() {
    let mut world = World::new();
    world.deploy("pinned", &[], |spec| constrain(spec, "node.hostname==h3"));
    announce_departure(&mut world, "h3", Departure::Shutdown);
    let findings = super::report_of(&world).findings;
    let codes: Vec<_> = findings.iter().map(|finding| &finding.code).collect();
    assert_eq!(codes, ["shutting-down"]);
}

#[test]
fn a_rollback_without_a_failure_names_no_failed_tasks() {
    let mut world = World::new();
    let mut service = Service::clone(world.state().service("web").unwrap());
    service.rolled_back = true;
    let status = service.update_status.get_or_insert_default();
    status.set_state(UpdateState::RollbackCompleted);
    world.write(update(service));
    let advice = super::report_of(&world).findings.remove(0).advice;
    assert!(advice.contains("service history web"), "{advice}");
}

#[test]
fn a_gap_between_slots_is_no_missing_replica() {
    let mut world = World::new();
    let others = ["h2", "h3", "h4"];
    for id in others {
        world.set_availability(id, NodeAvailability::Pause);
    }
    world.deploy("api", &[], |spec| set_replicas(spec, 2));
    for id in others {
        world.set_availability(id, NodeAvailability::Active);
    }
    for replicas in [3, 2] {
        let mut service = Service::clone(world.state().service("api").unwrap());
        set_replicas(service.spec.get_or_insert_default(), replicas);
        world.write(update(service));
        world.wait(60);
    }
    let mut tasks = world.state().tasks_of_service("api");
    assert!(tasks.any(|task| task.slot == 3 && is_running(task)));
    assert_eq!(super::report_of(&world).findings, []);
}

#[test]
fn a_paused_rollback_gets_no_advice_to_return_to_the_failed_update() {
    let mut world = World::new();
    world.pulling.insert("web");
    world.update_image("web");
    world.reject("image-not-found");
    let advice = |world: &World| super::report_of(world).findings.remove(0).advice;
    assert!(advice(&world).contains("service rollback"));
    let mut service = Service::clone(world.state().service("web").unwrap());
    service.rolled_back = true;
    let status = service.update_status.get_or_insert_default();
    status.set_state(UpdateState::RollbackPaused);
    world.write(update(service));
    assert!(!advice(&world).contains("service rollback"));
}

#[test]
fn a_paused_rollback_to_a_failed_version_gets_the_advice_to_go_further_back() {
    let mut world = World::new();
    world.pulling.insert("web");
    world.update_image("web");
    world.reject("image-not-found");
    let mut service = Service::clone(world.state().service("web").unwrap());
    for number in [2, 3] {
        service.history.push(ServiceRevision {
            number,
            spec: service.spec.clone().map(Into::into),
            unconverged: true,
            ..ServiceRevision::default()
        });
    }
    (service.revision, service.rolled_back) = (4, true);
    let view = crate::view::View::new(world.state(), crate::testing::NOW);
    assert_eq!(
        crate::report::updates::way_back(&view, &service).unwrap(),
        "swarm service rollback --to 1 web"
    );
}

pub(super) const COMBINATIONS: &[Situation] = &[
    Situation {
        name: "a global service's task has failed, and is not restarted",
        prepare: fail_global_task_on_h3,
        findings: &["error non-zero-exit service agent"],
        verdicts: &[("agent", "non-zero-exit")],
    },
    Situation {
        name: "a reboot has stopped such a task",
        prepare: |world| {
            world.deploy("agent", &[], |spec| {
                set_global(spec);
                never_restart(spec);
            });
            for departure in [Departure::Shutdown, Departure::None] {
                announce_departure(world, "h3", departure);
            }
        },
        findings: &["error task-failed service agent"],
        verdicts: &[("agent", "task-failed")],
    },
    Situation {
        name: "the node of that task is drained",
        prepare: |world| {
            fail_global_task_on_h3(world);
            world.drain("h3");
        },
        findings: &["note drained node h3"],
        verdicts: &[("agent", "")],
    },
    Situation {
        name: "a global service does not fit on one node while another is drained",
        prepare: |world| {
            world.drain("h3");
            let reserve_all = |spec: &mut ServiceSpec| {
                let resources = task_spec(spec).resources.get_or_insert_default();
                resources.reservations = Some(NODE_SIZE);
            };
            world.deploy("fat", &[], |spec| {
                constrain(spec, "node.hostname==h1");
                reserve_all(spec);
            });
            world.deploy("agent", &[], |spec| {
                set_global(spec);
                reserve_all(spec);
            });
        },
        findings: &[
            "error no-suitable-node service agent",
            "note drained node h3",
        ],
        verdicts: &[("agent", "no-suitable-node")],
    },
    Situation {
        name: "a service crashes, and the cluster keeps no task history",
        prepare: |world| {
            let mut cluster = Cluster::clone(world.state().cluster().unwrap());
            cluster.spec.get_or_insert_default().task_history_limit = Some(0);
            world.write(update(cluster));
            world.exit("db", "non-zero-exit", 1);
            world.wait(20);
        },
        findings: &["warning task-failed service db"],
        verdicts: &[("db", "task-failed")],
    },
    Situation {
        name: "a task in a crash loop is running",
        prepare: |world| {
            for _ in 0..3 {
                world.exit("db", "non-zero-exit", 1);
                world.wait(30);
            }
        },
        findings: &["error non-zero-exit service db"],
        verdicts: &[("db", "non-zero-exit")],
    },
    Situation {
        name: "a task that crashed long ago moves to another node",
        prepare: |world| {
            world.deploy("api", &[], |spec| constrain(spec, "node.hostname!=h4"));
            world.exit("api", "non-zero-exit", 1);
            world.wait(3600);
            let id = node_of(world, "api");
            world.set_availability(&id, NodeAvailability::Drain);
            world.set_availability(&id, NodeAvailability::Active);
        },
        findings: &[],
        verdicts: &[("api", "")],
    },
    Situation {
        name: "a drain has stopped a task that is never restarted",
        prepare: |world| {
            world.deploy("once", &[], |spec| {
                constrain(spec, "node.hostname==h3");
                never_restart(spec);
            });
            world.set_availability("h3", NodeAvailability::Drain);
            world.set_availability("h3", NodeAvailability::Active);
        },
        findings: &["error task-failed service once"],
        verdicts: &[("once", "task-failed")],
    },
    Situation {
        name: "a drained worker is off, and nothing needs it",
        prepare: |world| {
            world.drain("h3");
            world.facts.members.pop();
            world.lose("h3");
        },
        findings: &["warning node-down node h3"],
        verdicts: &[("shop", "")],
    },
    Situation {
        name: "a drained worker is off, and has the database",
        prepare: |world| {
            world.drain("h4");
            world.lose("h4");
        },
        findings: &["error node-down node h4"],
        verdicts: &[("db", "node-down")],
    },
    Situation {
        name: "a worker has joined again without leaving first",
        prepare: |world| {
            world.facts.members.pop();
            world.lose("h3");
            let mut node = Node::clone(world.state().node("h2").unwrap());
            node.id = "new".to_owned();
            node.description.get_or_insert_default().hostname = "h3".to_owned();
            world.write(create(node));
        },
        findings: &["warning node-down node h3"],
        verdicts: &[("new", ""), ("shop", "")],
    },
    Situation {
        name: "one of two workers with the same hostname is lost",
        prepare: |world| {
            world.facts.members.pop();
            let mut node = Node::clone(world.state().node("h3").unwrap());
            node.id = "clone".to_owned();
            world.write(create(node));
            world.wait(60);
            world.lose("h3");
        },
        findings: &["error node-down node h3"],
        verdicts: &[("clone", ""), ("shop", "")],
    },
    Situation {
        name: "a manager restarts for an upgrade",
        prepare: |world| {
            announce_upgrade(world, "h3");
            world.lose("h3");
        },
        findings: &["warning node-down node h3"],
        verdicts: &[("h3", "node-down"), ("db", "")],
    },
    Situation {
        name: "a node does not return from an upgrade",
        prepare: |world| {
            announce_upgrade(world, "h3");
            world.lose("h3");
            world.wait(120);
        },
        findings: &["error node-down node h3"],
        verdicts: &[("h3", "node-down")],
    },
    Situation {
        name: "the quorum is lost during a deploy",
        prepare: |world| {
            world.pulling.insert("api");
            world.deploy("api", &[], |spec| constrain(spec, "node.hostname==h4"));
            world.lose_quorum();
            world.wait(600);
        },
        findings: &["error quorum-lost managers", "note starting service api"],
        verdicts: &[("api", "quorum-lost")],
    },
    Situation {
        name: "a scheduled job hangs, long after a failure and a success",
        prepare: |world| {
            world.scheduled_job("nightly");
            world.exit("nightly", "non-zero-exit", 1);
            world.wait(60);
            world.exit("nightly", "", 0);
            world.wait(900);
        },
        findings: &["warning job-overdue service nightly"],
        verdicts: &[("nightly", "job-overdue")],
    },
    Situation {
        name: "a slow run of a scheduled job has ended, and the next has begun",
        prepare: |world| {
            world.scheduled_job("nightly");
            world.wait(300);
            world.exit("nightly", "", 0);
            world.wait(60);
        },
        findings: &[],
        verdicts: &[("nightly", "")],
    },
    Situation {
        name: "an update waits for the fixed address of a task that is stopping",
        prepare: |world| {
            world.deploy("api", &["back"], |spec| {
                let options = &mut task_spec(spec).networks[0].driver_opts;
                options.insert(SLOT_ADDRESSES.to_owned(), "10.1.0.200".to_owned());
            });
            world.stopping.insert("api");
            world.update_image("api");
        },
        findings: &["note updating service api"],
        verdicts: &[("api", "replacing"), ("api.1", "replacing")],
    },
    Situation {
        name: "an update is monitoring its last task",
        prepare: |world| world.update_image("web"),
        findings: &["note updating service web"],
        verdicts: &[("web", "replacing"), ("shop", "updating")],
    },
];
