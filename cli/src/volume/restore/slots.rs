//! Gives slots to a restored volume.

use std::time::Duration;

use swarm_proto::level;
use swarm_proto::v1::{
    AdoptVolumeRequest, ClaimedSlot, ClusterVolume, PlaceVolumeRequest, RestoreVolumeRequest,
    RestoredVolume, VolumeBinding, VolumeRef,
};
use tonic::Code;

use super::steps::Revival;
use crate::daemon::Daemon;
use crate::failure::Result;
use crate::volume::inventory::slot_names;
use crate::volume::locations::{Locations, wait_for_record};
use crate::{output, retry};

/// How long to wait for the node to report the restored volume to the managers.
const RECORD_TIMEOUT: Duration = Duration::from_secs(60);

/// Returns the ID of the node on which the managers would restore `lost`. They know where its slots
/// fit, and where the other replicas are. Returns `None` if the slots fit on no node.
pub(super) async fn best_node(
    daemon: &Daemon,
    lost: &ClusterVolume,
    planned: &str,
) -> Result<Option<String>> {
    let request = PlaceVolumeRequest {
        id: lost.id.clone(),
        preferred_node_id: planned.to_owned(),
    };
    let placed = daemon.volume_control().place_volume(request).await;
    match placed.map(|response| response.into_inner().node_id) {
        Ok(chosen) if chosen.is_empty() => Ok(None),
        // An older manager does not know the method.
        Err(status)
            if matches!(
                status.code(),
                Code::Unimplemented | Code::PermissionDenied | Code::NotFound
            ) =>
        {
            Ok(Some(planned.to_owned()))
        }
        chosen => Ok(Some(chosen?)),
    }
}

/// Reports a restored volume, and gives it `slots`, which are bound to `former` if to any volume.
pub(super) async fn hand_over(
    daemon: &Daemon,
    known: &Locations,
    (name, restored): (&str, &RestoredVolume),
    slots: &[ClaimedSlot],
    former: Option<&ClusterVolume>,
) -> Result {
    let (own, host) = (&known.own, &restored.hostname);
    output::line(&format!("Volume {name} restored on {host}."))?;
    if restored.replaced {
        output::line(
            "Its former data is kept as a superseded volume until `swarm volume rm` removes that.",
        )?;
    } else if !own.control_available && !own.node_id.is_empty() {
        output::line(&format!(
            "If a service waits for this volume, run on a manager: swarm volume adopt {name} {host}"
        ))?;
    }
    let former = former.filter(|it| it.id != restored.id);
    if slots.is_empty() || !own.control_available || (former.is_none() && !takes_slots(known)) {
        return Ok(());
    }
    let adopted = async {
        let recorded = wait_for_record(daemon, name, |one| one.id == restored.id);
        let recorded = tokio::time::timeout(RECORD_TIMEOUT, recorded).await;
        recorded.map_err(|_| "its node has not reported it")??;
        adopt(daemon, &restored.id, slots, former).await
    };
    if let Err(failure) = adopted.await {
        let why = failure.text().unwrap_or_default();
        let from = former
            .map(|it| format!(" --from {}", it.hostname))
            .unwrap_or_default();
        return Err(format!(
            "volume {name} is restored, but no slot uses it yet ({why}); run `swarm volume adopt {name} {host}{from}`"
        )
        .into());
    }
    let (absent, present): (Vec<_>, Vec<_>) = (slots.iter().cloned().map(VolumeBinding::from))
        .partition(|slot| known.removed_services.contains(&slot.service_name));
    output::line(&match present.is_empty() {
        true => format!(
            "The service of {} does not exist; it uses the volume when it is created.",
            slot_names(&absent)
        ),
        false => format!("It is now used by {}.", slot_names(&present)),
    })
}

/// Makes a standby or a superseded copy a volume, and gives it the slots of the lost one. Returns its ID.
/// `together` has the IDs of all volumes whose standbys are promoted with it.
pub(super) async fn revive(
    daemon: &Daemon,
    known: &Locations,
    it: &Revival<'_>,
    together: Vec<String>,
) -> Result<String> {
    let (name, host) = (it.lost.name(), it.copy.hostname);
    let node = known.nodes.get(it.copy.node_id);
    if node.is_none_or(|node| node.feature_level() < level::RESTORES) {
        return Err(format!(
            "the swarmd on {host} is too old: run `swarm volume revive {name}` there, and then `swarm volume adopt {name} {host} --from {}`",
            it.lost.hostname
        )
        .into());
    }
    let mut request = RestoreVolumeRequest {
        name: name.to_owned(),
        node_id: known.address(it.copy.node_id),
        ..RestoreVolumeRequest::default()
    };
    match it.copy.is_standby {
        true => request.promote = together,
        false => request.revive.clone_from(&it.lost.id),
    }
    let mut client = daemon.volume_backups();
    let revived = (client.restore_volume(tokio_stream::once(request)).await?).into_inner();
    for kept in &revived.set_aside {
        output::line(&format!(
            "The unused volume that had its name on {host} is kept as {kept} until `swarm volume rm` removes that there."
        ))?;
    }
    hand_over(daemon, known, (name, &revived), &it.slots, Some(it.lost)).await?;
    Ok(revived.id)
}

/// Whether all managers understand `AdoptVolumeRequest.slots`.
fn takes_slots(known: &Locations) -> bool {
    let mut managers = known
        .nodes
        .values()
        .filter(|it| it.manager_status.is_some());
    managers.all(|it| it.feature_level() >= level::BACKUPS)
}

/// Gives `slots` to the volume with this ID. An older manager gives it those of `former`.
pub(super) async fn adopt(
    daemon: &Daemon,
    id: &str,
    slots: &[ClaimedSlot],
    former: Option<&ClusterVolume>,
) -> Result {
    let request = AdoptVolumeRequest {
        volume: Some(VolumeRef {
            r#ref: id.to_owned(),
            node: String::new(),
        }),
        from: former.map(|it| it.node_id.clone()).unwrap_or_default(),
        slots: slots.to_vec(),
    };
    let call = async || {
        Ok(daemon
            .volume_control()
            .adopt_volume(request.clone())
            .await?)
    };
    retry::across_failover(call).await.map(drop)
}
