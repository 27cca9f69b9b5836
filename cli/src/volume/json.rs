//! The JSON that `inspect`, `show` and `diff` print for the cluster's volumes and moves. No I/O.

use serde_json::{Value, json};
use swarm_docker_api::engine::volume::VolumeOwners;
use swarm_docker_api::time::time;
use swarm_proto::v1::{ClusterVolume, MovePhase, Volume, VolumeMove};

/// Converts the record of a volume.
pub fn volume(volume: &ClusterVolume) -> Value {
    let details = volume.details.clone().unwrap_or_default();
    let owners = VolumeOwners::from(&Volume {
        options: details.options.clone(),
        ownership: details.ownership.clone(),
        ..Volume::default()
    });
    let bindings = volume.bindings.iter().map(|binding| {
        json!({
            "Service": binding.service_name,
            "ServiceID": binding.service_id,
            "Slot": binding.slot,
        })
    });
    let superseded = volume.superseded.iter().map(|copy| {
        json!({
            "Node": copy.hostname,
            "NodeID": copy.node_id,
            "Generation": copy.generation,
            "Size": copy.size_bytes,
            "LastUsedAt": copy.last_used_at.as_ref().map(|at| time(Some(at))),
        })
    });
    let standbys = volume.standby_copies.iter().map(|copy| {
        json!({
            "Node": copy.hostname,
            "NodeID": copy.node_id,
            "Time": time(copy.time.as_ref()),
            "Size": copy.size_bytes,
        })
    });
    let standby = volume.standby.as_ref().map(|it| {
        json!({
            "IntervalSeconds": it.every().as_secs(),
            "NodeID": it.node_id,
            "Problem": it.problem,
        })
    });
    json!({
        "ID": volume.id,
        "Name": details.name,
        "Node": volume.hostname,
        "NodeID": volume.node_id,
        "Scope": volume.scope().word(),
        "Driver": details.driver,
        "Options": details.options,
        "Labels": details.labels,
        "Anonymous": details.anonymous,
        "Access": owners.access,
        "Owners": owners.owners,
        "CreatedAt": time(details.created_at.as_ref()),
        "LastUsedAt": details.last_used_at.as_ref().map(|at| time(Some(at))),
        "Size": details.size_bytes,
        "InUse": details.in_use,
        "Missing": volume.missing,
        "Generation": volume.generation,
        "Bindings": bindings.collect::<Vec<_>>(),
        "Superseded": superseded.collect::<Vec<_>>(),
        "Standby": standby,
        "StandbyCopies": standbys.collect::<Vec<_>>(),
        "CreatedBeside": volume.created_beside,
    })
}

/// Converts a move.
pub fn volume_move(moving: &VolumeMove) -> Value {
    let volumes = moving
        .volumes
        .iter()
        .map(|one| json!({"ID": one.id, "Name": one.name}));
    let progress = moving.progress.unwrap_or_default();
    json!({
        "ID": moving.id,
        "Volumes": volumes.collect::<Vec<_>>(),
        "SourceNodeID": moving.source,
        "TargetNodeID": moving.target,
        "Phase": match moving.phase() {
            MovePhase::Copying => "copying",
            MovePhase::Stopping => "stopping",
            MovePhase::Finishing => "finishing",
            MovePhase::Complete => "complete",
            MovePhase::Failed => "failed",
            MovePhase::Cancelled => "cancelled",
        },
        "Attempt": moving.attempt,
        "Progress": {
            "Pass": progress.pass,
            "DoneBytes": progress.done_bytes,
            "TotalBytes": progress.total_bytes,
        },
        "Message": moving.message,
    })
}
