use swarm_proto::level::PREVIOUS;
use swarm_proto::v1::{
    MountFacts, MountType, NodeRole, NodeState, ObjectKind, Service, TaskState, UpdateConfig,
    UpdateOrder,
};
use swarm_store::testing::{cluster, create, observe, remove, report, transaction};

use super::*;
use crate::orchestrator::rollback::{self, Obstacle};
use crate::scheduler::volume_affinity::{Affinity, affinity, next_task};
use crate::test_cluster::replicated;
use crate::volumes::overlap::{Protection, protection};
use crate::volumes::testing::{advertise, constrained, host, mounts, one_per_node, service, task};

fn commit(state: &State, level: u32, actions: impl IntoIterator<Item = StoreAction>) -> State {
    let transaction = Transaction {
        level,
        ..transaction(actions)
    };
    state.apply(state.index() + 1, &transaction).unwrap().state
}

/// Returns a cluster of the previous release, in which the service runs on n2.
fn cluster_with(db: Service, facts: Option<MountFacts>) -> State {
    let mut manager = host("n1", "n1");
    manager.set_role(NodeRole::Manager);
    let mut running = task("t1", &db, 1, "n2");
    let status = running.status.get_or_insert_default();
    status.set_state(TaskState::Starting);
    status.mounts = facts;
    let objects = [
        create(cluster("c")),
        create(manager),
        advertise("n1", PREVIOUS),
        create(host("n2", "n2")),
        create(db),
        create(running),
    ];
    commit(&State::default(), PREVIOUS, objects)
}

/// Upgrades the manager, and does what its loop would.
fn upgraded(state: &State) -> State {
    assert_eq!(raise_fence(state), None);
    let state = commit(state, PREVIOUS, [advertise("n1", LEVEL)]);
    let state = commit(&state, LEVEL, raise_fence(&state).unwrap());
    let recorded = commit(&state, LEVEL, bind_directories(&state).concat());
    let state = commit(&recorded, LEVEL, bind_directories(&recorded).concat());
    assert!(bind_directories(&state).is_empty() && raise_fence(&state).is_none());
    state
}

fn with_directory() -> Service {
    let mut db = service("db", "/srv/db");
    mounts(&mut db)[0].set_type(MountType::Bind);
    db
}

fn scaled(mut service: Service, replicas: u64) -> Service {
    service.spec.get_or_insert_default().mode = replicated(replicas);
    service
}

fn without_replicas() -> State {
    let before = cluster_with(scaled(with_directory(), 0), None);
    commit(&before, PREVIOUS, [remove(ObjectKind::Task, "t1")])
}

fn local() -> Option<MountFacts> {
    Some(MountFacts {
        local_directories: vec!["/data".to_owned()],
        ..MountFacts::default()
    })
}

fn node_of_slot(state: &State) -> Option<String> {
    let next = next_task(state.service_by_name("db")?, 1);
    match affinity(state, &next) {
        Affinity::Node(holder) => Some(holder.node.id.clone()),
        _ => None,
    }
}

#[test]
fn a_directory_holds_its_slot_whichever_release_has_stored_the_service() {
    for binds_directories in [false, true] {
        for node_state in [NodeState::Ready, NodeState::Down] {
            let db = Service {
                binds_directories,
                ..with_directory()
            };
            let before = cluster_with(db, local());
            let state = upgraded(&commit(&before, PREVIOUS, [observe("n2", node_state)]));
            let record = state.volumes_named("/srv/db").next().unwrap();
            assert!(record.node_id == "n2" && record.is_bound_to("db", 1));
            assert_eq!(node_of_slot(&state).as_deref(), Some("n2"));
            let running = state.task("t1").unwrap();
            assert!(!is_unbound(running));
            assert_eq!(running.desired_state(), TaskState::Running);
            assert_eq!(
                running.spec_version,
                before.task("t1").unwrap().spec_version
            );
        }
    }
}

#[test]
fn a_slot_waits_for_a_node_that_has_not_reported_its_mounts() {
    let before = cluster_with(with_directory(), None);
    let state = upgraded(&commit(&before, PREVIOUS, [observe("n2", NodeState::Down)]));
    assert_eq!(state.volumes_named("/srv/db").count(), 0);
    assert_eq!(node_of_slot(&state).as_deref(), Some("n2"));
}

#[test]
fn a_task_that_waits_for_a_node_stays_with_its_slots_directory() {
    let before = cluster_with(with_directory(), local());
    let mut next = task("t2", &with_directory(), 1, "");
    next.status
        .get_or_insert_default()
        .set_state(TaskState::Pending);
    let down = [observe("n2", NodeState::Down), create(next)];
    let state = upgraded(&commit(&before, PREVIOUS, down));
    let found = affinity(&state, state.task("t2").unwrap());
    assert!(matches!(found, Affinity::Node(holder) if holder.node.id == "n2"));
}

#[test]
fn a_slot_with_tasks_on_two_nodes_is_bound_to_neither_yet() {
    let before = cluster_with(with_directory(), local());
    let mut other = task("t2", &with_directory(), 1, "n1");
    other.status.get_or_insert_default().mounts = local();
    let state = upgraded(&commit(&before, PREVIOUS, [create(other)]));
    assert_eq!(state.volumes_named("/srv/db").count(), 0);
    assert!(state.tasks().all(|task| is_unbound(task)));
}

#[test]
fn a_slot_stays_with_its_directory_before_the_level_is_raised() {
    let before = cluster_with(with_directory(), local());
    let next = task("t2", &with_directory(), 1, "");
    let state = commit(
        &before,
        PREVIOUS,
        [observe("n2", NodeState::Down), create(next)],
    );
    let found = affinity(&state, state.task("t2").unwrap());
    assert!(matches!(found, Affinity::Node(holder) if holder.node.id == "n2"));
}

#[test]
fn a_service_without_replicas_starts_only_where_its_user_says() {
    let unraised = without_replicas();
    for state in [upgraded(&unraised), unraised] {
        let stored = Service::clone(state.service_by_name("db").unwrap());
        let settled = |mut service: Service| {
            let outcome = first_start::settle(&state, &mut service);
            outcome.map(|()| service).map_err(|it| it.to_string())
        };
        let mut started = scaled(stored.clone(), 1);
        let mistyped = constrained(started.clone(), "node.hostname==m2");
        for refused in [started.clone(), scaled(stored, 2), mistyped] {
            assert!(settled(refused).unwrap_err().contains("/srv/db is unknown"));
        }
        let pinned = constrained(started.clone(), "node.hostname==n2");
        mounts(&mut started)[0].shared = true;
        for placed in [scaled(with_directory(), 0), pinned, started] {
            match settled(placed) {
                Ok(_) => assert_eq!(state.feature_level(), LEVEL),
                Err(refusal) => {
                    assert!(refusal.contains("finish the upgrade"), "{refusal}");
                    assert_eq!(state.feature_level(), PREVIOUS);
                }
            }
        }
    }
}

#[test]
fn a_rollback_keeps_the_constraint_of_a_first_start_until_a_task_has_run() {
    let state = upgraded(&without_replicas());
    let stored = Service::clone(state.service_by_name("db").unwrap());
    let mut pinned = constrained(scaled(stored.clone(), 1), "node.hostname==n2");
    first_start::settle(&state, &mut pinned).unwrap();
    let first = task("t2", &pinned, 1, "n2");
    let state = commit(&state, LEVEL, [update(pinned), create(first)]);
    let roll_back = |state: &State| {
        let current = state.service_by_name("db").unwrap();
        let spec = stored.spec.clone().unwrap();
        rollback::restore(state, current, &Default::default(), spec, Duration::ZERO)
    };
    assert!(matches!(roll_back(&state), Err(Obstacle::Refused(it)) if it.contains("is unknown")));
    let running = commit(&state, LEVEL, [report("t2", TaskState::Running, 2)]);
    assert!(roll_back(&running).is_ok());
}

#[test]
fn an_unplaced_directory_outlives_its_service_and_its_mount() {
    let unraised = without_replicas();
    let stored = Service::clone(unraised.service_by_name("db").unwrap());
    let refusal = first_start::check_removal(&unraised, &stored).unwrap_err();
    assert!(refusal.to_string().contains("finish the upgrade"));
    let state = upgraded(&unraised);
    first_start::check_removal(&state, &stored).unwrap();
    let binding = |name: &str, path: &str| {
        let mut new = service(name, path);
        mounts(&mut new)[0].set_type(MountType::Bind);
        new
    };
    let is_refused = |state: &State, mut new| first_start::settle(state, &mut new).is_err();
    assert!(is_refused(&state, binding("renamed", "/srv/db")));

    let elsewhere = task("t2", &binding("db", "/srv/other"), 1, "n1");
    let state = commit(&state, LEVEL, [create(elsewhere)]);
    let state = commit(&state, LEVEL, [report("t2", TaskState::Running, 2)]);
    let overwritten = update(Cluster {
        unplaced_directories: Vec::new(),
        ..Cluster::clone(state.cluster().unwrap())
    });
    let state = commit(
        &state,
        LEVEL,
        [remove(ObjectKind::Service, &stored.id), overwritten],
    );
    for name in ["db", "renamed"] {
        let new = binding(name, "/srv/db/");
        assert!(is_refused(&state, new.clone()));
        assert!(!is_refused(&state, constrained(new, "node.hostname==n2")));
        assert!(!is_refused(&state, binding(name, "/srv/new")));
    }
}

#[test]
fn each_former_replica_of_an_old_service_starts_only_where_its_user_says() {
    let before = cluster_with(scaled(with_directory(), 2), local());
    let fewer = scaled(Service::clone(before.service_by_name("db").unwrap()), 1);
    let state = upgraded(&commit(
        &before,
        PREVIOUS,
        [update(fewer), create(host("n3", "n3"))],
    ));
    assert_eq!(node_of_slot(&state).as_deref(), Some("n2"));
    let state = commit(&state, LEVEL, [report("t1", TaskState::Running, 2)]);
    first_start::settle(&state, &mut with_directory()).unwrap();
    let mut both = one_per_node(scaled(with_directory(), 2));
    assert!(first_start::settle(&state, &mut both).is_err());
    first_start::settle(&state, &mut constrained(both, "node.hostname!=n1")).unwrap();
}

#[test]
fn a_service_keeps_its_replicas_until_the_migration_has_seen_their_directories() {
    let before = cluster_with(with_directory(), local());
    let refusal = first_start::settle(&before, &mut scaled(with_directory(), 0)).unwrap_err();
    assert!(refusal.to_string().contains("finish the upgrade"));
    first_start::settle(&upgraded(&before), &mut scaled(with_directory(), 0)).unwrap();
}

#[test]
fn a_network_file_system_holds_no_slot() {
    let facts = MountFacts {
        shared: vec!["/data".to_owned()],
        ..MountFacts::default()
    };
    let state = upgraded(&cluster_with(with_directory(), Some(facts)));
    assert_eq!(node_of_slot(&state), None);
}

#[test]
fn a_start_first_service_has_one_writer_whichever_release_has_stored_it() {
    let mut db = service("db", "data");
    db.spec.get_or_insert_default().update = Some(UpdateConfig {
        order: UpdateOrder::StartFirst.into(),
        ..UpdateConfig::default()
    });
    let state = upgraded(&cluster_with(db, None));
    let db = state.service_by_name("db").unwrap();
    assert_eq!(protection(&state, db), Protection::StopFirst);
}

#[test]
fn the_raise_fails_if_a_node_is_promoted_meanwhile() {
    let state = cluster_with(with_directory(), None);
    let state = commit(&state, PREVIOUS, [advertise("n1", LEVEL)]);
    let raise = transaction(raise_fence(&state).unwrap());
    let fence = update(Cluster::clone(state.cluster().unwrap()));
    let promoted = commit(&state, PREVIOUS, [fence]);
    assert!(promoted.apply(promoted.index() + 1, &raise).is_err());
}
