//! What a manager needs to request the backup of any node's volume.

use std::collections::BTreeMap;

use swarm_backup::selection::{consistency, labels_of};
use swarm_docker_http::nodes::{Nodes, channel};
use swarm_proto::v1::BackupConsistency;
use swarm_proto::v1::volume_backups_client::VolumeBackupsClient;
use swarm_store::State;
use tonic::Status;
use tonic::transport::Channel;

use crate::router::is_unknown_service;

pub(super) async fn connect(
    nodes: &dyn Nodes,
    node_id: &str,
) -> Result<VolumeBackupsClient<Channel>, Status> {
    Ok(VolumeBackupsClient::new(channel(nodes, node_id).await?))
}

/// Explains the error of a node that does not know the service.
pub(super) fn explained(status: Status) -> Status {
    match is_unknown_service(&status, "VolumeBackups") {
        true => {
            Status::unimplemented("the node's swarmd is too old for backups of volumes; upgrade it")
        }
        false => status,
    }
}

/// Returns what the current labels ask for, for each service with a task on the node.
pub(super) fn service_labels(state: &State, node_id: &str) -> BTreeMap<String, BackupConsistency> {
    let asked = state.tasks_on_node(node_id).filter_map(|task| {
        let labels = labels_of(state.service(&task.service_id)?)?;
        let asked = consistency(labels).unwrap_or_default();
        Some((task.service_id.clone(), asked))
    });
    asked.collect()
}
