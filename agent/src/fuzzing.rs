//! Fuzzing entry points for a manager's assignments and the local store's records.
//!
//! Each function takes untrusted input and panics if an invariant is violated. `seeds` provides
//! valid inputs. Built only with the feature `fuzzing`.

use std::error::Error;
use std::net::Ipv4Addr;

use prost::Message as _;
use swarm_network::Sandbox;
use swarm_proto::NodeId;
use swarm_proto::v1::{
    Assignments, AssignmentsType, ContainerSpec, EndpointEntry, IpamPool, Network,
    NetworkAttachment, ServiceEntry, SubnetState, Task, TaskSpec, TaskState, assignment_change,
};

use super::assignments::state::{Assembler, AssignmentState, Plan, apply};
use super::assignments::store::{WriteBatch, fuzzing as store};
use crate::tasks::spec;

/// ID of the node that receives the assignments.
pub const NODE: &str = "w1";

/// Applies length-delimited assignment messages. Checks that the result survives a round trip
/// through the store, and that each task and network is accepted or rejected with a message.
pub fn assignments(mut data: &[u8]) {
    let mut assembler = Assembler::default();
    let mut held = AssignmentState::default();
    while let Ok(message) = Assignments::decode_length_delimited(&mut data) {
        let Ok(set) = assembler.push(message) else {
            break;
        };
        let Some(set) = set else { continue };
        let Ok(next) = apply(&held, &set, &NodeId::from(NODE)) else {
            break;
        };
        assert_eq!(next.revision, set.results_in);
        let plan = Plan::between(&held, &next);
        assert!(plan.start.len() + plan.update.len() <= next.tasks.len());
        held = next;
    }
    check(&held);
    let reread = store::reread(&held).expect("a written state can be read");
    assert_eq!(reread.held, held);
}

/// Applies a manager's messages and checks that all resulting tasks can be created.
///
/// # Errors
/// Returns the error with which the agent would reject a set, task or network.
pub fn accept(messages: Vec<Assignments>) -> Result<(), Box<dyn Error>> {
    let mut assembler = Assembler::default();
    let mut held = AssignmentState::default();
    for message in messages {
        let set = assembler.push(message)?;
        if let Some(set) = set {
            held = apply(&held, &set, &NodeId::from(NODE))?;
        }
    }
    for task in held.tasks.values() {
        make(task)?;
    }
    swarm_network::fuzzing::views(held.networks.values().map(|view| &**view))?;
    Ok(())
}

fn check(held: &AssignmentState) {
    for task in held.tasks.values() {
        if let Err(error) = make(task) {
            assert!(!error.to_string().is_empty());
        }
        let _ = spec::stop_grace(task);
    }
    for view in held.networks.values() {
        let _ = swarm_network::fuzzing::views([&**view]);
    }
}

fn make(task: &Task) -> Result<(), Box<dyn Error>> {
    let spec = spec::sandbox_spec(task)?;
    swarm_network::fuzzing::sandbox(&spec)?;
    let sandbox = Sandbox {
        netns: "/run/netns/x".into(),
        endpoints: Vec::new(),
        gateway_addr: Some(Ipv4Addr::new(172, 18, 0, 2).into()),
        host_addr: Some(Ipv4Addr::new(172, 18, 0, 1).into()),
        host_ports: spec.host_ports,
        resolver: Default::default(),
    };
    let config = spec::container_config(task, &sandbox)?;
    Ok(swarm_runtime::fuzzing::build(&config)?)
}

/// Parses store records, given as keys and values with two-byte length prefixes. Checks that any
/// state that parses survives a round trip.
pub fn local_store(mut data: &[u8]) {
    let mut records = std::collections::BTreeMap::new();
    let mut take = || -> Option<Vec<u8>> {
        let (length, rest) = data.split_first_chunk::<2>()?;
        let (bytes, rest) = rest.split_at_checked(usize::from(u16::from_be_bytes(*length)))?;
        data = rest;
        Some(bytes.to_vec())
    };
    while let (Some(key), Some(value)) = (take(), take()) {
        records.insert(key, value);
    }
    let _ = store::is_store(records.clone());
    if let Ok(state) = store::read(records) {
        let again = store::reread(&state.held).expect("what was read can be written");
        assert_eq!(again.held, state.held);
    }
}

fn held_messages() -> Vec<Assignments> {
    use assignment_change::Change;
    let task = Task {
        id: "t1".into(),
        node_id: NODE.into(),
        service_id: "s1".into(),
        slot: 1,
        desired_state: TaskState::Running.into(),
        spec: Some(
            TaskSpec {
                container: Some(ContainerSpec {
                    image: "nginx".into(),
                    env: vec!["A=b".into()],
                    ..ContainerSpec::default()
                }),
                ..TaskSpec::default()
            }
            .into(),
        ),
        networks: vec![NetworkAttachment {
            network_id: "n1".into(),
            addresses: vec!["10.9.0.3/24".into()],
            ..NetworkAttachment::default()
        }],
        ..Task::default()
    };
    let net = Network {
        id: "n1".into(),
        subnets: vec![SubnetState {
            pool: Some(IpamPool {
                subnet: "10.9.0.0/24".into(),
                gateway: "10.9.0.1".into(),
                ..IpamPool::default()
            }),
            vni: 4096,
        }],
        ..Network::default()
    };
    let row = EndpointEntry {
        network_id: "n1".into(),
        task_id: "t2".into(),
        service_id: "s1".into(),
        addr: "10.9.0.4/24".into(),
        vtep: "192.0.2.2".into(),
        vni: 4096,
        ready: true,
        ..EndpointEntry::default()
    };
    let service = ServiceEntry {
        network_id: "n1".into(),
        service_id: "s1".into(),
        name: "web".into(),
        vip: "10.9.0.2".into(),
        ..ServiceEntry::default()
    };
    let changes = [
        Change::Network(net),
        Change::Endpoint(row),
        Change::Service(service),
        Change::Task(task),
    ];
    let change = |change| swarm_proto::v1::AssignmentChange {
        change: Some(change),
    };
    vec![
        Assignments {
            r#type: AssignmentsType::Complete.into(),
            results_in: 5,
            changes: changes.into_iter().map(change).collect(),
            ..Assignments::default()
        },
        Assignments {
            r#type: AssignmentsType::Incremental.into(),
            applies_to: 5,
            results_in: 6,
            changes: vec![change(Change::RemoveTask("t1".into()))],
            ..Assignments::default()
        },
    ]
}

/// Valid inputs.
pub mod seeds {
    use super::*;

    /// For [`super::assignments`].
    #[must_use]
    pub fn assignments() -> Vec<Vec<u8>> {
        let one = |message: &Assignments| message.encode_length_delimited_to_vec();
        let messages = held_messages();
        vec![one(&messages[0]), messages.iter().flat_map(one).collect()]
    }

    /// For [`super::local_store`].
    #[must_use]
    pub fn local_store() -> Vec<Vec<u8>> {
        let mut assembler = Assembler::default();
        let set = assembler.push(held_messages().swap_remove(0));
        let set = set.expect("our own").expect("it is whole");
        let held = apply(&AssignmentState::default(), &set, &NodeId::from(NODE)).expect("our own");
        let mut batch = WriteBatch::default();
        batch.assignments(&AssignmentState::default(), &held);
        let mut bytes = Vec::new();
        for (key, value) in store::records(&batch) {
            for part in [key, value] {
                bytes.extend_from_slice(&(part.len() as u16).to_be_bytes());
                bytes.extend_from_slice(&part);
            }
        }
        vec![bytes]
    }
}
