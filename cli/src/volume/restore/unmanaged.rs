//! Restores without the managers' operation: on a worker, outside a cluster, and while a manager or the
//! copy's node is below feature level 15. The decision is the same, but the client takes each step.

use std::time::Duration;

use swarm_proto::level;
use swarm_proto::v1::{
    AdoptVolumeRequest, ClaimedSlot, Cluster, ListMovesRequest, MoveRequest, Node,
    PlaceVolumeRequest, PlanRestoreRequest, RestoreStart, RestoreStep, RestoreVolumeRequest,
    RestoredData, RestoredVolume, VolumeRef, VolumeRestore, WantedData,
};
use swarm_restore::{Inventory, slot_names};
use tonic::Code;

use crate::daemon::Daemon;
use crate::failure::Result;
use crate::output::human;
use crate::retry;
use crate::volume::locations::{Locations, wait_for_record};

/// How long to wait for the node to report the restored volume to the managers.
const RECORD_TIMEOUT: Duration = Duration::from_secs(60);

pub(super) async fn plan(
    daemon: &Daemon,
    request: &PlanRestoreRequest,
) -> Result<Vec<RestoreStep>> {
    let mut known = Locations::fetch(daemon, "").await?;
    let mut cluster = Cluster::default();
    if known.own.control_available {
        let claims = request.backups.iter().flat_map(|it| &it.claim);
        known
            .find_removed_services(daemon, claims.flat_map(|it| &it.slots))
            .await?;
        cluster = daemon.cluster().await?;
    }
    let inventory = Inventory::new(
        cluster,
        known.nodes,
        known.volumes,
        Vec::new(),
        known.removed_services,
    );
    Ok(swarm_restore::plan(&inventory, request, human::now()))
}

/// Fails if the volume that the slots were to give up as lost is available.
fn check_still_lost(known: &Locations, wanted: &WantedData) -> Result {
    let mut volumes = known
        .volumes
        .iter()
        .filter(|it| !wanted.passed_over.contains(&it.id));
    let former = volumes.find(|it| it.id == wanted.instead_of && known.problem(it).is_none());
    match former.filter(|_| !wanted.slots.is_empty()) {
        Some(back) => Err(format!(
            "{} keeps volume {} on {}, which is available and has later changes",
            slot_names(&wanted.slots),
            wanted.name,
            back.hostname
        )
        .into()),
        None => Ok(()),
    }
}

/// Describes the restore that the managers would store. It also lists the standbys among `all` that are
/// from the same round.
pub(super) async fn start(
    daemon: &Daemon,
    wanted: &WantedData,
    all: &[WantedData],
) -> Result<RestoreStart> {
    let (known, source) = (Locations::fetch(daemon, "").await?, wanted.source());
    check_still_lost(&known, wanted)?;
    let target = match place(daemon, &known, wanted).await? {
        Ok(target) => target,
        Err(refused) => return Ok(refused),
    };
    let node_id = if source.is_backup() {
        &target
    } else {
        &source.node_id
    };
    let hostname = known
        .nodes
        .get(node_id)
        .map_or(&*known.own.hostname, Node::hostname);
    let former = known.volumes.iter().find(|it| it.id == wanted.instead_of);
    let is_same_host = hostname == former.map_or(&source.hostname, |it| &it.hostname);
    let mut own = wanted.clone();
    own.slots
        .retain(|it| it.slot != 0 || is_same_host || !wanted.host.is_empty());
    let same_round = all.iter().filter(|other| {
        let other = other.source();
        [&source, &other].iter().all(|it| it.name.is_empty())
            && (&other.node_id, other.time) == (&source.node_id, source.time)
            && other.id != source.id
    });
    let volumes = [own]
        .into_iter()
        .chain(same_round.cloned())
        .map(|it| RestoredData {
            wanted: Some(it),
            ..RestoredData::default()
        });
    Ok(RestoreStart {
        restore: Some(VolumeRestore {
            volumes: volumes.collect(),
            hostname: hostname.to_owned(),
            destination: if target == *node_id {
                String::new()
            } else {
                target.clone()
            },
            node_id: node_id.clone(),
            ..VolumeRestore::default()
        }),
        ..RestoreStart::default()
    })
}

/// Returns the ID of the node for the volume. Older managers choose one only for a recorded volume, and
/// do not know the host that it should return to.
async fn place(
    daemon: &Daemon,
    known: &Locations,
    wanted: &WantedData,
) -> Result<std::result::Result<String, RestoreStart>> {
    let (name, source) = (&wanted.name, wanted.source());
    if !wanted.node_id.is_empty() {
        return Ok(Ok(wanted.node_id.clone()));
    }
    if known.nodes.is_empty() {
        return Ok(Ok(known.own.node_id.clone()));
    }
    let on = |node: &Node| {
        let all = known.volumes.iter();
        Vec::from_iter(all.filter(|it| it.node_id == node.id && !it.missing))
    };
    let is_replica = |slot: &&ClaimedSlot| slot.slot != 0;
    let has_sibling = |node: &Node| {
        let mut slots = wanted.slots.iter().filter(is_replica);
        slots.any(|slot| on(node).iter().any(|it| it.binding(slot).is_some()))
    };
    let host = if wanted.host.is_empty() {
        &source.hostname
    } else {
        &wanted.host
    };
    let free = known.nodes.values().filter(|node| {
        node.is_ready()
            && on(node).iter().all(|it| it.name() != name)
            && (wanted.host.is_empty() || node.hostname() == host)
    });
    let best = free.min_by_key(|it| {
        (
            !has_sibling(it),
            it.hostname() != host,
            it.id != known.own.node_id,
        )
    });
    // Older managers count a standby that has been promoted as another volume that is in the way.
    let is_promoted = known
        .named(name)
        .any(|it| it.node_id == source.node_id && it.ancestry().includes(&source.volume_id, 0));
    let preferred = match best {
        _ if source.is_volume() || is_promoted => return Ok(Ok(source.node_id.clone())),
        _ if !source.is_backup() => &source.node_id,
        Some(node) if has_sibling(node) || node.hostname() == host => {
            return Ok(Ok(node.id.clone()));
        }
        Some(node) => &node.id,
        None => {
            return Ok(Err(RestoreStart {
                restore: None,
                refusal: format!(
                    "cannot restore volume {name} of {host}: no available node is without a volume of that name; join another node, and run the command again"
                ),
                lacks_node: true,
            }));
        }
    };
    let request = PlaceVolumeRequest {
        id: wanted.instead_of.clone(),
        preferred_node_id: preferred.clone(),
    };
    let placed = daemon.volume_control().place_volume(request).await;
    let unanswered = [Code::Unimplemented, Code::PermissionDenied, Code::NotFound];
    Ok(match placed.map(|response| response.into_inner().node_id) {
        Err(status) if unanswered.contains(&status.code()) => Ok(preferred.clone()),
        Err(status) => return Err(status.into()),
        Ok(chosen) if !chosen.is_empty() => Ok(chosen),
        Ok(_) if !wanted.must_run && source.is_backup() => Ok(preferred.clone()),
        Ok(_) => Err(RestoreStart {
            refusal: format!(
                "cannot restore volume {name}: no node can run {}; change the service's constraints, or add or label a node, and run the command again",
                slot_names(&wanted.slots)
            ),
            ..RestoreStart::default()
        }),
    })
}

/// Tells the node to make a volume of a copy, and of the standbys that belong with it.
pub(super) async fn promote(
    daemon: &Daemon,
    known: &Locations,
    restore: &VolumeRestore,
    wanted: &WantedData,
) -> Result<RestoredVolume> {
    let (name, host, source) = (&wanted.name, &restore.hostname, wanted.source());
    if source.is_volume() && source.name == *name {
        return Ok(RestoredVolume {
            id: source.id,
            ..RestoredVolume::default()
        });
    }
    let node = known.nodes.get(&restore.node_id);
    if node.is_none_or(|node| node.feature_level() < level::RESTORES) {
        return Err(format!(
            "the swarmd on {host} is too old: run `swarm volume revive {name} --node {host}`, and then `swarm volume adopt {name} {host}`"
        )
        .into());
    }
    let mut request = RestoreVolumeRequest {
        name: name.clone(),
        node_id: known.address(&restore.node_id),
        revive: source.local_id,
        ..RestoreVolumeRequest::default()
    };
    if request.revive.is_empty() {
        let standbys = restore
            .wanted()
            .map(WantedData::source)
            .filter(|it| it.name.is_empty());
        request.promote = standbys.map(|it| it.volume_id).collect();
    }
    let mut client = daemon.volume_backups();
    match client.restore_volume(tokio_stream::once(request)).await {
        // The managers have handed it over along with an earlier volume of the restore.
        Err(status)
            if status.code() == Code::NotFound
                && !restore.id.is_empty()
                && restore.wanted().next() != Some(wanted) =>
        {
            Ok(RestoredVolume::default())
        }
        made => Ok(made?.into_inner()),
    }
}

/// Gives the slots the volume that a node has made.
pub(super) async fn hand_over(
    daemon: &Daemon,
    wanted: &WantedData,
    made: &RestoredVolume,
) -> Result {
    if wanted.slots.is_empty() || !daemon.info().await?.control_available {
        return Ok(());
    }
    let recorded = wait_for_record(daemon, &wanted.name, |one| one.id == made.id);
    let recorded = tokio::time::timeout(RECORD_TIMEOUT, recorded).await;
    recorded.map_err(|_| "its node has not reported it; run the command again")??;
    let known = Locations::fetch(daemon, &wanted.name).await?;
    let former = known
        .volumes
        .iter()
        .find(|it| it.id == wanted.instead_of && it.id != made.id);
    // Older managers only move the slots of another volume.
    if former.is_none() && !known.managers_have(level::BACKUPS) {
        return Ok(());
    }
    if let Some(former) = former {
        check_still_lost(&known, wanted)?;
        if known.problem(former).is_some() {
            cancel_move(daemon, &former.id).await?;
        }
    }
    let request = AdoptVolumeRequest {
        volume: Some(VolumeRef {
            r#ref: made.id.clone(),
            node: String::new(),
        }),
        from: former.map(|it| it.node_id.clone()).unwrap_or_default(),
        slots: wanted.slots.clone(),
    };
    let call = async || {
        Ok(daemon
            .volume_control()
            .adopt_volume(request.clone())
            .await?)
    };
    retry::across_failover(call).await.map(drop)
}

/// Cancels the move of a lost volume, which would wait for its node.
async fn cancel_move(daemon: &Daemon, volume_id: &str) -> Result {
    let listed = daemon
        .volume_moves()
        .list_moves(ListMovesRequest {})
        .await?;
    for moving in listed.into_inner().moves {
        if moving.is_active() && moving.includes(volume_id) {
            let request = MoveRequest { id: moving.id };
            daemon.volume_moves().cancel_move(request).await?;
        }
    }
    Ok(())
}
