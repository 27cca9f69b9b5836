use swarm_proto::level::{LEVEL, PREVIOUS};
use swarm_proto::v1::rejection::Code;
use swarm_proto::v1::{
    Node, NodeDescription, NodeRole, ObjectKind, Service, StoreAction, TaskState, Transaction,
};

use crate::State;
use crate::testing::{cluster, create, network, node, remove, service, task, transaction, update};

fn at_level(level: u32, actions: impl IntoIterator<Item = StoreAction>) -> Transaction {
    Transaction {
        level,
        ..transaction(actions)
    }
}

fn commit(state: &State, transaction: &Transaction) -> State {
    let index = state.index() + 1;
    match state.apply(index, transaction) {
        Ok(applied) => applied.state,
        Err(_) => state.after_rejection(index, transaction),
    }
}

fn described(id: &str, role: NodeRole, feature_level: u32) -> Node {
    Node {
        role: role.into(),
        description: Some(NodeDescription {
            hostname: format!("host-{id}"),
            engine_version: "0.1.0".into(),
            feature_level,
            ..NodeDescription::default()
        }),
        ..node(id, "192.0.2.1")
    }
}

/// A manager and a worker that report `level`, and a service with a task on a network.
fn cluster_of_level(level: u32) -> State {
    let objects = [
        create(cluster("c")),
        create(described("m", NodeRole::Manager, level)),
        create(described("w", NodeRole::Worker, level)),
        create(network("n", "net", "10.0.0.0/24")),
        create(service("s", "web", &["n"])),
        create(task("t", "s", &["n"])),
    ];
    commit(&State::default(), &at_level(level, objects))
}

fn flagged(id: &str, keeps_data: bool) -> StoreAction {
    create(Service {
        protects_mounts: true,
        binds_directories: true,
        keeps_data,
        ..service(id, id, &[])
    })
}

fn flags(state: &State, id: &str) -> (bool, bool) {
    let task = state.task(id).unwrap();
    (task.binds_directories, task.keeps_data)
}

#[test]
fn a_network_removal_that_the_first_release_rejected_is_rejected_on_replay() {
    let removal = |level| {
        let orphaning = at_level(level, [remove(ObjectKind::Service, "s")]);
        let state = commit(&cluster_of_level(level), &orphaning);
        state.apply(3, &at_level(level, [remove(ObjectKind::Network, "n")]))
    };
    assert_eq!(removal(0).unwrap_err().code(), Code::InUse);
    assert!(removal(LEVEL).is_ok());
}

#[test]
fn a_manager_that_the_first_release_promoted_keeps_its_role() {
    let effective_role = |level| {
        let state = cluster_of_level(level);
        let promoted = Node {
            role: NodeRole::Manager.into(),
            ..Node::clone(state.node("w").unwrap())
        };
        // A certificate without a log index.
        let state = commit(&state, &at_level(level, [update(promoted)]));
        state.effective_role("w", NodeRole::Manager, 0)
    };
    assert_eq!(effective_role(0), Some(NodeRole::Manager));
    assert_eq!(effective_role(LEVEL), Some(NodeRole::Worker));
}

#[test]
fn tasks_follow_their_services_flags_only_until_the_level_is_raised() {
    let mut assigned = task("t1", "half", &[]);
    assigned.node_id = "w".to_owned();
    assigned
        .status
        .get_or_insert_default()
        .set_state(TaskState::Assigned);
    let old = [flagged("half", false), create(assigned)];
    let before = commit(&cluster_of_level(PREVIOUS), &at_level(PREVIOUS, old));
    assert_eq!(flags(&before, "t"), (false, false));
    assert_eq!(flags(&before, "t1"), (true, false));

    let raised = commit(&before, &at_level(LEVEL, []));
    assert_eq!(flags(&raised, "t1"), (false, false));
    assert_eq!(flags(&raised, "t"), (true, true), "it has no node yet");
    assert_eq!(
        raised.task("t1").unwrap().meta,
        before.task("t1").unwrap().meta
    );

    // A proposal from before the raise may be committed after it.
    let late = [flagged("late", true), create(task("t2", "s", &["n"]))];
    let after = commit(&raised, &at_level(PREVIOUS, late));
    assert_eq!(after.feature_level(), LEVEL);
    assert_eq!(flags(&after, "t2"), (true, true));
    for service in after.services() {
        assert!(!(service.protects_mounts || service.binds_directories || service.keeps_data));
    }
}

#[test]
fn a_rejected_raise_leaves_the_level_unchanged() {
    let rejected = at_level(LEVEL, [create(cluster("second"))]);
    let state = commit(&cluster_of_level(PREVIOUS), &rejected);
    assert_eq!(state.feature_level(), PREVIOUS);
}

#[test]
fn managers_are_equal_wherever_their_snapshots_are() {
    let log = [
        at_level(
            PREVIOUS,
            [flagged("a", false), create(task("t1", "a", &[]))],
        ),
        at_level(LEVEL, [create(cluster("second"))]),
        at_level(PREVIOUS, [flagged("b", true), create(task("t2", "b", &[]))]),
        at_level(LEVEL, []),
        at_level(
            PREVIOUS,
            [flagged("c", false), create(task("t3", "a", &[]))],
        ),
        at_level(LEVEL, []),
    ];
    let replay = |snapshot_at: usize| {
        let (before, after) = log.split_at(snapshot_at);
        let state = before
            .iter()
            .fold(cluster_of_level(0), |at, it| commit(&at, it));
        let state = State::decode(&state.encode()).unwrap();
        after.iter().fold(state, |at, it| commit(&at, it)).encode()
    };
    for snapshot_at in 1..=log.len() {
        assert_eq!(replay(snapshot_at), replay(0), "snapshot at {snapshot_at}");
    }
}
