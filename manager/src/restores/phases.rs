//! The transitions of a restore. Each is one transaction, conditional on the restore's version. Pure.

use swarm_proto::actions::{create, update};
use swarm_proto::bug_injection::Bug;
use swarm_proto::id::{is_id, random_id};
use swarm_proto::time::since_epoch;
use swarm_proto::v1::{
    AdoptVolumeRequest, ClusterVolume, Meta, RestorePhase, RestoredData, StoreAction, VolumeMove,
    VolumeRef, VolumeRestore, WantedData,
};
use swarm_store::State;

use super::premise;
use crate::moves;
use crate::moves::phases::MESSAGE_MAX;
use crate::volumes::admin::{self, Adoption};
use crate::volumes::record;

/// Returns the action that ends a restore without a hand-over.
pub(crate) fn fail(restore: &VolumeRestore, message: String) -> StoreAction {
    update(VolumeRestore {
        phase: RestorePhase::Failed.into(),
        message: message.chars().take(MESSAGE_MAX).collect(),
        ..restore.clone()
    })
}

/// Returns the transaction that is due for a restore; empty if it waits, or has ended.
pub(super) fn advance(state: &State, restore: &VolumeRestore) -> Vec<StoreAction> {
    let next = match restore.phase() {
        RestorePhase::Complete | RestorePhase::Failed => return Vec::new(),
        _ if restore.epoch != state.epoch() => {
            Err("the cluster was recovered or restored; run the command again".to_owned())
        }
        _ if state.node(&restore.node_id).is_none() => Err(format!(
            "node {} has been removed; run the command again",
            restore.hostname
        )),
        RestorePhase::Receiving | RestorePhase::Promoting => hand_over(state, restore),
        RestorePhase::Relocating => relocate(state, restore),
    };
    next.unwrap_or_else(|why| vec![fail(restore, why)])
}

/// Returns the volume that the restore's node has made of the data, once it has reported that.
fn result<'a>(state: &'a State, node_id: &str, data: &RestoredData) -> Option<&'a ClusterVolume> {
    let wanted = data.wanted.as_ref()?;
    let source = wanted.source.as_ref()?;
    let mut named = state.volumes_named(&wanted.name).map(|it| &**it);
    let volume = named.find(|it| it.node_id == node_id && record::is_available(state, it))?;
    if volume.id == source.id {
        return Some(volume);
    }
    let ancestry = volume.ancestry();
    let is_new = volume.id != data.found_id || ancestry.first_serial > data.found_serial;
    let stems_from_source = match ancestry.ancestors.first() {
        Some(origin) if origin.volume_id == source.volume_id => {
            Some(origin.serial) >= source.serial
        }
        Some(origin) if origin.volume_id == source.local_id => true,
        // The first releases wrote backups without the ID of the volume.
        _ => {
            source.is_backup()
                && !is_id(&source.volume_id)
                && volume
                    .bindings
                    .iter()
                    .all(|it| wanted.slots.contains(&it.claimed()))
        }
    };
    (is_new && stems_from_source).then_some(volume)
}

/// Gives the slots their new volumes once all are there, unless the premise has stopped holding.
fn hand_over(state: &State, restore: &VolumeRestore) -> Result<Vec<StoreAction>, String> {
    let mut found = Vec::new();
    for data in &restore.volumes {
        let (wanted, volume) = (
            data.wanted.clone().unwrap_or_default(),
            result(state, &restore.node_id, data),
        );
        check(state, restore, &wanted, volume)?;
        found.extend(volume.map(|it| (wanted, it)));
    }
    if found.len() < restore.volumes.len() {
        return Ok(Vec::new());
    }
    let (mut all, mut done) = (Adoption::default(), restore.clone());
    for ((wanted, volume), data) in found.into_iter().zip(&mut done.volumes) {
        data.volume_id.clone_from(&volume.id);
        let mut copies = state.copies_on_node(&restore.node_id);
        let aside = copies.find(|it| {
            it.volume_id == data.found_id
                && it.volume_id != volume.id
                && it.volume_name == wanted.name
                && it.id != wanted.source().id
        });
        data.kept_as = aside.map(|it| it.name.clone()).unwrap_or_default();
        if wanted.slots.is_empty() {
            continue;
        }
        let claim = wanted.source().claim.unwrap_or_default();
        let request = AdoptVolumeRequest {
            volume: Some(VolumeRef {
                r#ref: volume.id.clone(),
                ..VolumeRef::default()
            }),
            slots: wanted.slots,
            ..AdoptVolumeRequest::default()
        };
        let adoption = admin::adopt_restored(state, &request, &claim);
        all.include(adoption.map_err(|it| it.message().to_owned())?);
    }
    done.set_phase(if restore.destination.is_empty() {
        RestorePhase::Complete
    } else {
        RestorePhase::Relocating
    });
    let mut actions = all.into_actions(state);
    actions.push(update(done));
    Ok(actions)
}

/// Checks that the slots still need the data. `volume` is the one that has been made of it.
fn check(
    state: &State,
    restore: &VolumeRestore,
    wanted: &WantedData,
    volume: Option<&ClusterVolume>,
) -> Result<(), String> {
    let is_given_up = !wanted.instead_of.is_empty() && state.volume(&wanted.instead_of).is_none();
    if is_given_up && volume.is_none() && restore.phase() == RestorePhase::Receiving {
        return Err("its slots have stopped waiting for it".to_owned());
    }
    if wanted.replace && volume.is_none() && has_resumed(state, restore, wanted) {
        return Err("its service has been started again".to_owned());
    }
    let id = volume.map(|it| it.id.as_str());
    let objection = premise::objection(state, wanted, &restore.node_id, id);
    match objection.filter(|_| !Bug::PremiseCheckedOnce.enabled()) {
        Some(why) => Err(why),
        None => Ok(()),
    }
}

/// Whether a task that is younger than the restore runs on the volume whose data was to be replaced.
fn has_resumed(state: &State, restore: &VolumeRestore, wanted: &WantedData) -> bool {
    let created = |meta: Option<Meta>| meta.and_then(|it| it.created_at).map(|at| since_epoch(&at));
    let former = state.volume(&wanted.instead_of);
    former.is_some_and(|former| {
        former.node_id == restore.node_id
            && former.details.iter().any(|it| it.in_use)
            && state.tasks_on_node(&restore.node_id).any(|task| {
                former.is_bound_to(task.service_name(), task.slot)
                    && created(task.meta) > created(restore.meta)
            })
    })
}

/// Starts the moves to the destination. The volumes of one task move together, so all must be back first.
fn relocate(state: &State, restore: &VolumeRestore) -> Result<Vec<StoreAction>, String> {
    let slots = || restore.wanted().flat_map(|it| &it.slots);
    let pending = state.volume_restores().filter(|it| it.is_pending());
    let mut awaited = pending.flat_map(|it| it.wanted()).flat_map(|it| &it.slots);
    if awaited.any(|slot| slots().any(|own| own == slot)) {
        return Ok(Vec::new());
    }
    let stays = |why: &str| {
        format!(
            "it is restored on {}, but cannot move: {why}",
            restore.hostname
        )
    };
    let target = state.node(&restore.destination);
    let target = target.ok_or_else(|| stays("its destination has been removed"))?;
    let (mut done, mut started) = (restore.clone(), Vec::<VolumeMove>::new());
    let volumes = restore
        .volumes
        .iter()
        .filter_map(|it| state.volume(&it.volume_id));
    for volume in volumes.filter(|it| it.node_id != target.id) {
        if let Some(moving) = state.active_move_of(&volume.id) {
            done.move_ids.push(moving.id.clone());
        } else if started.iter().all(|it| !it.includes(&volume.id)) {
            let moving = moves::plan::start(state, volume, target).map_err(|why| stays(&why))?;
            started.push(VolumeMove {
                id: random_id(),
                ..moving
            });
        }
    }
    done.move_ids.extend(started.iter().map(|it| it.id.clone()));
    done.move_ids.dedup();
    done.set_phase(RestorePhase::Complete);
    Ok(started
        .into_iter()
        .map(create)
        .chain([update(done)])
        .collect())
}
