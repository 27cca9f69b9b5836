//! Tests of assembling and applying assignment sets.

use super::*;
use proptest::prelude::*;
use swarm_proto::v1::{
    AssignmentChanges, EndpointEntry, EndpointKey, Network, NetworkAttachment, ServiceEntry,
};

const NODE: &str = "n1";

fn node() -> NodeId {
    NodeId::from(NODE)
}

fn task(id: &str, desired: i32) -> Change {
    Change::Task(Task {
        id: id.into(),
        node_id: NODE.into(),
        desired_state: desired,
        networks: vec![NetworkAttachment {
            network_id: "net".into(),
            ..Default::default()
        }],
        ..Default::default()
    })
}

fn network(id: &str) -> Change {
    Change::Network(Network {
        id: id.into(),
        ..Default::default()
    })
}

fn row(network: &str, task: &str, addr: &str) -> Change {
    Change::Endpoint(EndpointEntry {
        network_id: network.into(),
        task_id: task.into(),
        addr: addr.into(),
        ..Default::default()
    })
}

fn set(complete: bool, from: u64, to: u64, changes: Vec<Change>) -> AssignmentSet {
    AssignmentSet {
        complete,
        applies_to: from,
        results_in: to,
        messages: vec![Assignments {
            changes: changes
                .into_iter()
                .map(|change| AssignmentChange {
                    change: Some(change),
                })
                .collect(),
            ..Assignments::default()
        }],
    }
}

#[test]
fn complete_set_removes_what_is_absent() {
    let first = set(
        true,
        0,
        5,
        vec![network("net"), task("a", 512), task("b", 512)],
    );
    let held = apply(&AssignmentState::default(), &first, &node()).unwrap();
    let next = apply(&held, &set(true, 0, 6, vec![task("b", 640)]), &node()).unwrap();
    let plan = Plan::between(&held, &next);
    assert_eq!(plan.remove, vec![TaskId::from("a")]);
    assert_eq!(plan.update.len(), 1);
    assert!(plan.start.is_empty());
    assert!(next.networks.is_empty());
}

#[test]
fn change_of_another_revision_is_refused() {
    let held = apply(
        &AssignmentState::default(),
        &set(true, 0, 5, vec![]),
        &node(),
    )
    .unwrap();
    assert_eq!(
        apply(&held, &set(false, 6, 7, vec![]), &node()),
        Err(SetError::Gap {
            held: 5,
            applies_to: 6
        })
    );
}

#[test]
fn set_of_a_lagging_manager_is_refused() {
    let held = apply(
        &AssignmentState::default(),
        &set(true, 0, 5, vec![]),
        &node(),
    )
    .unwrap();
    assert_eq!(
        apply(&held, &set(true, 0, 4, vec![]), &node()),
        Err(SetError::Stale {
            held: 5,
            offered: 4
        })
    );
}

#[test]
fn unchanged_networks_keep_their_memory_over_a_complete_set() {
    let full = set(
        true,
        0,
        5,
        vec![network("net"), row("net", "a", "10.0.0.2/24")],
    );
    let held = apply(&AssignmentState::default(), &full, &node()).unwrap();
    let next = apply(
        &held,
        &AssignmentSet {
            results_in: 6,
            ..full
        },
        &node(),
    )
    .unwrap();
    assert!(Arc::ptr_eq(&held.networks["net"], &next.networks["net"]));
}

#[test]
fn rows_may_come_before_their_network_but_not_without_it() {
    let early = set(
        true,
        0,
        1,
        vec![row("net", "a", "10.0.0.2/24"), network("net")],
    );
    let held = apply(&AssignmentState::default(), &early, &node()).unwrap();
    assert_eq!(held.networks["net"].endpoints.len(), 1);
    let alone = set(true, 0, 1, vec![row("net", "a", "10.0.0.2/24")]);
    assert!(matches!(
        apply(&AssignmentState::default(), &alone, &node()),
        Err(SetError::Invalid(_))
    ));
}

#[test]
fn task_of_another_node_and_invalid_ids_are_refused() {
    let foreign = Change::Task(Task {
        id: "a".into(),
        node_id: "n2".into(),
        ..Default::default()
    });
    for change in [foreign, task("../x", 512), network("")] {
        let refused = apply(
            &AssignmentState::default(),
            &set(true, 0, 1, vec![change]),
            &node(),
        );
        assert!(matches!(refused, Err(SetError::Invalid(_))));
    }
}

#[test]
fn a_split_set_is_complete_only_after_its_last_message() {
    let mut assembler = Assembler::default();
    let piece = |more, change: Change| Assignments {
        r#type: AssignmentsType::Complete as i32,
        applies_to: 0,
        results_in: 3,
        more,
        changes: vec![AssignmentChange {
            change: Some(change),
        }],
        ..Assignments::default()
    };
    assert_eq!(assembler.push(piece(true, network("net"))).unwrap(), None);
    let whole = assembler
        .push(piece(false, task("a", 512)))
        .unwrap()
        .unwrap();
    assert_eq!(whole.changes().unwrap().len(), 2);
    assembler.push(piece(true, network("net"))).unwrap();
    let other = Assignments {
        results_in: 4,
        ..piece(true, network("net"))
    };
    assert!(matches!(assembler.push(other), Err(SetError::Invalid(_))));
}

#[test]
fn a_set_of_a_higher_feature_level_is_refused() {
    let newer = Assignments {
        level: LEVEL + 1,
        ..Assignments::default()
    };
    let refused = Assembler::default().push(newer).unwrap_err();
    assert_eq!(refused, SetError::LevelTooHigh(LEVEL + 1));
    assert!(refused.to_string().contains("upgrade swarmd on this node"));
}

#[test]
fn shared_changes_come_first() {
    let [first, last] = [network("net"), task("a", 512)].map(|change| AssignmentChange {
        change: Some(change),
    });
    let part = AssignmentChanges {
        changes: vec![first.clone()],
    };
    let message = |part: Vec<u8>| Assignments {
        changes: vec![last.clone()],
        shared: vec![part.into()],
        ..Assignments::default()
    };
    let set = Assembler::default().push(message(part.encode_to_vec()));
    let set = set.unwrap().unwrap();
    assert_eq!(set.changes().unwrap(), [first, last.clone()]);
    let nonsense = Assembler::default().push(message(vec![0xff]));
    let refused = apply(
        &AssignmentState::default(),
        &nonsense.unwrap().unwrap(),
        &node(),
    );
    assert!(matches!(refused, Err(SetError::Invalid(_))));
}

fn any_change() -> impl Strategy<Value = Change> {
    let id = prop::sample::select(vec!["a", "b", "c"]);
    let net = prop::sample::select(vec!["x", "y"]);
    prop_oneof![
        (id.clone(), 0..800i32).prop_map(|(id, desired)| task(id, desired)),
        id.clone().prop_map(|id| Change::RemoveTask(id.into())),
        net.clone().prop_map(network),
        (net.clone(), id.clone(), 2..9u8).prop_map(|(net, id, n)| row(
            net,
            id,
            &format!("10.0.0.{n}/24")
        )),
        (net.clone(), id.clone()).prop_map(|(net, id)| Change::RemoveEndpoint(EndpointKey {
            network_id: net.into(),
            task_id: id.into()
        })),
        (net, id).prop_map(|(net, id)| Change::Service(ServiceEntry {
            network_id: net.into(),
            service_id: id.into(),
            ..Default::default()
        })),
    ]
}

proptest! {
    /// Applying the plan to the old tasks yields the new tasks.
    #[test]
    fn plan_leads_from_the_old_set_to_the_new(
        first in prop::collection::vec(any_change(), 0..20),
        second in prop::collection::vec(any_change(), 0..20),
        complete: bool,
    ) {
        let both = |mut changes: Vec<Change>| {
            changes.insert(0, network("x"));
            changes.insert(0, network("y"));
            changes
        };
        let held = apply(&AssignmentState::default(), &set(true, 0, 1, both(first)), &node()).unwrap();
        let next = apply(&held, &set(complete, 1, 2, both(second)), &node()).unwrap();
        let plan = Plan::between(&held, &next);
        let mut tasks = held.tasks.clone();
        for id in &plan.remove {
            prop_assert!(tasks.remove(id).is_some());
        }
        for task in &plan.start {
            prop_assert!(tasks.insert(TaskId::from(&task.id), task.clone()).is_none());
        }
        for task in &plan.update {
            prop_assert!(tasks.insert(TaskId::from(&task.id), task.clone()).is_some());
        }
        prop_assert_eq!(tasks, next.tasks);
    }
}
