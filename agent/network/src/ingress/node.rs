//! The node's side of ingress: attaches the host to the ingress network while a port is published.

use std::io;
use std::os::fd::{AsFd as _, OwnedFd};
use std::sync::Arc;

use parking_lot::Mutex;
use swarm_proto::NetworkId;
use swarm_proto::defaults::INGRESS_LINK as LINK;
use swarm_sys::owner::Owner;

use super::endpoint::IngressEndpoint;
use super::plan::plan;
use super::resets::Resets;
use crate::error::{NetworkError, failed_to};
use crate::gateway::{Gateway, RepairReport};
use crate::host::reset::Survivor;
use crate::host::{Host, connections};
use crate::https::{self, Https};
use crate::overlay::Overlays;
use crate::proxy::{Proxy, Publisher};
use crate::repeats::Repeats;
use crate::sync::blocking;
use crate::tables::Tables;
use crate::underlay::DataPath;

/// Publishes the ports of all services on this node.
#[derive(Debug)]
pub struct Ingress {
    /// Serialises attaching the node to the ingress network and detaching it.
    membership: Mutex<()>,
    endpoint: Mutex<IngressEndpoint>,
    /// The clients whose connections must still be prompted again.
    survivors: Repeats<Survivor>,
    resets: Mutex<Resets>,
    host: Arc<Mutex<Host>>,
    tables: Arc<Tables>,
    data_path: Arc<DataPath>,
    overlays: Arc<Overlays>,
    gateway: Arc<Gateway>,
    proxy: Arc<Proxy>,
    https: Arc<Https>,
}

impl Ingress {
    pub fn new(
        host: Arc<Mutex<Host>>,
        tables: Arc<Tables>,
        data_path: Arc<DataPath>,
        overlays: Arc<Overlays>,
        gateway: Arc<Gateway>,
        proxy: Arc<Proxy>,
        https: Arc<Https>,
    ) -> Self {
        Self {
            membership: Mutex::default(),
            endpoint: Mutex::default(),
            survivors: Repeats::default(),
            resets: Mutex::default(),
            host,
            tables,
            data_path,
            overlays,
            gateway,
            proxy,
            https,
        }
    }

    /// Returns the ingress network that the node is attached to.
    pub fn network(&self) -> Option<NetworkId> {
        self.endpoint.lock().network().cloned()
    }

    /// Syncs the node's ingress endpoint and published ports with the network's endpoint table.
    /// Removes the endpoint and the ports if the network is no longer known.
    pub fn sync(&self, network: &NetworkId) -> Result<(), NetworkError> {
        let _guard = self.membership.lock();
        let Some(view) = self.tables.view(network) else {
            return self.leave(network);
        };
        let Some(underlay) = self.data_path.underlay() else {
            return Ok(());
        };
        let Some(mut plan) = plan(&view, underlay.of(&view.network).addr) else {
            return self.leave(network);
        };
        plan.skipped = self.tables.skipped(network);
        plan.lost = self.tables.lost([network]);
        if let Some(earlier) = self.network().filter(|earlier| earlier != network) {
            self.leave(&earlier)?;
        }
        let routes = https::routes(&view, view.holder(plan.own.addr()), &plan.skipped);
        self.overlays.with_overlay(network, |overlay| {
            let host = self.host.lock();
            self.gateway.enable_forwarding(&host, plan.has_ipv6())?;
            let path_mtu = self
                .tables
                .path_mtu(network)
                .into_iter()
                .chain([underlay.max_payload_of(&view.network)])
                .min();
            let is_new = self.network().is_none();
            let stranded = self.endpoint.lock().attach(
                &host,
                &self.proxy,
                overlay,
                network,
                plan,
                path_mtu,
            )?;
            self.reset(&host, stranded);
            if is_new {
                self.gateway.follow_ports(&host);
            }
            Ok(())
        })?;
        self.https.set_routes(routes);
        Ok(())
    }

    /// Resets these clients' connections, whose conntrack entries have been deleted.
    fn reset(&self, host: &Host, clients: Vec<Survivor>) {
        self.resets.lock().begin(host, &clients);
        self.survivors.add(clients);
    }

    /// Stops resetting connections, and removes the rules for that.
    pub fn end_resets(&self) {
        let host = self.host.lock();
        self.resets.lock().clear(&host);
    }

    /// Returns the host's network namespace; `None` if it cannot be opened.
    pub fn netns(&self) -> Option<OwnedFd> {
        self.host.lock().descriptor().ok()
    }

    /// Prompts the clients of reset connections again, because a packet may have been lost. Never
    /// returns.
    pub async fn repeat_prompts(self: &Arc<Self>) {
        let send = |clients: Vec<_>| async move {
            let prompt = move |this: &Self| {
                let host = this.host.lock();
                this.resets.lock().repeat(&host, &clients);
                Ok(())
            };
            if let Err(error) = blocking(self, prompt).await {
                tracing::warn!(%error, "cannot prompt the clients of published ports");
            }
        };
        self.survivors.follow(send).await;
    }

    /// Checks the connections of the host's namespace, which has the proxies and the containers with
    /// host networking, and those that were forwarded to lost tasks.
    pub fn check_connections(&self) -> io::Result<()> {
        let netns = {
            let (host, is_outage_over) = (self.host.lock(), self.tables.reaches_all_nodes());
            let clients = self.endpoint.lock().clients_to_prompt(is_outage_over);
            self.resets.lock().begin(&host, &clients);
            host.descriptor()?
        };
        connections::check(netns.as_fd())
    }

    /// After a restart, takes over the node's existing ingress interface. `wanted` is the ingress
    /// network that the node should be on; if it is `None`, the interface is removed.
    pub fn adopt(&self, wanted: Option<NetworkId>) -> Result<(), NetworkError> {
        if let Some(attached) = self.network() {
            if wanted.is_some() {
                return Ok(());
            }
            let _guard = self.membership.lock();
            return self.leave(&attached);
        }
        let host = self.host.lock();
        self.resets.lock().adopt(&host);
        if wanted.is_none() {
            self.proxy.retain(Publisher::Ingress, |_| false);
            self.https.set_routes(Default::default());
        }
        match (has_interface(&host)?, wanted) {
            (true, Some(network)) => self.endpoint.lock().adopt(network),
            (true, None) => self.remove_endpoint(&host)?,
            (false, _) => {}
        }
        Ok(())
    }

    /// Restores the routes and rules of published ports, and reports ports that are in use. The
    /// caller holds the lock of `host`.
    pub fn repair_ports(&self, host: &Host, report: &mut RepairReport) -> Result<(), NetworkError> {
        self.resets.lock().expire(host);
        let mut endpoint = self.endpoint.lock();
        if endpoint.repair(host, &self.proxy)? {
            report
                .restored
                .push("the nftables rules for published ports".to_owned());
        }
        report.problems.extend(endpoint.problems());
        report
            .problems
            .extend_from_slice(&self.https.problems().borrow());
        Ok(())
    }

    /// Attaches the node to the ingress network if an earlier attempt failed or the interface is
    /// missing. Returns true if another program had removed the interface.
    pub fn repair_interface(&self) -> Result<bool, NetworkError> {
        let Some(view) = self.tables.all().into_iter().find(|view| view.is_ingress()) else {
            return Ok(false);
        };
        let was_attached = self.network().is_some();
        let exists = has_interface(&self.host.lock())?;
        if was_attached && exists {
            return Ok(false);
        }
        self.sync(&NetworkId::from(&view.network.id))?;
        Ok(was_attached)
    }

    /// Detaches the node from the ingress network. Succeeds if it is not attached. The caller holds
    /// `membership`.
    fn leave(&self, network: &NetworkId) -> Result<(), NetworkError> {
        if self.network().as_ref() != Some(network) {
            return Ok(());
        }
        let plan = self.endpoint.lock().stop_repairing();
        self.proxy.retain(Publisher::Ingress, |_| false);
        self.https.set_routes(Default::default());
        let host = self.host.lock();
        let reset_all = || {
            if let Some(plan) = plan.clone() {
                self.reset(&host, IngressEndpoint::delete_all_flows(&host, plan)?);
            }
            Ok::<_, NetworkError>(())
        };
        // The HTTPS proxy's connections can be reset only while the interface exists. Until its rules
        // are gone, however, clients can open new ones.
        let before = reset_all();
        self.remove_endpoint(&host)?;
        if let Err(error) = before.and(reset_all()) {
            tracing::warn!(%error, "cannot reset the connections of published ports");
        }
        drop(host);
        self.overlays.detach(&Owner::Node, network)?;
        *self.endpoint.lock() = IngressEndpoint::default();
        Ok(())
    }

    fn remove_endpoint(&self, host: &Host) -> Result<(), NetworkError> {
        // A node that leaves right after an upgrade may still have rules that were never replaced.
        self.gateway.follow_ports(host);
        IngressEndpoint::remove(host)?;
        self.gateway.follow_ports(host);
        Ok(())
    }
}

fn has_interface(host: &Host) -> Result<bool, NetworkError> {
    let link = host
        .route
        .link(LINK)
        .map_err(failed_to("look up the ingress interface"))?;
    Ok(link.is_some())
}
