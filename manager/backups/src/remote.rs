//! What a manager needs to request the backup of any node's volume.

use std::collections::BTreeMap;

use swarm_backup::selection::consistency;
use swarm_backup::terms::Terms;
use swarm_node_client::{Nodes, channel};
use swarm_proto::v1::volume_backups_client::VolumeBackupsClient;
use swarm_proto::v1::{BackupConsistency, BackupVolumeRequest, SlotClaim};
use swarm_store::State;
use tonic::Status;
use tonic::transport::Channel;

/// Connects to a node's `VolumeBackups` service.
pub async fn connect(
    nodes: &dyn Nodes,
    node_id: &str,
) -> Result<VolumeBackupsClient<Channel>, Status> {
    Ok(VolumeBackupsClient::new(channel(nodes, node_id).await?))
}

/// Adds what only a manager knows to a request for a volume on the node `node_id`. Keeps what another
/// manager has added.
pub fn complete(request: &mut BackupVolumeRequest, terms: &Terms, state: &State, node_id: &str) {
    if request.services.is_empty() {
        request.services = service_labels(state, node_id);
    }
    if request.claim.is_none() {
        request.claim = claim(state, node_id, &request.name, terms);
    }
}

/// Returns the volume's current slots, if its node has confirmed the record since the last restore.
fn claim(state: &State, node_id: &str, name: &str, terms: &Terms) -> Option<SlotClaim> {
    let (cluster, mut volumes) = (state.cluster()?, state.volumes_after(""));
    let volume = volumes.find(|it| {
        let is_meant = terms.volume_id.as_ref().is_none_or(|id| *id == it.id);
        is_meant && it.node_id == node_id && it.name() == name && !it.missing
    })?;
    (volume.epoch == cluster.epoch).then(|| volume.claim(cluster.point(state.index())))
}

/// Returns what the current labels ask for, for each service with a task on the node.
fn service_labels(state: &State, node_id: &str) -> BTreeMap<String, BackupConsistency> {
    let asked = state.tasks_on_node(node_id).filter_map(|task| {
        let labels = state.service(&task.service_id)?.labels();
        let asked = consistency(labels).unwrap_or_default();
        Some((task.service_id.clone(), asked))
    });
    asked.collect()
}
