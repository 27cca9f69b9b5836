//! Turns a request into stored restores. Pure.

use std::time::Duration;

use prost::Message as _;
use swarm_proto::actions::create;
use swarm_proto::id::random_id;
use swarm_proto::names::{is_container_name, is_service_name};
use swarm_proto::time::since_epoch;
use swarm_proto::v1::{
    ClusterVolume, DataCopy, RestorePhase, RestoreStart, RestoredData, StartRestoresRequest,
    StoreAction, Transaction, VolumeRestore, WantedData,
};
use swarm_restore::Inventory;
use swarm_restore::{Wording, slot_names};
use swarm_store::State;
use tonic::Status;

use super::place::{NoNode, former_volume, place};
use super::{phases, premise};
use crate::moves;
use crate::volumes::{inventory, record};

/// Maximum number of volumes in one request.
const VOLUMES_MAX: usize = 200;
/// Maximum size in bytes of a request, which is stored in one transaction.
const BYTES_MAX: usize = 512 << 10;
/// How long an ended restore is kept for its client, and how many are.
const ENDED_AGE_MAX: Duration = Duration::from_secs(3600);
const ENDED_MAX: usize = 2000;

/// Returns the transaction that starts the restores, and the result for each of the request's volumes.
pub(crate) fn decide(
    state: &State,
    request: &StartRestoresRequest,
    now: Duration,
) -> Result<(Vec<StoreAction>, Vec<RestoreStart>), Status> {
    validate(request)?;
    // Nodes are chosen as if the other restores had ended.
    let mut assumed = state.clone();
    for pending in state.volume_restores().filter(|it| it.is_pending()) {
        for other in pending.wanted() {
            let is_repeated = |it: &WantedData| it.name == other.name && it.slots == other.slots;
            if !request.volumes.iter().any(is_repeated) {
                assume(&mut assumed, other, final_node(pending));
            }
        }
    }
    let mut restores: Vec<VolumeRestore> = Vec::new();
    let mut indexes = Vec::new();
    for wanted in &request.volumes {
        let planned = plan(state, &assumed, wanted, &request.preferred_node_id, now);
        let planned = planned.and_then(|new| {
            if restores.iter().any(|it| it.competes_with(&new)) {
                return Err(name_taken(wanted));
            }
            Ok(new)
        });
        indexes.push(planned.map(|new| {
            assume(&mut assumed, wanted, final_node(&new));
            join(state, &mut restores, new)
        }));
    }
    let mut actions = Vec::new();
    if !request.dry_run {
        for restore in restores.iter_mut().filter(|it| needs_managers(it)) {
            restore.id = random_id();
        }
        let stored = Vec::from_iter(restores.iter().filter(|it| !it.id.is_empty()));
        actions = make_way(state, &stored, now);
        actions.extend(stored.into_iter().cloned().map(create));
    }
    let results = indexes.into_iter().map(|index| match index {
        Ok(at) => RestoreStart {
            restore: Some(restores[at].clone()),
            ..RestoreStart::default()
        },
        Err(refused) => *refused,
    });
    Ok((actions, results.collect()))
}

fn validate(request: &StartRestoresRequest) -> Result<(), Status> {
    if request.volumes.len() > VOLUMES_MAX || request.encoded_len() > BYTES_MAX {
        return Err(Status::invalid_argument(format!(
            "a request can start at most {VOLUMES_MAX} restores, and have at most {BYTES_MAX} bytes: send several"
        )));
    }
    for wanted in &request.volumes {
        let has_valid_slots = wanted
            .slots
            .iter()
            .all(|it| is_service_name(&it.service_name));
        if !is_container_name(&wanted.name) || wanted.source.is_none() || !has_valid_slots {
            return Err(Status::invalid_argument(format!(
                "cannot restore volume {:?}: it needs a valid name, a source, and slots with valid service names",
                format!("{:.255}", wanted.name)
            )));
        }
    }
    Ok(())
}

/// Whether anything is left to do once a client has sent the data.
fn needs_managers(restore: &VolumeRestore) -> bool {
    restore.phase() == RestorePhase::Promoting || restore.wanted().any(|it| !it.slots.is_empty())
}

fn final_node(restore: &VolumeRestore) -> &str {
    if restore.destination.is_empty() {
        &restore.node_id
    } else {
        &restore.destination
    }
}

fn refuse(refusal: String) -> Box<RestoreStart> {
    Box::new(RestoreStart {
        refusal,
        ..RestoreStart::default()
    })
}

/// Returns the restore of one volume, without an ID. `assumed` is the state for the choice of its node.
fn plan(
    state: &State,
    assumed: &State,
    wanted: &WantedData,
    preferred: &str,
    now: Duration,
) -> Result<VolumeRestore, Box<RestoreStart>> {
    let (mut wanted, mut source) = (wanted.clone(), wanted.source());
    let inventory = &inventory::named(state, &source.volume_name);
    if !source.is_backup() {
        source = current_copy(inventory, &source, &wanted.name)?;
        wanted.source = Some(source.clone());
    }
    let words = Wording {
        inventory,
        now: Some(now),
    };
    let target = place(assumed, &wanted, preferred, now);
    let target = target.map_err(|why| match why {
        NoNode::NameTaken => name_taken(&wanted),
        NoNode::CannotRun => cannot_run(&words, &wanted),
    })?;
    let node_id = if source.is_backup() {
        &target
    } else {
        &source.node_id
    };
    let (name, shown) = (wanted.name.clone(), state.hostname_of(node_id));
    let node = state.node(node_id).filter(|it| it.is_ready());
    let node = node.ok_or_else(|| {
        refuse(format!(
            "cannot restore volume {name} on {shown}: that node is not Ready"
        ))
    })?;
    if node.is_too_old() {
        return Err(refuse(format!(
            "cannot restore volume {name} on {shown}: its swarmd is too old, so upgrade it first"
        )));
    }
    // The slot of a global service stays on its host.
    let is_same_host = [&wanted.host, &former_volume(state, &wanted).hostname]
        .iter()
        .any(|host| *host == node.hostname());
    wanted.slots.retain(|it| it.slot != 0 || is_same_host);
    let own = source.is_volume().then_some(source.id.as_str());
    if let Some(why) = premise::objection(state, &wanted, node_id, own) {
        return Err(refuse(format!("volume {name} was not restored: {why}")));
    }
    let found = state
        .volumes_named(&name)
        .find(|it| it.node_id == *node_id && !it.missing);
    let phase = if source.is_backup() {
        RestorePhase::Receiving
    } else {
        RestorePhase::Promoting
    };
    Ok(VolumeRestore {
        volumes: vec![RestoredData {
            wanted: Some(wanted),
            found_id: found.map(|it| it.id.clone()).unwrap_or_default(),
            found_serial: found.map_or(0, |it| it.ancestry().first_serial),
            ..RestoredData::default()
        }],
        node_id: node_id.clone(),
        hostname: node.hostname().to_owned(),
        phase: phase.into(),
        epoch: state.epoch(),
        destination: if target == *node_id {
            String::new()
        } else {
            target.clone()
        },
        ..VolumeRestore::default()
    })
}

/// Returns the copy as the managers know it now, if it can be used. `name` is the wanted volume's.
fn current_copy(
    inventory: &Inventory,
    source: &DataCopy,
    name: &str,
) -> Result<DataCopy, Box<RestoreStart>> {
    let mut copies = inventory.copies_named(&source.volume_name).iter();
    let found = copies.find(|it| (&it.id, &it.volume_id) == (&source.id, &source.volume_id));
    found
        .filter(|it| it.is_available())
        .cloned()
        .ok_or_else(|| {
            refuse(format!(
                "the copy of {name} on {} is gone, or its node is not Ready; run the command again",
                source.hostname
            ))
        })
}

fn name_taken(wanted: &WantedData) -> Box<RestoreStart> {
    let (name, host) = (&wanted.name, wanted.source().hostname);
    Box::new(RestoreStart {
        restore: None,
        refusal: format!(
            "cannot restore volume {name} of {host}: no available node is without a volume of that name; join another node, and run the command again"
        ),
        lacks_node: true,
    })
}

fn cannot_run(words: &Wording<'_>, wanted: &WantedData) -> Box<RestoreStart> {
    let source = wanted.source();
    refuse(format!(
        "cannot restore {}: no node can run {}; change the service's constraints, or add or label a node, and run the command again; to restore it anyway, run {}",
        words.copy(&source),
        slot_names(&wanted.slots),
        words.command(&source, None)
    ))
}

/// Changes `state` as if the slots had the data on this node.
fn assume(state: &mut State, wanted: &WantedData, node_id: &str) {
    let mut volume = ClusterVolume {
        node_id: node_id.to_owned(),
        missing: false,
        ..former_volume(state, wanted)
    };
    if volume.id.is_empty() {
        volume.id = random_id();
    }
    let transaction = Transaction {
        actions: record::save(state, volume).into_iter().collect(),
        ..Transaction::default()
    };
    if let Ok(applied) = state.apply(state.index() + 1, &transaction) {
        *state = applied.state;
    }
}

/// Adds `new` to the restore that promotes copies from the same instant, or else to `restores`. Returns
/// its index there.
fn join(state: &State, restores: &mut Vec<VolumeRestore>, mut new: VolumeRestore) -> usize {
    let group = |it: &WantedData| Some(&state.volume(&it.instead_of)?.standby.as_ref()?.group);
    let belong_together = |one: &WantedData, other: &WantedData| {
        one.slots.iter().any(|it| other.slots.contains(it))
            || group(one).is_some_and(|own| group(other) == Some(own))
    };
    let partner = restores.iter().position(|old| {
        [old, &new]
            .iter()
            .all(|it| it.phase() == RestorePhase::Promoting)
            && (&old.node_id, &old.destination) == (&new.node_id, &new.destination)
            && old
                .wanted()
                .any(|one| new.wanted().any(|other| belong_together(one, other)))
    });
    match partner {
        Some(at) => {
            restores[at].volumes.append(&mut new.volumes);
            at
        }
        None => {
            restores.push(new);
            restores.len() - 1
        }
    }
}

/// Ends the earlier restores of the same slots, and the moves that would wait for a lost node. Removes
/// the restores that have ended long ago.
fn make_way(state: &State, new: &[&VolumeRestore], now: Duration) -> Vec<StoreAction> {
    let all = state.volume_restores();
    let replaced = all.filter(|old| new.iter().any(|it| it.competes_with(old)));
    let why = "a later restore has taken its place";
    let mut actions = Vec::from_iter(replaced.map(|it| phases::fail(it, why.to_owned())));
    let formers = new.iter().flat_map(|it| it.wanted());
    let formers = formers.filter_map(|it| state.volume(&it.instead_of));
    let lost = Vec::from_iter(formers.filter(|it| !record::is_available(state, it)));
    for moving in state.volume_moves() {
        if moving.is_active() && lost.iter().any(|it| moving.includes(&it.id)) {
            actions.extend(moves::phases::cancel(moving).unwrap_or_default());
        }
    }
    let mut ended = Vec::from_iter(state.volume_restores().filter(|it| !it.is_active()));
    ended.sort_by_key(|it| std::cmp::Reverse(it.version()));
    for (rank, restore) in ended.into_iter().enumerate() {
        let at = restore.meta.and_then(|it| it.updated_at);
        let age = now.saturating_sub(at.as_ref().map_or(Duration::ZERO, since_epoch));
        if rank >= ENDED_MAX || age > ENDED_AGE_MAX {
            actions.push(restore.removal());
        }
    }
    actions
}
