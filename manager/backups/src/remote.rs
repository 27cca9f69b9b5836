//! What a manager needs to request the backup of any node's volume.

use std::collections::BTreeMap;

use swarm_backup::selection::consistency;
use swarm_node_client::{Nodes, channel, needing};
use swarm_proto::v1::BackupConsistency;
use swarm_proto::v1::volume_backups_client::VolumeBackupsClient;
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

/// Explains the error of a node that does not know the service.
pub fn explained(status: Status) -> Status {
    needing("backups of volumes")(status)
}

/// Returns what the current labels ask for, for each service with a task on the node.
pub fn service_labels(state: &State, node_id: &str) -> BTreeMap<String, BackupConsistency> {
    let asked = state.tasks_on_node(node_id).filter_map(|task| {
        let labels = state.service(&task.service_id)?.labels();
        let asked = consistency(labels).unwrap_or_default();
        Some((task.service_id.clone(), asked))
    });
    asked.collect()
}
