//! Applies a network's endpoint table to its sandboxes, its overlay and the DNS server.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::future::try_join_all;
use swarm_proto::NetworkId;
use swarm_proto::network::Driver;

use super::dns::client::network_records;
use super::ingress::is_ingress;
use super::inner::Inner;
use super::overlay::OverlayConfig;
use super::sandbox::LiveSandbox;
use super::{NetworkError, NetworkView};
use crate::timing::{HANDSHAKE_POLL_INTERVAL, HANDSHAKE_TIMEOUT};

impl Inner {
    /// See [`super::Dataplane::set_network`].
    pub(super) async fn set_table(
        self: &Arc<Self>,
        mut view: NetworkView,
    ) -> Result<Duration, NetworkError> {
        let _guard = self.applying.read().await;
        if let (Driver::Bridge, Some((node, ..))) = (view.network.kind(), &*self.data_path.lock()) {
            view.endpoints = view
                .endpoints
                .into_iter()
                .filter(|(_, row)| row.node_id == **node)
                .collect();
        }
        let (network, view) = (NetworkId::from(&view.network.id), Arc::new(view));
        let old = self.views.lock().insert(network.clone(), Arc::clone(&view));
        // Reject an invalid network now, rather than when the first task needs it.
        if let Some(underlay) = *self.underlay.lock() {
            OverlayConfig::parse(&view, underlay)?;
        }
        let follow = view.network.policy().is_some()
            || old.as_ref().is_none_or(|old| old.network != view.network);
        let gone = old.map_or_else(Vec::new, |old| gone_addresses(&old, &view));
        let applied = self.apply(network.clone(), follow, gone).await;
        // Mark a failed network for a retry: the same table, if sent again, would look unchanged.
        self.reach
            .lock()
            .stale
            .extend(applied.is_err().then_some(network));
        applied
    }

    /// Applies a network's current endpoint table. If `follow` is true, also updates the sandboxes'
    /// routes and policies. `gone` lists the addresses that were removed.
    async fn apply(
        self: &Arc<Self>,
        network: NetworkId,
        follow: bool,
        gone: Vec<IpAddr>,
    ) -> Result<Duration, NetworkError> {
        let id = network.clone();
        if self.view(&network).is_some_and(|view| is_ingress(&view)) {
            return self
                .blocking(move |inner| inner.apply_ingress(&id))
                .await
                .map(|()| Duration::ZERO);
        }
        // Routes and policies go first, so that they are ready when a new client's packets arrive.
        let followed = match follow {
            true => self.in_sandboxes(&network, Self::follow).await,
            false => Ok(()),
        };
        let synced = self.blocking(move |inner| match inner.network_slot(&id).lock().as_mut() {
            Some(overlay) => inner.sync_network(overlay, &id),
            None => Ok(()),
        });
        let synced = synced.await;
        let Some(view) = self.view(&network) else {
            return Ok(Duration::ZERO);
        };
        let gone = Arc::new(gone);
        let balance = self.in_sandboxes(&network, move |inner, live, _| {
            inner.sync_load_balancer(live, &gone)
        });
        let (balanced, named) = tokio::join!(balance, self.dns.set_network(network_records(&view)));
        followed.and(synced).and(balanced).and(named)
    }

    /// Updates the node's published ports, and the ports that each task opens to ingress traffic.
    fn apply_ingress(&self, network: &NetworkId) -> Result<(), NetworkError> {
        self.sync_ingress(network)?;
        for slot in self.all_sandboxes() {
            if let Some(live) = slot.lock().as_mut() {
                self.open_ports(live)?;
            }
        }
        self.wake_repair.notify_one();
        Ok(())
    }

    /// Runs `work` concurrently on all sandboxes of a network.
    async fn in_sandboxes(
        self: &Arc<Self>,
        network: &NetworkId,
        work: impl Fn(&Self, &mut LiveSandbox, &NetworkId) -> Result<(), NetworkError>
        + Clone
        + Send
        + 'static,
    ) -> Result<(), NetworkError> {
        let each = self.all_sandboxes().into_iter().map(move |slot| {
            let (network, work) = (network.clone(), work.clone());
            self.blocking(move |inner| match slot.lock().as_mut() {
                Some(live) if live.plan.attachments.iter().any(|(id, _)| *id == network) => {
                    work(inner, live, &network)
                }
                _ => Ok(()),
            })
        });
        try_join_all(each).await.map(drop)
    }

    /// Waits at most [`HANDSHAKE_TIMEOUT`] for pending WireGuard handshakes with new peers.
    /// Meanwhile, reprograms each network in which a peer's reachability changes.
    pub(super) async fn await_handshakes(self: &Arc<Self>) -> Result<(), NetworkError> {
        let begin = tokio::time::Instant::now();
        let _guard = self.handshake_lock.lock().await;
        loop {
            let awaits = self.blocking(|inner| {
                let underlay = *inner.underlay.lock();
                let mut meshes = inner.meshes.lock();
                // Ignore errors here: `Meshes::hops` reports them.
                let synced = underlay.is_some_and(|underlay| meshes.sync_tunnel(underlay).is_ok());
                inner.update_reachability(&meshes);
                Ok(synced && meshes.awaits_handshake())
            });
            let awaits = awaits.await?;
            self.apply_stale().await?;
            if !awaits || begin.elapsed() >= HANDSHAKE_TIMEOUT {
                return Ok(());
            }
            tokio::time::sleep(HANDSHAKE_POLL_INTERVAL).await;
        }
    }

    /// Reapplies the tables of the networks that are marked stale.
    pub(super) async fn apply_stale(self: &Arc<Self>) -> Result<(), NetworkError> {
        let shared = self.applying.read().await;
        if self.reach.lock().stale.is_empty() {
            return Ok(());
        }
        drop(shared);
        let _alone = self.applying.write().await;
        let stale = std::mem::take(&mut self.reach.lock().stale);
        let mut result = Ok(());
        for network in stale
            .into_iter()
            .filter(|network| self.views.lock().contains_key(network))
        {
            if let Err(error) = self.apply(network.clone(), true, Vec::new()).await {
                self.reach.lock().stale.insert(network);
                result = Err(error);
            }
        }
        result
    }
}

/// Returns the addresses in `old` that are missing from `new` or have another MAC address there.
fn gone_addresses(old: &NetworkView, new: &NetworkView) -> Vec<IpAddr> {
    fn addrs(view: &NetworkView) -> BTreeSet<(IpAddr, &str)> {
        view.endpoints
            .values()
            .flat_map(|row| row.addrs().map(|addr| (addr, row.addr.as_str())))
            .collect()
    }
    addrs(old)
        .difference(&addrs(new))
        .map(|(addr, _)| *addr)
        .collect()
}
