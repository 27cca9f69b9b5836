//! The desired state of the cluster networks: each network's latest endpoint table, and what this
//! node has measured about the paths to its peers. Performs no I/O.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use ipnet::IpNet;
use parking_lot::Mutex;
use swarm_proto::NetworkId;

use crate::error::NetworkError;
use crate::model::NetworkView;

/// A snapshot of the endpoint tables of some networks, by network ID.
pub type Views = BTreeMap<NetworkId, Arc<NetworkView>>;

/// Reachability and path MTU of other nodes, as they affect this node's networks.
#[derive(Debug, Default)]
struct Reachability {
    /// The mesh (in-tunnel) addresses of the nodes with no WireGuard handshake yet.
    without_handshake: BTreeSet<String>,
    /// The lowest path MTU of each network; `u32::MAX` if no path restricts it.
    mtus: HashMap<NetworkId, u32>,
    /// Networks to reprogram, because reachability or a path MTU changed or an update failed.
    stale: BTreeSet<NetworkId>,
}

/// The endpoint tables of the networks that are assigned to this node.
#[derive(Debug, Default)]
pub struct Tables {
    views: Mutex<HashMap<NetworkId, Arc<NetworkView>>>,
    reach: Mutex<Reachability>,
}

impl Tables {
    /// Stores a network's table and returns the previous one.
    pub fn insert(&self, view: Arc<NetworkView>) -> Option<Arc<NetworkView>> {
        self.views.lock().insert((&view.network.id).into(), view)
    }

    pub fn remove(&self, network: &NetworkId) {
        self.views.lock().remove(network);
        self.reach.lock().mtus.remove(network);
    }

    pub fn clear(&self) {
        self.views.lock().clear();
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

    /// Returns all tables as the managers sent them.
    pub fn all(&self) -> Vec<Arc<NetworkView>> {
        self.views.lock().values().cloned().collect()
    }

    /// Returns a network's table for DNS and load balancing. On an encrypted network, a task counts
    /// as ready only after a WireGuard handshake with its node.
    pub fn view(&self, network: &NetworkId) -> Option<Arc<NetworkView>> {
        let table = self.assigned(network)?;
        let without_handshake = self.reach.lock().without_handshake.clone();
        if without_handshake.is_empty() || !table.is_encrypted() {
            return Some(table);
        }
        let mut view = NetworkView::clone(&table);
        for (task, row) in &table.endpoints {
            if without_handshake.contains(&row.vtep) {
                Arc::make_mut(&mut view.endpoints[task]).ready = false;
            }
        }
        Some(Arc::new(view))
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
        let mut reach = self.reach.lock();
        for (network, mtu) in mtus {
            if reach.mtus.insert(network.clone(), mtu) != Some(mtu) {
                reach.stale.insert(network);
            }
        }
    }

    /// Whether the node with the in-tunnel address `vtep` has not completed a WireGuard handshake.
    pub fn lacks_handshake(&self, vtep: &str) -> bool {
        self.reach.lock().without_handshake.contains(vtep)
    }

    /// Records which nodes lack a WireGuard handshake. If that has changed, schedules the networks
    /// in `encrypted` for reprogramming.
    pub fn set_without_handshake<'a>(
        &self,
        peers: BTreeSet<String>,
        encrypted: impl Iterator<Item = &'a NetworkId>,
    ) {
        let mut reach = self.reach.lock();
        if reach.without_handshake != peers {
            reach.without_handshake = peers;
            reach.stale.extend(encrypted.cloned());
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
