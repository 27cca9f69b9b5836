//! Volumes and networks of this node.

use std::collections::BTreeMap;

use swarm_proto::id::docker_id;
use swarm_proto::v1::{BridgeNetwork, ContainerEndpoint, Network, Volume};
use swarm_proto::{ContainerId, TaskId};
use tonic::Status;

use super::{Containers, Result, whole};
use crate::containers::create::{check_endpoint, resolve_network};
use crate::containers::networks::PREDEFINED;
use crate::containers::request::Change;
use crate::containers::sandbox::attachments_of;
use crate::containers::volume_removal;
use crate::containers::volumes::Users;
use crate::containers::{
    ContainerError, ContainerView, ErrorKind, NetworkDriver, NetworkView, Pruned, VolumeView,
};
use crate::network::bridges;
use crate::timing::{RETRY, RETRY_MAX};

impl Containers {
    // Volumes.

    /// All volumes, by name.
    #[must_use]
    pub fn volumes(&self) -> Vec<VolumeView> {
        let users = volume_removal::users(&self.0);
        let all = self.0.volumes.all().into_iter();
        all.map(|volume| self.volume_view(volume, &users)).collect()
    }

    /// One of them.
    ///
    /// # Errors
    /// "get x: no such volume"
    pub fn volume(&self, name: &str) -> Result<VolumeView> {
        let volume = self.0.volumes.get(name)?;
        Ok(self.volume_view(volume, &volume_removal::users(&self.0)))
    }

    /// Makes a volume; an empty name = a random one (it is anonymous then). One that is there with the same driver and options is fine.
    ///
    /// # Errors
    /// A name or an option makes no sense, or there is another one of this name.
    pub async fn create_volume(&self, volume: Volume) -> Result<VolumeView> {
        let shared = self.0.clone();
        let made = whole(async move {
            let (volume, new) = shared.volumes.ensure(volume).await?;
            if new {
                shared.tell_volume(&volume.name, "create");
            }
            Ok(volume)
        });
        let made = made.await?;
        Ok(self.volume_view(made, &volume_removal::users(&self.0)))
    }

    /// Removes it with all that is in it. With `force`, one that is not there is fine.
    ///
    /// # Errors
    /// A container has it: "remove x: volume is in use - [id]".
    pub async fn remove_volume(&self, name: &str, force: bool) -> Result<()> {
        let (shared, name) = (self.0.clone(), name.to_owned());
        match whole(async move { volume_removal::remove(&shared, &name, None).await }).await {
            Err(error) if force && error.kind == ErrorKind::NotFound => Ok(()),
            removed => removed,
        }
    }

    /// Releases the volumes of a task whose container was removed without its agent.
    pub async fn release_volumes(&self, owner: &crate::owner::Owner) {
        volume_removal::release(&self.0, &owner.as_str().into()).await;
    }

    /// Removes volumes that no container has and that `chosen` says yes to.
    ///
    /// # Errors
    /// One cannot be removed.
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
                // A container has taken it meanwhile.
                Err(error) if error.kind == ErrorKind::Conflict => {}
                Err(error) => return Err(error),
            }
        }
        Ok(pruned)
    }

    /// Bytes in a volume.
    ///
    /// # Errors
    /// There is none, or it cannot be read.
    pub async fn volume_size(&self, name: &str) -> Result<u64> {
        self.0.volumes.size(name).await
    }

    // Networks of this node's own.

    /// "bridge", "host", "none" and those that people have made.
    ///
    /// # Errors
    /// The bridge that is always there cannot be made.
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

    /// One of them, by name, ID or a unique prefix of it.
    ///
    /// # Errors
    /// "network x not found"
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

    /// The cluster's networks, as a manager has them now; none while the node is in no swarm.
    ///
    /// # Errors
    /// No manager answers.
    pub async fn cluster_networks(&self) -> std::result::Result<Vec<Network>, Status> {
        self.0.attachments.networks().await
    }

    /// Makes a bridge; `id` and `created_at` are filled in here, and `pool` if it is empty.
    ///
    /// # Errors
    /// The name is taken, or its subnet overlaps another one's.
    pub async fn create_network(&self, network: BridgeNetwork) -> Result<NetworkView> {
        let shared = self.0.clone();
        let made = whole(async move {
            let made = shared.networks.create(network).await?;
            shared.tell_of_network(&made, "create");
            Ok(made)
        });
        Ok(network_view(NetworkDriver::Bridge, made.await?, &[]))
    }

    /// Removes it.
    ///
    /// # Errors
    /// A container is on it, or it is one that is always there.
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
        self.0.tell_of_network(&network, "destroy");
        Ok(())
    }

    /// Removes bridges that no running container is on and that `chosen` says yes to; returns their names.
    ///
    /// # Errors
    /// One cannot be removed.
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
                // A container has come, or somebody was faster.
                Err(error) if matches!(error.kind, ErrorKind::Forbidden | ErrorKind::NotFound) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(removed)
    }

    /// Puts a container on one more network, also while it runs. `endpoint.network_id` is the network: name or ID.
    ///
    /// # Errors
    /// It is on it already, or has the host's network or none.
    pub async fn connect(&self, reference: &str, mut endpoint: ContainerEndpoint) -> Result<()> {
        let view = self.own(reference, "connect")?;
        resolve_network(&self.0, &mut endpoint).await?;
        check_endpoint(&endpoint)?;
        self.change(reference, &view, Change::Connect(endpoint))
            .await
    }

    /// Takes away the name that it has for another container.
    ///
    /// # Errors
    /// It has none of this name.
    pub async fn unlink(&self, reference: &str, alias: &str) -> Result<()> {
        let view = self.own(reference, "unlink")?;
        self.change(reference, &view, Change::Unlink(alias.to_owned()))
            .await
    }

    /// Takes it off a network.
    ///
    /// # Errors
    /// It is not on it; with `force`, that is fine if the network is gone.
    pub async fn disconnect(&self, reference: &str, network: &str, force: bool) -> Result<()> {
        let view = self.own(reference, "disconnect")?;
        let networking = view.container.networking.clone().unwrap_or_default();
        let mut endpoints = networking.endpoints.into_iter();
        let clusters = endpoints.find(|one| {
            one.network_name == network
                || (!one.network_name.is_empty() && one.network_id.starts_with(network))
        });
        let network = match self.0.networks.find(network) {
            Ok(network) => network.id,
            Err(_) if let Some(endpoint) = clusters => endpoint.network_id,
            // It may name one that is gone.
            Err(_) if force => network.to_owned(),
            Err(error) => return Err(error),
        };
        self.change(reference, &view, Change::Disconnect { network, force })
            .await
    }

    /// Takes every container off the networks of the swarm that this node has left: their addresses will be others'.
    ///
    /// # Errors
    /// The first container that could not be taken off. The others are all the same.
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

    /// Has containers ask again for the attachments that the managers have lost. Never returns.
    pub(super) async fn keep_attached(self) {
        loop {
            let lost = self.0.attachments.lost().await;
            let mut pause = RETRY;
            // Every container of this node claims its old addresses before any takes a new one.
            while !(self.reattach(&lost, false).await && self.reattach(&lost, true).await) {
                tokio::time::sleep(pause).await;
                pause = (pause * 2).min(RETRY_MAX);
            }
            // They count as lost until the next assignments have come: do not ask again at once.
            tokio::time::sleep(RETRY).await;
        }
    }

    /// Has each of these containers ask again. True if none has failed.
    async fn reattach(&self, lost: &BTreeMap<ContainerId, Vec<TaskId>>, may_move: bool) -> bool {
        let mut is_done = true;
        for (id, lost) in lost {
            // It may be gone by now.
            let Ok(view) = self.own(id, "attach") else {
                continue;
            };
            let lost = lost.clone();
            if let Err(error) = self
                .change(id, &view, Change::Reattach { lost, may_move })
                .await
            {
                tracing::warn!(container = %id, %error, "a container is not on its networks again yet");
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

/// The networks that are no bridges.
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
