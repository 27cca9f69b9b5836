//! Applies a network's endpoint table to its sandboxes, its overlay and the DNS server.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::stream::{FuturesUnordered, StreamExt as _};
use swarm_proto::NetworkId;
use swarm_proto::network::Driver;
use tokio::sync::{Mutex, RwLock};
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use super::hung;
use super::repair::Repairer;
use crate::dns::client::{DnsClient, network_records};
use crate::error::NetworkError;
use crate::ingress::Ingress;
use crate::mesh::Meshes;
use crate::model::NetworkView;
use crate::overlay::{OverlayConfig, Overlays};
use crate::sandbox::Sandboxes;
use crate::sync::blocking;
use crate::tables::Tables;
use crate::timing::{
    CONNECTION_CHECK_PAUSE, DETOUR_TIMEOUT, HANDSHAKE_POLL_INTERVAL, HANDSHAKE_TIMEOUT,
};
use crate::underlay::DataPath;

/// The data plane components that an endpoint table is applied to.
#[derive(Debug)]
pub struct Targets {
    pub overlays: Arc<Overlays>,
    pub ingress: Arc<Ingress>,
    pub sandboxes: Arc<Sandboxes>,
    pub dns: Arc<DnsClient>,
}

/// Applies network updates to the kernel and DNS. Different networks are updated concurrently.
#[derive(Debug)]
pub struct Updater {
    /// Read-locked while one network is updated; write-locked while networks or their DNS records
    /// are reprogrammed from the stored tables.
    applying: RwLock<()>,
    /// Serialises WireGuard handshake polling.
    handshakes: Mutex<()>,
    tables: Arc<Tables>,
    data_path: Arc<DataPath>,
    meshes: Arc<Meshes>,
    repairer: Arc<Repairer>,
    targets: Targets,
}

impl Updater {
    pub fn new(
        tables: Arc<Tables>,
        data_path: Arc<DataPath>,
        meshes: Arc<Meshes>,
        repairer: Arc<Repairer>,
        targets: Targets,
    ) -> Self {
        Self {
            applying: RwLock::default(),
            handshakes: Mutex::default(),
            tables,
            data_path,
            meshes,
            repairer,
            targets,
        }
    }

    /// See [`Dataplane::set_network`](crate::Dataplane::set_network).
    pub async fn set_network(&self, mut view: NetworkView) -> Result<Duration, NetworkError> {
        let _guard = self.applying.read().await;
        if let (Driver::Bridge, Some(node)) = (view.network.kind(), self.data_path.node()) {
            let rows = view.endpoints.into_iter();
            view.endpoints = rows.filter(|(_, row)| row.node_id == *node).collect();
        }
        let (network, view) = (NetworkId::from(&view.network.id), Arc::new(view));
        let old = self.tables.insert(Arc::clone(&view));
        // Reject an invalid network now, rather than when the first task needs it.
        if let Some(underlay) = self.data_path.underlay() {
            OverlayConfig::parse(&view, underlay)?;
        }
        let applied = self
            .apply(&network, Change::between(old.as_deref(), &view))
            .await;
        // On failure, schedule a retry. Resending the same endpoints would not trigger one, because
        // they are already stored and would look unchanged.
        applied.inspect_err(|_| self.tables.mark_stale(network))
    }

    /// See [`Dataplane::forget_network`](crate::Dataplane::forget_network).
    pub async fn forget_network(&self, network: &NetworkId) -> Result<(), NetworkError> {
        let _guard = self.applying.read().await;
        self.tables.remove(network);
        // If this was the ingress network, detach the node. An earlier attempt may have failed.
        let id = network.clone();
        blocking(&self.targets.ingress, move |ingress| ingress.sync(&id)).await?;
        self.targets.dns.remove_network(network).await
    }

    /// Waits at most [`HANDSHAKE_TIMEOUT`] for the WireGuard handshake with a new peer, and
    /// [`DETOUR_TIMEOUT`] more if a relay reaches that peer.
    /// Meanwhile, reprograms each network in which a peer's reachability changes.
    pub async fn await_handshakes(&self) -> Result<(), NetworkError> {
        let begin = Instant::now();
        let _guard = self.handshakes.lock().await;
        loop {
            let underlay = self.data_path.underlay();
            let poll = move |meshes: &Meshes| Ok(meshes.poll_handshakes(underlay));
            let is_pending = blocking(&self.meshes, poll).await?;
            self.apply_stale().await?;
            if !is_pending || begin.elapsed() >= HANDSHAKE_TIMEOUT + DETOUR_TIMEOUT {
                return Ok(());
            }
            sleep(HANDSHAKE_POLL_INTERVAL).await;
        }
    }

    /// Reprograms the networks whose last update failed, or whose handshakes or path MTU changed.
    pub async fn apply_stale(&self) -> Result<(), NetworkError> {
        let shared = self.applying.read().await;
        if !self.tables.has_stale() {
            return Ok(());
        }
        drop(shared);
        let _exclusive = self.applying.write().await;
        let mut result = Ok(());
        for network in self.tables.take_stale() {
            if self.tables.assigned(&network).is_some()
                && let Err(error) = self.apply(&network, Change::unknown()).await
            {
                self.tables.mark_stale(network);
                result = Err(error);
            }
        }
        result
    }

    /// Updates load balancing and DNS whenever the backends to skip change, until cancelled.
    pub async fn follow_failures(&self, cancel: &CancellationToken) {
        let reroute = |network: NetworkId| async move {
            if let Err(error) = self.reroute(&network).await {
                tracing::warn!(%network, %error, "cannot update the network's backends; retrying");
                self.tables.mark_stale(network);
            }
        };
        // Do not wait for earlier changes: their DNS updates may be queued behind other work.
        let mut running = FuturesUnordered::new();
        loop {
            tokio::select! {
                () = cancel.cancelled() => break,
                networks = self.tables.rerouted() => running.extend(networks.into_iter().map(reroute)),
                Some(()) = running.next() => {}
            }
        }
        running.collect::<()>().await;
    }

    /// Checks the node's connections whenever a path to another node has returned. Never returns.
    ///
    /// All connections are checked, because one to a published port does not show which nodes it crosses.
    pub async fn follow_returns(&self) {
        let Targets {
            ingress, sandboxes, ..
        } = &self.targets;
        loop {
            self.meshes.path_returned().await;
            let ingress = Arc::clone(ingress);
            let check = move |sandboxes: &Sandboxes| {
                if let Err(error) = ingress.check_connections() {
                    tracing::debug!(%error, "cannot check the host's connections");
                }
                sandboxes.check_connections();
                Ok(())
            };
            if let Err(error) = blocking(sandboxes, check).await {
                tracing::warn!(%error, "cannot check the connections after an outage");
            }
            sleep(CONNECTION_CHECK_PAUSE).await;
        }
    }

    /// Repeats the prompts that reset the connections to tasks that are gone. Never returns.
    pub async fn repeat_prompts(&self) {
        let Targets {
            ingress, sandboxes, ..
        } = &self.targets;
        tokio::join!(sandboxes.repeat_prompts(), ingress.repeat_prompts());
    }

    /// Finds the replaced tasks that hang, whose connections are then reset. Never returns.
    pub async fn follow_hung_tasks(&self) {
        hung::follow(&self.tables, &self.targets.ingress, &self.targets.sandboxes).await;
    }

    /// Updates a network's backends.
    async fn reroute(&self, network: &NetworkId) -> Result<(), NetworkError> {
        let Targets {
            ingress,
            sandboxes,
            dns,
            ..
        } = &self.targets;
        let Some(table) = self.tables.assigned(network) else {
            return Ok(());
        };
        // A balancer reads the table under its own lock, so it need not wait for other updates.
        if table.is_ingress() {
            let id = network.clone();
            return blocking(ingress, move |ingress| ingress.sync(&id)).await;
        }
        let name = async {
            // A concurrent update could overwrite these records with older ones.
            let _exclusive = self.applying.write().await;
            match self.tables.view(network) {
                Some(view) => dns.set_network(network_records(&view)).await.map(drop),
                None => Ok(()),
            }
        };
        let (balanced, named) =
            tokio::join!(sandboxes.sync_load_balancers(network, Arc::default()), name);
        balanced.and(named)
    }

    /// Applies a network's current endpoint table.
    async fn apply(&self, network: &NetworkId, change: Change) -> Result<Duration, NetworkError> {
        let Targets {
            overlays,
            ingress,
            sandboxes,
            ..
        } = &self.targets;
        let id = network.clone();
        if self
            .tables
            .assigned(network)
            .is_some_and(|view| view.is_ingress())
        {
            let (sandboxes, repairer) = (Arc::clone(sandboxes), Arc::clone(&self.repairer));
            let publish = move |ingress: &Ingress| {
                ingress.sync(&id)?;
                sandboxes.sync_ingress_rules()?;
                repairer.wake();
                Ok(Duration::ZERO)
            };
            return blocking(ingress, publish).await;
        }
        // Routes and policies go first, so that they are ready when a new client's packets arrive.
        let followed = if change.routes_or_policy {
            sandboxes.follow_network(network).await
        } else {
            Ok(())
        };
        let synced = blocking(overlays, move |overlays| overlays.update(&id)).await;
        let balanced = self.sync_backends(network, change.gone).await;
        followed.and(synced).and(balanced)
    }

    /// Syncs a network's load balancers and DNS records. `gone` lists the removed addresses.
    async fn sync_backends(
        &self,
        network: &NetworkId,
        gone: Vec<IpAddr>,
    ) -> Result<Duration, NetworkError> {
        let Some(view) = self.tables.view(network) else {
            return Ok(Duration::ZERO);
        };
        let Targets { sandboxes, dns, .. } = &self.targets;
        let (balanced, named) = tokio::join!(
            sandboxes.sync_load_balancers(network, gone.into()),
            dns.set_network(network_records(&view)),
        );
        balanced.and(named)
    }
}

/// The extra work that a network update needs, beyond forwarding entries, backends and DNS records.
#[derive(Debug, PartialEq, Eq)]
struct Change {
    /// Whether the sandboxes' routes or policy rules may be outdated.
    routes_or_policy: bool,
    /// The addresses that were removed, or that have another MAC address now.
    gone: Vec<IpAddr>,
}

impl Change {
    /// Returns the change to assume when there is no earlier table to compare with.
    fn unknown() -> Self {
        Self {
            routes_or_policy: true,
            gone: Vec::new(),
        }
    }

    fn between(old: Option<&NetworkView>, new: &NetworkView) -> Self {
        /// Pairs each address with the endpoint's primary address, which determines its MAC.
        fn addrs(view: &NetworkView) -> BTreeSet<(IpAddr, &str)> {
            let rows = view.endpoints.values();
            rows.flat_map(|row| row.addrs().map(|addr| (addr, row.addr.as_str())))
                .collect()
        }
        old.map_or_else(Self::unknown, |old| Self {
            // Policy rules list client addresses, so any endpoint change can affect them.
            routes_or_policy: new.network.policy().is_some() || old.network != new.network,
            gone: addrs(old)
                .difference(&addrs(new))
                .map(|(addr, _)| *addr)
                .collect(),
        })
    }
}

#[cfg(test)]
mod tests {
    use swarm_proto::v1::{NetworkPolicy, NetworkSpec};

    use super::*;
    use crate::testing::view;

    const ROWS: [(&str, &str, &str); 2] = [
        ("t1", "10.0.1.2/24", "192.0.2.1"),
        ("t2", "10.0.1.3/24", "192.0.2.2"),
    ];

    #[test]
    fn removing_an_endpoint_changes_no_route() {
        let old = view("n1", NetworkSpec::default(), &ROWS);
        let change = Change::between(Some(&old), &view("n1", NetworkSpec::default(), &ROWS[..1]));
        assert!(!change.routes_or_policy);
        assert_eq!(change.gone, [IpAddr::from([10, 0, 1, 3])]);
        assert_eq!(Change::between(None, &old), Change::unknown());
    }

    #[test]
    fn any_update_of_a_network_with_a_policy_syncs_the_policy() {
        let spec = NetworkSpec {
            policy: Some(NetworkPolicy::default()),
            ..NetworkSpec::default()
        };
        let table = view("n1", spec, &ROWS);
        assert!(Change::between(Some(&table), &table).routes_or_policy);
    }
}
