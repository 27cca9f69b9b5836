//! The state of one seed's scenario, and the queries that hosts and clients make about it.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use swarm_proto::v1::NodeRole;
use swarm_store::State;

use crate::machine::{Machine, addr_of};
use crate::rng::Rng;
use crate::units::HostId;
use crate::{check, nodes};

/// The liveness checks, which run in this order once the cluster has converged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FinalCheck {
    /// A generated service is updated, while the agents' reconnect backoff resets.
    Updates,
    /// Nothing fails, so distance alone must cause no election and mark no node down.
    Calm,
    /// A manager hangs.
    Hang,
    /// A worker loses power while the managers' clocks jump.
    PowerLoss,
    /// A running worker is removed from the cluster.
    Removal,
    /// A worker and a task die while there is no quorum. This completes the seed.
    Outage,
}

/// The kinds of injected faults.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fault {
    Kill,
    PowerCut,
    Partition,
    Isolate,
    Reset,
    Loss,
    SlowDisk,
    StalledDisk,
    FailingDisk,
    Pause,
    SlowNode,
    Skew,
    Replace,
    ContainerEnds,
    Leave,
    RemoveWorker,
    LoseLog,
}

/// How far the user has got with a cluster that has lost its only manager.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Recovery {
    /// There is nothing to recover.
    Done,
    /// No manager has a state yet. No fault begins, and no node joins.
    State,
    /// The volumes are being restored. No node leaves.
    Volumes,
}

/// The hosts, settings and progress of a scenario.
pub(crate) struct Scenario {
    pub(crate) machines: Vec<Arc<Machine>>,
    /// Number of machines, counted from host 0, that start as managers.
    pub(crate) first_managers: usize,
    pub(crate) clients: Vec<HostId>,
    pub(crate) rng: Rng,
    pub(crate) healing: bool,
    pub(crate) heal_until: u64,
    /// The lowest number of outdated tasks that the current convergence check has seen.
    pub(crate) fewest_outdated: usize,
    pub(crate) next: FinalCheck,
    /// The running node that the administrator client should remove.
    pub(crate) node_to_remove: Option<String>,
    /// Mean time between two faults.
    pub(crate) fault_pause: u64,
    pub(crate) client_pause: u64,
    /// Whether services are deployed with the label for a standby.
    pub(crate) wants_standbys: bool,
    /// Whether it is the scenario of restores.
    pub(crate) restores: bool,
    pub(crate) recovery: Recovery,
    /// Whether a state has been put together from what the agents had.
    pub(crate) has_adopted: bool,
    /// Weights of the faults in this seed.
    pub(crate) weights: Vec<(Fault, u64)>,
    pub(crate) faults: u64,
}

thread_local! {
    static SCENARIO: RefCell<Option<Scenario>> = const { RefCell::new(None) };
}

/// Initializes the scenario.
pub(crate) fn set(scenario: Scenario) {
    SCENARIO.with(|place| *place.borrow_mut() = Some(scenario));
}

/// Calls `f` on the scenario.
pub(crate) fn with<T>(f: impl FnOnce(&mut Scenario) -> T) -> T {
    SCENARIO.with(|scenario| {
        f(scenario
            .borrow_mut()
            .as_mut()
            .expect("the scenario is initialized"))
    })
}

/// Returns whether fault injection has ended, so that clients should verify their writes.
pub fn healing() -> bool {
    with(|scenario| scenario.healing)
}

/// Returns the mean delay between a client's requests, in nanoseconds.
pub fn client_pause() -> u64 {
    with(|scenario| scenario.client_pause)
}

/// Returns the number of machines.
pub fn machines() -> u64 {
    with(|scenario| scenario.machines.len() as u64)
}

/// Returns the machine of a host.
pub fn machine_of(host: HostId) -> Arc<Machine> {
    with(|scenario| Arc::clone(&scenario.machines[host]))
}

/// Returns the hosts that are managers in the latest state.
pub fn managers() -> Vec<HostId> {
    let all = with(|scenario| scenario.machines.len());
    let known: Vec<HostId> = check::newest().map_or_else(Vec::new, |state| {
        let addrs = state.nodes().filter_map(|node| {
            let status = node.manager_status.as_ref()?;
            (node.role() == NodeRole::Manager).then_some(status.addr.clone())
        });
        let addrs: BTreeSet<String> = addrs.collect();
        (0..all)
            .filter(|host| addrs.contains(&addr_of(*host)))
            .collect()
    });
    if known.is_empty() { vec![0] } else { known }
}

/// Returns the addresses of all managers except `but`.
pub fn manager_addrs(but: HostId) -> Vec<String> {
    let others = managers().into_iter().filter(|host| *host != but);
    others.map(addr_of).collect()
}

/// Returns the nodes that remain in the state although their machine has rejoined under a new ID.
pub fn stale(state: &State) -> Vec<Arc<swarm_proto::v1::Node>> {
    let all = with(|scenario| scenario.machines.len());
    let mut is: BTreeMap<String, String> = BTreeMap::new();
    for host in 0..all {
        let node = nodes::node(host)
            .and_then(|node| node.with_membership(|member| member.identity.node_id().to_string()));
        if let Some(node) = node {
            is.insert(format!("h{host}"), node);
        }
    }
    let known = |node: &swarm_proto::v1::Node| {
        let description = node.description.as_ref()?;
        Some(is.get(&description.hostname)? == &node.id)
    };
    let nodes = state.nodes().filter(|node| known(node) == Some(false));
    nodes.cloned().collect()
}

/// Returns the running node that the administrator client should remove.
pub fn node_to_remove() -> Option<String> {
    with(|scenario| scenario.node_to_remove.clone())
}

/// Returns the number of faults injected so far.
pub fn faults() -> u64 {
    with(|scenario| scenario.faults)
}
