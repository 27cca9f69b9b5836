//! Counts of what a cluster has, for graphs and alerts. Pure.

use std::collections::BTreeMap;
use std::time::Duration;

use swarm_proto::task_state;
use swarm_proto::v1::{NodeState, ObjectKind};
use swarm_store::State;

use crate::why::{View, standing};

/// What every manager counts alike.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Cluster {
    /// Nodes by state: "ready".
    pub nodes: BTreeMap<&'static str, u64>,
    /// Tasks by state: "running".
    pub tasks: BTreeMap<&'static str, u64>,
    /// Objects by kind: "service".
    pub objects: BTreeMap<&'static str, u64>,
    /// Tasks that no node takes.
    pub waiting: u64,
    /// By name: tasks that are to run, and those that do.
    pub services: BTreeMap<String, [u64; 2]>,
    /// By name: addresses that somebody has, and all.
    pub networks: BTreeMap<String, [u64; 2]>,
}

/// Counts them.
#[must_use]
pub fn cluster(state: &State, now: Duration) -> Cluster {
    let view = View::new(state, now);
    let mut counted = Cluster::default();
    for word in ["ready", "down"] {
        counted.nodes.insert(word, 0);
    }
    for node in state.nodes() {
        let word = match node.status.as_ref().map(|status| status.state()) {
            Some(NodeState::Ready) => "ready",
            Some(NodeState::Down) => "down",
            Some(NodeState::Disconnected) => "disconnected",
            _ => "unknown",
        };
        *counted.nodes.entry(word).or_default() += 1;
    }
    for task in state.tasks() {
        *counted
            .tasks
            .entry(task_state::name(task.state()))
            .or_default() += 1;
        let reason = task
            .status
            .as_ref()
            .and_then(|status| status.reason.as_ref());
        let waits = reason.is_some_and(|reason| reason.code == "no-suitable-node");
        counted.waiting += u64::from(waits && task.node_id.is_empty());
    }
    for kind in [
        ObjectKind::Service,
        ObjectKind::Network,
        ObjectKind::Secret,
        ObjectKind::Config,
    ] {
        counted
            .objects
            .insert(kind.word(), state.objects_of(kind).count() as u64);
    }
    for service in state.services() {
        let standing = standing(&view, service);
        let counts = [standing.wanted as u64, standing.running as u64];
        counted.services.insert(service.name().to_owned(), counts);
    }
    for network in state.networks().filter(|network| !network.removing) {
        let (used, all) = state.address_usage(&network.id);
        let number = |count: u128| u64::try_from(count).unwrap_or(u64::MAX);
        counted
            .networks
            .insert(network.name().to_owned(), [number(used), number(all)]);
    }
    counted
}
