//! The desired state of the cluster networks: each network's latest endpoint table, and what this
//! node knows about unreachable peers, failed endpoints and path MTUs. Performs no I/O.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::IpAddr;
use std::sync::Arc;

use ipnet::IpNet;
use parking_lot::Mutex;
use swarm_proto::network::{Driver, RELAY_TABLE};
use swarm_proto::v1::EndpointEntry;
use swarm_proto::{NetworkId, NodeId, TaskId};
use tokio::sync::{Notify, watch};

use crate::error::NetworkError;
use crate::failover::{
    EndpointStates, Lost, Removed, Silent, Transitions, is_given_up, skip_backends,
    with_last_resorts, without_fallbacks,
};
use crate::model::NetworkView;

/// A snapshot of the endpoint tables of some networks, by network ID.
pub type Views = BTreeMap<NetworkId, Arc<NetworkView>>;

/// The reasons to skip backends that the managers list as ready.
#[derive(Clone, Debug, Default)]
struct Failures {
    /// The mesh (in-tunnel) addresses of the nodes with no WireGuard handshake yet.
    without_handshake: BTreeSet<String>,
    /// The nodes that are unreachable over plain VXLAN, and over WireGuard.
    unreachable: [BTreeSet<NodeId>; 2],
    /// The tasks that were given up, and hang on a reachable node.
    hung: BTreeSet<TaskId>,
    /// The endpoints on this node that have stopped serving.
    local: EndpointStates,
    /// The endpoints that other nodes have announced as failed.
    remote: EndpointStates,
}

impl Failures {
    /// Returns the nodes that are unreachable on the network's path. The probes test only overlays.
    fn unreachable_for(&self, table: &NetworkView) -> &BTreeSet<NodeId> {
        static NONE: BTreeSet<NodeId> = BTreeSet::new();
        match table.network.kind() {
            Driver::Overlay => &self.unreachable[usize::from(table.is_encrypted())],
            _ => &NONE,
        }
    }

    fn silent_for(&self, table: &NetworkView) -> Silent<'_> {
        Silent {
            nodes: self.unreachable_for(table),
            tasks: &self.hung,
        }
    }

    /// Returns `table` without the backends to skip.
    fn apply(&self, table: Arc<NetworkView>) -> Arc<NetworkView> {
        let (is_encrypted, unreachable) = (table.is_encrypted(), self.unreachable_for(&table));
        let awaits_handshake = is_encrypted && !self.without_handshake.is_empty();
        let states = self.local.iter().chain(&self.remote);
        let mut failed = states
            .filter(|(_, state)| state.is_down())
            .map(|(id, _)| id);
        if unreachable.is_empty() && !awaits_handshake && !failed.any(|id| is_ready(&table, id)) {
            return table;
        }
        let has_failed = |row: &EndpointEntry| {
            let id = row.task_id.as_str();
            self.local
                .get(id)
                .or(self.remote.get(id))
                .is_some_and(|state| state.is_down())
                || (is_encrypted && self.without_handshake.contains(&row.vtep))
        };
        Arc::new(skip_backends(&table, has_failed, unreachable))
    }
}

fn is_ready(table: &NetworkView, id: &TaskId) -> bool {
    table.endpoints.get(id).is_some_and(|row| row.ready)
}

/// An address of a task that was given up on a down node, but may still serve its connections.
#[derive(Debug)]
pub struct Suspect {
    pub task: TaskId,
    pub network: NetworkId,
    pub addr: IpAddr,
}

/// Reachability and path MTU of other nodes, as they affect this node's networks.
#[derive(Debug, Default)]
struct Reachability {
    /// Copied on write, so that tables can be filtered without holding the lock.
    failures: Arc<Failures>,
    /// The lowest path MTU of each network; `u32::MAX` if no path restricts it.
    mtus: HashMap<NetworkId, u32>,
    removed: HashMap<NetworkId, Removed>,
    /// Networks to reprogram, because a handshake or a path MTU changed or an update failed.
    stale: BTreeSet<NetworkId>,
    /// Networks in which only the backends to skip have changed.
    rerouted: BTreeSet<NetworkId>,
}

/// The endpoint tables of the networks that are assigned to this node.
#[derive(Debug, Default)]
pub struct Tables {
    views: Mutex<HashMap<NetworkId, Arc<NetworkView>>>,
    /// Locked before `views`, if both are needed.
    reach: Mutex<Reachability>,
    /// Notified when a network is added to `Reachability::rerouted`.
    reroute: Notify,
    /// Notified when the tables or the unreachable nodes have changed.
    may_have_suspects: Notify,
    /// The failed endpoints on this node that a table still lists as ready.
    to_announce: watch::Sender<EndpointStates>,
}

impl Tables {
    /// Stores a network's table and returns the previous one.
    pub fn insert(&self, view: Arc<NetworkView>) -> Option<Arc<NetworkView>> {
        let (id, mut reach) = (NetworkId::from(&view.network.id), self.reach.lock());
        let old = self.views.lock().insert(id.clone(), Arc::clone(&view));
        if let Some(old) = &old {
            let failures = Arc::clone(&reach.failures);
            let removed = reach.removed.entry(id).or_default();
            removed.update(old, &view, failures.silent_for(old));
        }
        drop(reach);
        self.may_have_suspects.notify_one();
        self.review_failures();
        old
    }

    pub fn remove(&self, network: &NetworkId) {
        self.views.lock().remove(network);
        self.reach.lock().mtus.remove(network);
        self.reach.lock().removed.remove(network);
        self.review_failures();
    }

    pub fn clear(&self) {
        self.views.lock().clear();
        self.reach.lock().removed.clear();
        self.review_failures();
    }

    pub fn is_empty(&self) -> bool {
        self.views.lock().is_empty()
    }

    /// Returns a network's table as the managers sent it.
    pub fn assigned(&self, network: &NetworkId) -> Option<Arc<NetworkView>> {
        self.views.lock().get(network).cloned()
    }

    /// Returns the known tables of these networks, as the managers sent them.
    pub fn snapshot<'a>(&self, networks: impl Iterator<Item = &'a NetworkId>) -> Views {
        networks
            .filter_map(|id| Some((id.clone(), self.assigned(id)?)))
            .collect()
    }

    /// Returns the tables of all networks as the managers sent them, without the relay table.
    pub fn all(&self) -> Vec<Arc<NetworkView>> {
        let views = self.views.lock();
        let networks = views.values().filter(|view| view.network.id != RELAY_TABLE);
        networks.cloned().collect()
    }

    /// Returns a network's table for DNS and load balancing; see [`skip_backends`]. On an encrypted
    /// network, a task counts as ready only after a WireGuard handshake with its node.
    pub fn view(&self, network: &NetworkId) -> Option<Arc<NetworkView>> {
        let table = self.assigned(network)?;
        let view = without_fallbacks(self.failures().apply(table.clone()));
        Some(with_last_resorts(&table, view))
    }

    /// Returns the addresses of the endpoints that are ready for the managers, but have failed or
    /// are unreachable.
    pub fn skipped(&self, network: &NetworkId) -> BTreeSet<IpAddr> {
        let Some(table) = self.assigned(network) else {
            return BTreeSet::new();
        };
        let view = self.failures().apply(table.clone());
        table
            .endpoints
            .iter()
            .filter(|(id, row)| row.ready && !is_ready(&view, id))
            .flat_map(|(_, row)| row.addrs())
            .collect()
    }

    /// Returns the lost tasks of these networks.
    pub fn lost<'a>(&self, networks: impl IntoIterator<Item = &'a NetworkId>) -> Lost {
        let mut lost = Lost::default();
        for table in networks.into_iter().filter_map(|id| self.assigned(id)) {
            let removed = self.reach.lock().removed.get(&*table.network.id).cloned();
            let failures = self.failures();
            let silent = failures.silent_for(&table);
            lost.add(&table, &removed.unwrap_or_default(), silent);
        }
        lost
    }

    /// Waits until there are suspects, and returns them.
    pub async fn suspects(&self) -> Vec<Suspect> {
        loop {
            let (failures, mut suspects) = (self.failures(), Vec::new());
            for table in self.all() {
                let silent = failures.silent_for(&table);
                let rows = table.endpoints.iter();
                for (task, row) in rows.filter(|(_, row)| is_given_up(row) && !silent.contains(row))
                {
                    suspects.extend(row.addrs().map(|addr| Suspect {
                        task: task.clone(),
                        network: NetworkId::from(&table.network.id),
                        addr,
                    }));
                }
            }
            if !suspects.is_empty() {
                return suspects;
            }
            self.may_have_suspects.notified().await;
        }
    }

    /// Records that a suspect hangs. That holds for as long as its node is down.
    pub fn add_hung(&self, task: TaskId) {
        let mut reach = self.reach.lock();
        self.reroute_where(&mut reach, |table| table.endpoints.contains_key(&task));
        Arc::make_mut(&mut reach.failures).hung.insert(task);
        drop(reach);
        self.review_failures();
    }

    /// Whether no node is known to be unreachable.
    pub fn reaches_all_nodes(&self) -> bool {
        self.failures().unreachable.iter().all(BTreeSet::is_empty)
    }

    fn failures(&self) -> Arc<Failures> {
        self.reach.lock().failures.clone()
    }

    /// Like [`Self::view`], but fails for an unknown network.
    pub fn require(&self, network: &NetworkId) -> Result<Arc<NetworkView>, NetworkError> {
        self.view(network).ok_or_else(|| {
            NetworkError::Invalid(format!("network {network} is not known on this node"))
        })
    }

    /// Returns the subnets of all networks.
    pub fn subnets(&self) -> Vec<IpNet> {
        self.all()
            .iter()
            .flat_map(|view| view.network.cidrs())
            .collect()
    }

    /// Returns a network's lowest path MTU; `None` until all its paths are measured.
    pub fn path_mtu(&self, network: &NetworkId) -> Option<u32> {
        self.reach.lock().mtus.get(network).copied()
    }

    /// Records measured path MTUs, and schedules each network whose MTU changed for reprogramming.
    pub fn set_path_mtus(&self, mtus: impl Iterator<Item = (NetworkId, u32)>) {
        // A network with a standby path is measured twice.
        let mut lowest: BTreeMap<NetworkId, u32> = BTreeMap::new();
        for (network, mtu) in mtus {
            let known = lowest.entry(network).or_insert(mtu);
            *known = mtu.min(*known);
        }
        let mut reach = self.reach.lock();
        for (network, mtu) in lowest {
            if reach.mtus.insert(network.clone(), mtu) != Some(mtu) {
                reach.stale.insert(network);
            }
        }
    }

    /// Whether the node with the in-tunnel address `vtep` has not completed a WireGuard handshake.
    pub fn lacks_handshake(&self, vtep: &str) -> bool {
        self.failures().without_handshake.contains(vtep)
    }

    /// Records which nodes lack a WireGuard handshake. If that has changed, schedules the networks
    /// in `encrypted` for reprogramming.
    pub fn set_without_handshake<'a>(
        &self,
        peers: BTreeSet<String>,
        encrypted: impl Iterator<Item = &'a NetworkId>,
    ) {
        let mut reach = self.reach.lock();
        if reach.failures.without_handshake != peers {
            Arc::make_mut(&mut reach.failures).without_handshake = peers;
            reach.stale.extend(encrypted.cloned());
        }
    }

    /// Records which nodes are unreachable over WireGuard if `encrypted` is true, or else over plain
    /// VXLAN.
    pub fn set_unreachable(&self, encrypted: bool, nodes: BTreeSet<NodeId>) {
        let mut reach = self.reach.lock();
        let known = &mut Arc::make_mut(&mut reach.failures).unreachable[usize::from(encrypted)];
        let changed = &*known ^ &nodes;
        *known = nodes;
        self.may_have_suspects.notify_one();
        self.reroute_where(&mut reach, |table| {
            let mut backends = table
                .endpoints
                .values()
                .filter(|row| row.ready || row.expendable);
            table.is_encrypted() == encrypted
                && backends.any(|row| changed.contains(row.node_id.as_str()))
        });
    }

    /// See [`Dataplane::set_failed_endpoints`](crate::Dataplane::set_failed_endpoints).
    pub fn set_local_failures(&self, failed: EndpointStates) {
        let mut reach = self.reach.lock();
        let known = &reach.failures.local;
        let ids = known.keys().chain(failed.keys());
        let changed: Vec<TaskId> = ids
            .filter(|id| known.get(*id) != failed.get(*id))
            .cloned()
            .collect();
        if changed.is_empty() {
            return;
        }
        Arc::make_mut(&mut reach.failures).local = failed;
        self.reroute_where(&mut reach, |table| {
            changed.iter().any(|id| is_ready(table, id))
        });
        drop(reach);
        self.review_failures();
    }

    /// Records the failed endpoints that `node` has announced. Ignores those that no table places on
    /// that node.
    pub fn add_remote_failures(
        &self,
        node: &NodeId,
        failed: impl Iterator<Item = (TaskId, Transitions)>,
    ) {
        let mut reach = self.reach.lock();
        let tables = self.all();
        let is_on_node = |id: &TaskId| {
            let mut rows = tables.iter().filter_map(|table| table.endpoints.get(id));
            rows.any(|row| row.node_id == node.as_str())
        };
        let mut new = Vec::new();
        for (id, state) in failed {
            if reach.failures.remote.get(&id) < Some(&state) && is_on_node(&id) {
                if state.is_down() {
                    tracing::info!(task = %id, %node, "task has stopped serving; skipping it")
                } else {
                    tracing::info!(task = %id, %node, "task serves again")
                }
                Arc::make_mut(&mut reach.failures)
                    .remote
                    .insert(id.clone(), state);
                new.push(id);
            }
        }
        self.reroute_where(&mut reach, |table| new.iter().any(|id| is_ready(table, id)));
    }

    /// Subscribes to the failed endpoints on this node that a table still lists as ready.
    pub fn failures_to_announce(&self) -> watch::Receiver<EndpointStates> {
        self.to_announce.subscribe()
    }

    /// Forgets the remote failures that no longer apply, and updates the local ones to announce.
    fn review_failures(&self) {
        let mut reach = self.reach.lock();
        let views = self.views.lock();
        let is_listed = |id: &TaskId| views.values().any(|table| table.endpoints.contains_key(id));
        if !reach.failures.remote.keys().all(is_listed) {
            Arc::make_mut(&mut reach.failures)
                .remote
                .retain(|id, _| is_listed(id));
        }
        let is_still_given_up = |id: &TaskId| {
            let mut rows = views.values().filter_map(|table| table.endpoints.get(id));
            rows.any(|row| is_given_up(row))
        };
        if !reach.failures.hung.iter().all(is_still_given_up) {
            Arc::make_mut(&mut reach.failures)
                .hung
                .retain(is_still_given_up);
        }
        let ready: EndpointStates = reach
            .failures
            .local
            .iter()
            .filter(|(id, _)| views.values().any(|table| is_ready(table, id)))
            .map(|(id, state)| (id.clone(), *state))
            .collect();
        if *self.to_announce.borrow() != ready {
            self.to_announce.send_replace(ready);
        }
    }

    /// Schedules an update of the backends of each network that satisfies `is_affected`.
    fn reroute_where(&self, reach: &mut Reachability, is_affected: impl Fn(&NetworkView) -> bool) {
        for table in self.all().iter().filter(|table| is_affected(table)) {
            reach.rerouted.insert((&table.network.id).into());
            self.reroute.notify_one();
        }
    }

    /// Waits until the backends to skip have changed in some networks, and returns those networks.
    pub async fn rerouted(&self) -> BTreeSet<NetworkId> {
        loop {
            let networks = std::mem::take(&mut self.reach.lock().rerouted);
            if !networks.is_empty() {
                return networks;
            }
            self.reroute.notified().await;
        }
    }

    /// Schedules a network to be programmed into the kernel again.
    pub fn mark_stale(&self, network: NetworkId) {
        self.reach.lock().stale.insert(network);
    }

    pub fn has_stale(&self) -> bool {
        !self.reach.lock().stale.is_empty()
    }

    /// Removes and returns the networks that are scheduled for reprogramming.
    pub fn take_stale(&self) -> BTreeSet<NetworkId> {
        std::mem::take(&mut self.reach.lock().stale)
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;
    use swarm_proto::v1::NetworkSpec;

    use super::*;
    use crate::testing::view;

    #[test]
    fn a_task_on_an_encrypted_network_is_ready_only_after_a_handshake() {
        let (tables, secret) = (Tables::default(), NetworkId::from("secret"));
        let rows = [("t1", "10.0.1.2/24", "240.0.0.2")];
        let encrypted = NetworkSpec {
            driver_opts: [("encrypted".to_owned(), String::new())].into(),
            ..NetworkSpec::default()
        };
        tables.insert(Arc::new(view("secret", encrypted, &rows)));
        tables.insert(Arc::new(view("plain", NetworkSpec::default(), &rows)));
        let is_ready = |id: &str| tables.view(&id.into()).unwrap().endpoints["t1"].ready;

        tables.set_without_handshake(["240.0.0.2".to_owned()].into(), [&secret].into_iter());
        assert!(!is_ready("secret") && is_ready("plain"));
        assert!(tables.assigned(&secret).unwrap().endpoints["t1"].ready);
        assert_eq!(tables.take_stale(), [secret.clone()].into());

        tables.set_without_handshake(BTreeSet::new(), [&secret].into_iter());
        assert!(is_ready("secret") && tables.has_stale());
    }

    /// Returns a network in which the task `tN` of one service is on node `nN`, for each number N.
    fn service(id: &str, numbers: &[u8]) -> Arc<NetworkView> {
        let mut table = view(id, NetworkSpec::default(), &[]);
        for n in numbers {
            let row = EndpointEntry {
                task_id: format!("t{n}"),
                service_id: "web".to_owned(),
                node_id: format!("n{n}"),
                addr: format!("10.0.1.{n}/24"),
                ready: true,
                ..EndpointEntry::default()
            };
            table
                .endpoints
                .insert(format!("t{n}").into(), Arc::new(row));
        }
        Arc::new(table)
    }

    fn skipped(tables: &Tables) -> Vec<String> {
        let addrs = tables.skipped(&"a".into());
        addrs.iter().map(ToString::to_string).collect()
    }

    #[test]
    fn an_unreachable_node_affects_only_the_networks_that_use_that_path() {
        let tables = Tables::default();
        tables.insert(service("a", &[1, 2]));
        tables.insert(service("b", &[1, 3]));
        tables.set_unreachable(true, ["n2".into()].into());
        assert_eq!(tables.rerouted().now_or_never(), None);
        assert!(skipped(&tables).is_empty());

        tables.set_unreachable(false, ["n2".into()].into());
        assert_eq!(tables.rerouted().now_or_never(), Some(["a".into()].into()));
        assert_eq!(skipped(&tables), ["10.0.1.2"]);
    }

    fn ended(id: &str) -> (TaskId, Transitions) {
        (id.into(), Transitions::ENDED)
    }

    #[test]
    fn a_restarted_task_is_used_again_whatever_the_order_of_messages() {
        let tables = Tables::default();
        tables.insert(service("a", &[1, 2]));
        for (count, skips) in [(1, 1), (2, 0), (1, 0), (5, 1), (4, 1), (6, 0)] {
            tables.add_remote_failures(
                &"n2".into(),
                [("t2".into(), Transitions(count))].into_iter(),
            );
            assert_eq!(skipped(&tables).len(), skips, "{count}");
        }
    }

    #[test]
    fn only_its_own_node_can_announce_that_a_task_has_failed() {
        let tables = Tables::default();
        tables.insert(service("a", &[1, 2]));
        tables.add_remote_failures(&"n2".into(), ["t1", "t2", "t9"].into_iter().map(ended));
        assert_eq!(skipped(&tables), ["10.0.1.2"]);
        tables.insert(service("a", &[1]));
        assert!(tables.failures().remote.is_empty());
    }

    #[test]
    fn a_local_failure_is_announced_only_while_a_table_lists_the_task_as_ready() {
        let tables = Tables::default();
        let announced = tables.failures_to_announce();
        tables.set_local_failures([ended("t1")].into());
        assert!(announced.borrow().is_empty());
        tables.insert(service("a", &[1, 2]));
        assert_eq!(*announced.borrow(), [ended("t1")].into());
        assert_eq!(skipped(&tables), ["10.0.1.1"]);
        tables.insert(service("a", &[2]));
        assert!(announced.borrow().is_empty());
    }

    #[test]
    fn only_a_changed_path_mtu_makes_a_network_stale() {
        let tables = Tables::default();
        for (mtu, stale) in [(1400, 1), (1400, 0), (1300, 1)] {
            tables.set_path_mtus([("n1".into(), mtu)].into_iter());
            assert_eq!(tables.take_stale().len(), stale);
        }
        tables.remove(&"n1".into());
        assert_eq!(tables.path_mtu(&"n1".into()), None);
    }
}
