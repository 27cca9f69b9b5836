//! Node-local bridge networks, which work without a manager.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::SystemTime;

use parking_lot::Mutex;
use swarm_network::{Dataplane, NetworkError, bridges};
use swarm_proto::NetworkId;
use swarm_proto::id::{docker_id, random_id};
use swarm_proto::v1::{BridgeNetwork, ContainerEndpoint};

use crate::error::ContainerError;
use crate::store::RecordStore;

/// The predefined network that stands for having no network. It has no endpoints.
pub(crate) const NONE: &str = "none";
/// The predefined networks that are not bridges.
pub(crate) const PREDEFINED: [&str; 2] = ["host", NONE];

/// All bridges of this node.
pub(crate) struct Networks {
    dataplane: Arc<dyn Dataplane>,
    store: RecordStore<BridgeNetwork>,
    known: Mutex<BTreeMap<String, BridgeNetwork>>,
    /// Serialises creation, so that names stay unique.
    creating: tokio::sync::Mutex<()>,
}

impl Networks {
    pub fn new(
        dataplane: Arc<dyn Dataplane>,
        store: RecordStore<BridgeNetwork>,
        records: Vec<BridgeNetwork>,
    ) -> Self {
        let known = records.into_iter().map(|one| (one.id.clone(), one));
        Self {
            dataplane,
            store,
            known: Mutex::new(known.collect()),
            creating: tokio::sync::Mutex::default(),
        }
    }

    pub fn all(&self) -> Vec<BridgeNetwork> {
        self.known.lock().values().cloned().collect()
    }

    pub fn get(&self, id: &str) -> Option<BridgeNetwork> {
        self.known.lock().get(id).cloned()
    }

    /// Returns the name of an endpoint's bridge or cluster network; empty if it does not exist.
    pub fn name_of(&self, endpoint: &ContainerEndpoint) -> String {
        let bridge = self.get(&endpoint.network_id);
        bridge.map_or_else(|| endpoint.network_name.clone(), |bridge| bridge.name)
    }

    /// Creates the default bridge on first use.
    pub async fn ensure_default(&self) -> Result<(), ContainerError> {
        if self.get(bridges::DEFAULT).is_some() {
            return Ok(());
        }
        let _creating = self.creating.lock().await;
        match self.get(bridges::DEFAULT) {
            Some(_) => Ok(()),
            None => self.make(bridges::default_bridge()).await.map(drop),
        }
    }

    /// Finds a bridge by ID, name or a prefix of its `docker_id`.
    pub fn find(&self, reference: &str) -> Result<BridgeNetwork, ContainerError> {
        let known = self.known.lock();
        let missing = || ContainerError::not_found(format!("network {reference} not found"));
        if reference.is_empty() {
            return Err(missing());
        }
        let exactly = |one: &&BridgeNetwork| {
            one.id == reference || one.name == reference || docker_id(&one.id) == reference
        };
        if let Some(found) = known.values().find(exactly) {
            return Ok(found.clone());
        }
        let mut begin = known
            .values()
            .filter(|one| docker_id(&one.id).starts_with(reference));
        match (begin.next(), begin.next()) {
            (Some(found), None) => Ok(found.clone()),
            (None, _) => Err(missing()),
            (Some(_), Some(_)) => Err(ContainerError::invalid(format!(
                "network {reference} is ambiguous (2 matches found based on ID prefix)"
            ))),
        }
    }

    /// Creates a user-defined bridge.
    pub async fn create(
        &self,
        mut network: BridgeNetwork,
    ) -> Result<BridgeNetwork, ContainerError> {
        self.ensure_default().await?;
        let _creating = self.creating.lock().await;
        if network.name.is_empty() {
            return Err(ContainerError::invalid("network name cannot be empty"));
        }
        let taken = self
            .known
            .lock()
            .values()
            .any(|one| one.name == network.name);
        if PREDEFINED.contains(&network.name.as_str()) || network.name == bridges::DEFAULT {
            let text = format!(
                "operation is not permitted on predefined {} network",
                network.name
            );
            return Err(ContainerError::forbidden(text));
        }
        if taken {
            let text = format!("network with name {} already exists", network.name);
            return Err(ContainerError::conflict(text));
        }
        network.id = random_id();
        self.make(network).await
    }

    async fn make(&self, mut network: BridgeNetwork) -> Result<BridgeNetwork, ContainerError> {
        network.created_at = Some(SystemTime::now().into());
        let made = self
            .dataplane
            .ensure_bridge(&network)
            .await
            .map_err(network_error)?;
        if let Err(error) = self.store.write(&made.id, &made).await {
            let _ = self
                .dataplane
                .remove_bridge(&NetworkId::from(&made.id))
                .await;
            return Err(error);
        }
        self.known.lock().insert(made.id.clone(), made.clone());
        Ok(made)
    }

    /// Removes a bridge. The caller has checked that no container is connected.
    pub async fn remove(&self, id: &str) -> Result<(), ContainerError> {
        let removed = self.dataplane.remove_bridge(&NetworkId::from(id)).await;
        removed.map_err(network_error)?;
        self.store.remove(id).await?;
        self.known.lock().remove(id);
        Ok(())
    }
}

/// Converts a data plane error to the matching Docker API error.
pub(crate) fn network_error(error: NetworkError) -> ContainerError {
    let text = error.to_string();
    match error {
        NetworkError::InUse(_) | NetworkError::PoolOverlaps => ContainerError::forbidden(text),
        NetworkError::AddressTaken => ContainerError::forbidden(text).temporary(),
        NetworkError::NoHostAddress(_) => ContainerError::invalid(text).temporary(),
        NetworkError::Invalid(_) => ContainerError::invalid(text),
        NetworkError::PortTaken { .. } | NetworkError::Kernel { .. } => {
            ContainerError::failed(text).temporary()
        }
    }
}
