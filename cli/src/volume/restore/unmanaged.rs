//! Restores on a worker or outside a cluster, where no manager plans or stores the restore. The only
//! source is a backup, and the only target is the connected node.

use swarm_proto::v1::{
    InfoResponse, PlanRestoreRequest, RestoreStart, RestoreStep, RestoredData, VolumeRestore,
    WantedData,
};
use swarm_restore::Inventory;

use crate::output::human;

/// Applies the managers' rules to the request's backups alone.
pub(super) fn plan(request: &PlanRestoreRequest) -> Vec<RestoreStep> {
    swarm_restore::plan(&Inventory::default(), request, human::now())
}

/// Describes a restore on the connected node. It has no ID, because it is not stored.
pub(super) fn start(own: &InfoResponse, wanted: &WantedData) -> RestoreStart {
    let volume = RestoredData {
        wanted: Some(wanted.clone()),
        ..RestoredData::default()
    };
    RestoreStart {
        restore: Some(VolumeRestore {
            volumes: vec![volume],
            hostname: own.hostname.clone(),
            node_id: own.node_id.clone(),
            ..VolumeRestore::default()
        }),
        ..RestoreStart::default()
    }
}
