//! Volumes and networks of this node.

use std::collections::BTreeMap;

use swarm_network::bridges;
use swarm_proto::id::docker_id;
use swarm_proto::v1::{BridgeNetwork, ContainerEndpoint, Network, Volume};
use swarm_proto::{ContainerId, TaskId};
use swarm_sys::retry::{RETRY, RETRY_MAX};
use tonic::Status;

use super::{Containers, Result, uncancellable};
use crate::endpoints::{check_endpoint, resolve_network};
use crate::error::{ContainerError, ErrorKind};
use crate::networks::PREDEFINED;
use crate::request::Change;
use crate::sandbox::attachments_of;
use crate::view::{ContainerView, NetworkDriver, NetworkView, Pruned, VolumeView};
use crate::volume_removal;
use crate::volumes::Users;

impl Containers {
    // Volumes.

    /// Lists all volumes, sorted by name.
    #[must_use]
    pub fn volumes(&self) -> Vec<VolumeView> {
        let users = volume_removal::users(&self.0);
        let all = self.0.volumes.all().into_iter();
        all.map(|volume| self.volume_view(volume, &users)).collect()
    }

    /// Finds a volume by name.
    ///
    /// # Errors
    /// Fails if the volume does not exist.
    pub fn volume(&self, name: &str) -> Result<VolumeView> {
        let volume = self.0.volumes.get(name)?;
        Ok(self.volume_view(volume, &volume_removal::users(&self.0)))
    }

    /// Creates a volume, or returns the existing volume of that name. An empty name creates an
    /// anonymous volume with a random name.
    ///
    /// # Errors
    /// Fails if the name, the driver or an option is invalid.
    pub async fn create_volume(&self, volume: Volume) -> Result<VolumeView> {
        let shared = self.0.clone();
        let made = uncancellable(async move {
            let (volume, new) = shared.volumes.ensure(volume).await?;
            if new {
                shared.emit_volume_event(&volume.name, "create");
            }
            Ok(volume)
        });
        let made = made.await?;
        Ok(self.volume_view(made, &volume_removal::users(&self.0)))
    }

    /// Removes a volume and its data. With `force`, a missing volume is not an error.
    ///
    /// # Errors
    /// Fails if a container uses the volume.
    pub async fn remove_volume(&self, name: &str, force: bool) -> Result<()> {
        let (shared, name) = (self.0.clone(), name.to_owned());
        match uncancellable(async move { volume_removal::remove(&shared, &name, None).await }).await
        {
            Err(error) if force && error.kind == ErrorKind::NotFound => Ok(()),
            removed => removed,
        }
    }

    /// Releases the volumes of a task whose container was removed while no agent was running.
    pub async fn release_volumes(&self, owner: &swarm_sys::owner::Owner) {
        volume_removal::release(&self.0, &owner.as_str().into()).await;
    }

    /// Removes the unused volumes for which `chosen` returns true.
    ///
    /// # Errors
    /// Fails if a volume cannot be removed.
    pub async fn prune_volumes(
        &self,
        chosen: impl Fn(&VolumeView) -> bool + Send + Sync,
    ) -> Result<Pruned> {
        volume_removal::refresh_users(&self.0).await?;
        let mut pruned = Pruned::default();
        for view in self.volumes() {
            if !view.used_by.is_empty() || !chosen(&view) {
                continue;
            }
            let name = view.volume.name;
            let size = self.0.volumes.size(&name).await.unwrap_or_default();
            match self.remove_volume(&name, true).await {
                Ok(()) => {
                    pruned.removed.push(name);
                    pruned.reclaimed += size;
                }
                // A container has started using the volume meanwhile.
                Err(error) if error.kind == ErrorKind::Conflict => {}
                Err(error) => return Err(error),
            }
        }
        Ok(pruned)
    }

    /// Returns the size of a volume in bytes.
    ///
    /// # Errors
    /// Fails if the volume does not exist or cannot be read.
    pub async fn volume_size(&self, name: &str) -> Result<u64> {
        self.0.volumes.size(name).await
    }

    // Node-local networks.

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
        let _uses = self.0.uses.write().await;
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
        self.0.networks.remove(&network.id).await?;
        self.0.emit_network_event(&network, "destroy");
        Ok(())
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
    /// may be a name or an ID.
    ///
    /// # Errors
    /// Fails if the container is already connected or has no network namespace of its own.
    pub async fn connect(&self, reference: &str, mut endpoint: ContainerEndpoint) -> Result<()> {
        let view = self.standalone(reference, "connect")?;
        resolve_network(&self.0, &mut endpoint).await?;
        check_endpoint(&endpoint)?;
        self.change(reference, &view, Change::Connect(endpoint))
            .await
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
        let mut endpoints = networking.endpoints.into_iter();
        let clusters = endpoints.find(|one| {
            one.network_name == network
                || (!one.network_name.is_empty() && one.network_id.starts_with(network))
        });
        let network = match self.0.networks.find(network) {
            Ok(network) => network.id,
            Err(_) if let Some(endpoint) = clusters => endpoint.network_id,
            // The reference may name a network that no longer exists.
            Err(_) if force => network.to_owned(),
            Err(error) => return Err(error),
        };
        self.change(reference, &view, Change::Disconnect { network, force })
            .await
    }

    /// Disconnects every container from the networks of the swarm that this node has left, because
    /// the managers will reassign the containers' addresses.
    ///
    /// # Errors
    /// Returns the first error. The remaining containers are still disconnected.
    pub async fn leave_swarm(&self) -> Result<()> {
        let mut result = Ok(());
        for view in self.list().iter().filter(|view| view.task.is_none()) {
            if !attachments_of(&view.container).is_empty() {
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
            let mut pause = RETRY;
            // First let all containers reclaim their old addresses. Only then allow new addresses,
            // so that no container is given the old address of another.
            while !(self.reattach(&lost, false).await && self.reattach(&lost, true).await) {
                tokio::time::sleep(pause).await;
                pause = (pause * 2).min(RETRY_MAX);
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

    fn volume_view(&self, volume: Volume, users: &Users) -> VolumeView {
        let used_by = users.get(&volume.name).into_iter().flatten();
        VolumeView {
            path: self.0.volumes.path(&volume.name),
            used_by: used_by.cloned().collect(),
            volume,
        }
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
