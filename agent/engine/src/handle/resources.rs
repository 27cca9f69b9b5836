//! Networks of this node.

use std::collections::BTreeMap;

use swarm_network::bridges;
use swarm_proto::id::docker_id;
use swarm_proto::v1::{BridgeNetwork, ContainerEndpoint, ContainerPhase, Network};
use swarm_proto::{ContainerId, TaskId};
use swarm_sys::retry::{BACKOFF, RETRY};
use tonic::Status;

use super::{Containers, Result, uncancellable};
use crate::connect::{endpoints, uses_cluster_networks};
use crate::endpoints::{check_endpoint, resolve_network, resolve_or_defer};
use crate::error::{ContainerError, ErrorKind};
use crate::links;
use crate::networks::{NONE, PREDEFINED};
use crate::request::Change;
use crate::sandbox::{Mode, mode};
use crate::view::{ContainerView, LinkView, NetworkDriver, NetworkView};

impl Containers {
    /// Lists the local networks: "bridge", "host", "none" and the user-defined bridges.
    ///
    /// # Errors
    /// Fails if the default bridge cannot be created.
    pub async fn networks(&self) -> Result<Vec<NetworkView>> {
        self.0.networks.ensure_default().await?;
        let all = self.list();
        let bridges = self.0.networks.all().into_iter();
        let bridges = bridges.map(|network| (NetworkDriver::Bridge, network));
        let others = predefined().into_iter();
        Ok(bridges
            .chain(others)
            .map(|(driver, network)| network_view(driver, network, &all))
            .collect())
    }

    /// Finds a local network by name, ID or unique ID prefix.
    ///
    /// # Errors
    /// Fails if the reference matches no network or is ambiguous.
    pub async fn network(&self, reference: &str) -> Result<NetworkView> {
        self.0.networks.ensure_default().await?;
        let all = self.list();
        let mut others = predefined().into_iter();
        let exactly = |network: &BridgeNetwork| {
            network.name == reference || docker_id(&network.id) == reference
        };
        if let Some((driver, network)) = others.find(|(_, network)| exactly(network)) {
            return Ok(network_view(driver, network, &all));
        }
        match self.0.networks.find(reference) {
            Ok(network) => Ok(network_view(NetworkDriver::Bridge, network, &all)),
            Err(error) => {
                let mut others = predefined().into_iter();
                let begins =
                    |network: &BridgeNetwork| docker_id(&network.id).starts_with(reference);
                let found = others.find(|(_, network)| !reference.is_empty() && begins(network));
                found
                    .map(|(driver, network)| network_view(driver, network, &all))
                    .ok_or(error)
            }
        }
    }

    /// Fetches the cluster networks from a manager. Empty while the node is not in a swarm.
    ///
    /// # Errors
    /// Fails if no manager responds.
    pub async fn cluster_networks(&self) -> std::result::Result<Vec<Network>, Status> {
        self.0.attachments.networks().await
    }

    /// Creates a bridge network. Fills in `id`, `created_at` and, if it is empty, `pool`.
    ///
    /// # Errors
    /// Fails if the name is taken or the subnet overlaps that of another network.
    pub async fn create_network(&self, network: BridgeNetwork) -> Result<NetworkView> {
        let shared = self.0.clone();
        let made = uncancellable(async move {
            let made = shared.networks.create(network).await?;
            shared.emit_network_event(&made, "create");
            Ok(made)
        });
        Ok(network_view(NetworkDriver::Bridge, made.await?, &[]))
    }

    /// Removes a local network.
    ///
    /// # Errors
    /// Fails if a container is connected to it or it is predefined.
    pub async fn remove_network(&self, reference: &str) -> Result<()> {
        let NetworkView {
            network,
            containers,
            ..
        } = self.network(reference).await?;
        let name = &network.name;
        if PREDEFINED.contains(&name.as_str()) || network.id == bridges::DEFAULT {
            let text = format!("{name} is a pre-defined network and cannot be removed");
            return Err(ContainerError::forbidden(text));
        }
        if !containers.is_empty() {
            let users = containers.iter();
            let users = users.map(|view| {
                format!(
                    "name:{:?} id:{:?}",
                    view.container.name,
                    &view.docker_id[..12]
                )
            });
            let users = users.collect::<Vec<_>>().join(", ");
            return Err(ContainerError::forbidden(format!(
                "error while removing network: network {name} has active endpoints ({users})"
            )));
        }
        self.remember_bridge(&network).await;
        self.0.networks.remove(&network.id).await?;
        self.0.emit_network_event(&network, "destroy");
        Ok(())
    }

    /// Makes the stopped containers of a bridge refer to it by name, so that they find a later
    /// bridge of that name. This is harmless if the bridge then stays.
    async fn remember_bridge(&self, bridge: &BridgeNetwork) {
        for view in self.list().iter().filter(|view| view.task.is_none()) {
            if !endpoints(&view.container).any(|one| one.network_id == bridge.id) {
                continue;
            }
            let (id, name) = (bridge.id.clone(), bridge.name.clone());
            let change = Change::RememberBridge { id, name };
            // A container that is being removed rejects changes, and needs no network.
            if let Err(error) = self.change(&view.docker_id, view, change).await {
                tracing::debug!(%error, "cannot record the name of a container's network");
            }
        }
    }

    /// Removes the bridges that have no running container and for which `chosen` returns true.
    /// Returns their names.
    ///
    /// # Errors
    /// Fails if a bridge cannot be removed.
    pub async fn prune_networks(
        &self,
        chosen: impl Fn(&NetworkView) -> bool + Send + Sync,
    ) -> Result<Vec<String>> {
        let mut removed = Vec::new();
        for view in self.networks().await? {
            let own = view.driver == NetworkDriver::Bridge && view.network.id != bridges::DEFAULT;
            if !own || !view.containers.is_empty() || !chosen(&view) {
                continue;
            }
            match self.remove_network(&view.network.id).await {
                Ok(()) => removed.push(view.network.name),
                // Meanwhile, a container has connected or another request has removed the network.
                Err(error) if matches!(error.kind, ErrorKind::Forbidden | ErrorKind::NotFound) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(removed)
    }

    /// Connects a container to another network, even while it is running. `endpoint.network_id`
    /// may be a name or an ID. If a stopped container is already connected, replaces its settings.
    ///
    /// # Errors
    /// Fails if the container is running and already connected, or has no network namespace of its own.
    pub async fn connect(&self, reference: &str, mut endpoint: ContainerEndpoint) -> Result<()> {
        let view = self.standalone(reference, "connect")?;
        if endpoint.network_id == NONE {
            let is_isolated = mode(view.container.networking.as_ref()) == Mode::Own
                && endpoints(&view.container).next().is_none();
            return if is_isolated {
                Ok(())
            } else {
                Err(ContainerError::invalid(
                    "container cannot be connected to multiple networks with one of the networks in private (none) mode",
                ))
            };
        }
        if view.is_running() {
            resolve_network(&self.0, &mut endpoint).await?
        } else {
            resolve_or_defer(&self.0, &mut endpoint).await?
        }
        check_endpoint(&endpoint)?;
        self.change(reference, &view, Change::Connect(endpoint))
            .await
    }

    /// Lists the links (`--link`) on the default bridge.
    #[must_use]
    pub fn links(&self) -> Vec<LinkView> {
        links::list(&self.0.registry)
    }

    /// Removes a container's link (`--link`) with this alias.
    ///
    /// # Errors
    /// Fails if there is no such link.
    pub async fn unlink(&self, reference: &str, alias: &str) -> Result<()> {
        let view = self.standalone(reference, "unlink")?;
        self.change(reference, &view, Change::Unlink(alias.to_owned()))
            .await
    }

    /// Disconnects a container from a network.
    ///
    /// # Errors
    /// Fails if the container is not connected, unless `force` is set and the network is gone.
    pub async fn disconnect(&self, reference: &str, network: &str, force: bool) -> Result<()> {
        let view = self.standalone(reference, "disconnect")?;
        let networking = view.container.networking.clone().unwrap_or_default();
        // There is nothing to remove, but Docker's users must take this step before they connect
        // such a container to a network.
        if network == NONE && networking.endpoints.is_empty() {
            return Ok(());
        }
        let mut endpoints = networking.endpoints.into_iter();
        let recorded = endpoints.find(|one| {
            one.network_id == network
                || one.network_name == network
                || (!one.network_name.is_empty() && one.network_id.starts_with(network))
        });
        let network = match self.0.networks.find(network) {
            // An endpoint whose bridge was removed has the bridge's name in place of its ID.
            _ if recorded
                .as_ref()
                .is_some_and(|one| one.network_id == network) =>
            {
                network.to_owned()
            }
            Ok(network) => network.id,
            Err(error) => match recorded {
                Some(endpoint) => endpoint.network_id,
                // The reference may name a network that no longer exists.
                None if force => network.to_owned(),
                None => return Err(error),
            },
        };
        self.change(reference, &view, Change::Disconnect { network, force })
            .await
    }

    /// Disconnects every container from the networks of the swarm that this node has left, because
    /// the managers will reassign the containers' addresses. Ends that swarm's reservations and moves
    /// of volumes.
    ///
    /// # Errors
    /// Returns the first error. The remaining containers are still disconnected.
    pub async fn leave_swarm(&self) -> Result<()> {
        let mut result = self.0.volumes.leave_swarm().await;
        for view in self.list().iter().filter(|view| view.task.is_none()) {
            let is_up = view.is_running() || view.phase() == ContainerPhase::Restarting;
            if is_up && uses_cluster_networks(&view.container) {
                let left = self.change(&view.docker_id, view, Change::LeaveSwarm);
                result = result.and(left.await);
            }
        }
        result
    }

    /// Re-requests network attachments whenever the managers have lost them. Never returns.
    pub(super) async fn keep_attached(self) {
        loop {
            let lost = self.0.attachments.lost().await;
            let mut backoff = BACKOFF;
            // First let all containers reclaim their old addresses. Only then allow new addresses,
            // so that no container is given the old address of another.
            while !(self.reattach(&lost, false).await && self.reattach(&lost, true).await) {
                tokio::time::sleep(backoff.next_delay()).await;
            }
            // Pause before checking again: `lost` returns the same attachments until the node
            // receives new assignments.
            tokio::time::sleep(RETRY).await;
        }
    }

    /// Reattaches each of these containers. Returns true if none failed.
    async fn reattach(&self, lost: &BTreeMap<ContainerId, Vec<TaskId>>, may_move: bool) -> bool {
        let mut is_done = true;
        for (id, lost) in lost {
            // The container may have been removed meanwhile.
            let Ok(view) = self.standalone(id, "attach") else {
                continue;
            };
            let lost = lost.clone();
            if let Err(error) = self
                .change(id, &view, Change::Reattach { lost, may_move })
                .await
            {
                tracing::warn!(container = %id, %error, "cannot reattach a container to its networks; retrying");
                is_done = false;
            }
        }
        is_done
    }
}

/// Returns the predefined networks that are not bridges: "host" and "none".
fn predefined() -> [(NetworkDriver, BridgeNetwork); 2] {
    let named = |name: &str| BridgeNetwork {
        id: name.to_owned(),
        name: name.to_owned(),
        ..BridgeNetwork::default()
    };
    [
        (NetworkDriver::Host, named("host")),
        (NetworkDriver::Null, named("none")),
    ]
}

fn network_view(
    driver: NetworkDriver,
    network: BridgeNetwork,
    all: &[ContainerView],
) -> NetworkView {
    let on = |view: &&ContainerView| {
        let networking = view.container.networking.as_ref();
        view.is_running()
            && networking.is_some_and(|networking| {
                let mut endpoints = networking.endpoints.iter();
                match driver {
                    NetworkDriver::Bridge => endpoints.any(|one| one.network_id == network.id),
                    _ => networking.mode == network.id,
                }
            })
    };
    NetworkView {
        driver,
        docker_id: docker_id(&network.id),
        containers: all.iter().filter(on).cloned().collect(),
        network,
    }
}
