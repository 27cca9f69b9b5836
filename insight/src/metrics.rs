//! Cluster-wide metrics for Prometheus, counted from the replicated state. Pure.

use std::collections::BTreeMap;
use std::time::Duration;

use swarm_proto::task_state;
use swarm_proto::v1::{NodeState, ObjectKind};
use swarm_store::State;

use crate::why::{View, service_health};

/// Cluster-wide counts, which are the same on every manager.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Cluster {
    /// Number of nodes in each state, such as "ready".
    pub nodes: BTreeMap<&'static str, u64>,
    /// Number of tasks in each state, such as "running".
    pub tasks: BTreeMap<&'static str, u64>,
    /// Number of objects of each kind, such as "service".
    pub objects: BTreeMap<&'static str, u64>,
    /// Number of tasks for which no node is suitable.
    pub waiting: u64,
    /// Desired and running task counts, by service name.
    pub services: BTreeMap<String, [u64; 2]>,
    /// Used and total address counts, by network name.
    pub networks: BTreeMap<String, [u64; 2]>,
}

/// Computes the counts from `state`.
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
        let health = service_health(&view, service);
        let counts = [health.wanted as u64, health.running as u64];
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
