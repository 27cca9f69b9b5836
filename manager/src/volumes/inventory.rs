//! Gives the state's volumes and copies to [`swarm_restore`], which decides and advises about data.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use swarm_proto::v1::{Cluster, ClusterVolume, DataCopy, Node};
use swarm_restore::{Inventory, Wording};
use swarm_store::State;

use super::record;
use crate::scheduler::volume_affinity::slots::{mounts_volume, next_task};

/// Returns all volumes and copies. `backups` may claim slots of further services.
pub(crate) fn whole(state: &State, backups: &[DataCopy]) -> Inventory {
    let volumes = state.volumes_after("").map(|it| &**it);
    let copies = state.data_copies().map(|it| &**it);
    let claims = backups.iter().flat_map(|it| &it.claim);
    let claimed = claims.flat_map(|it| &it.slots).map(|it| &it.service_name);
    let nodes = state.nodes().map(|it| it.id.as_str()).collect();
    build(
        state,
        volumes.collect(),
        copies.collect(),
        nodes,
        claimed.collect(),
    )
    .with_unmounted(unmounted(state))
}

/// Returns the IDs of the volumes that are out of reach, and that no slot of an existing service mounts.
fn unmounted(state: &State) -> BTreeSet<String> {
    let is_mounted = |volume: &ClusterVolume| {
        volume.bindings.iter().any(|slot| {
            let service = state.service_by_name(&slot.service_name);
            service.is_some_and(|it| mounts_volume(state, &next_task(it, slot.slot), volume))
        })
    };
    let lost = state
        .volumes_after("")
        .filter(|it| !record::is_available(state, it));
    let idle = lost.filter(|it| !is_mounted(it));
    idle.map(|it| it.id.clone()).collect()
}

/// Returns the volumes with this name, and their copies.
#[must_use]
pub fn named(state: &State, name: &str) -> Inventory {
    let volumes = state.volumes_named(name).map(|it| &**it);
    let copies = state.copies_named(name).map(|it| &**it);
    build(
        state,
        volumes.collect(),
        copies.collect(),
        BTreeSet::new(),
        BTreeSet::new(),
    )
}

/// Returns what matters for the slots of `volume`: their volumes, and the copies of those. It leaves out
/// the volumes of other replicas, of which there may be thousands.
fn around(state: &State, volume: &ClusterVolume) -> Inventory {
    let companions = volume.bindings.iter().flat_map(|slot| {
        let all = state.volumes_of_service(&slot.service_name);
        all.filter(|it| {
            it.node_id == volume.node_id && it.is_bound_to(&slot.service_name, slot.slot)
        })
    });
    let own = companions.map(|it| &**it).chain([volume]);
    let mut volumes: BTreeMap<&str, &ClusterVolume> = own.map(|it| (&*it.id, it)).collect();
    let names: BTreeSet<&str> = volumes.values().map(|it| it.name()).collect();
    let copies = names.iter().flat_map(|name| state.copies_named(name));
    let is_of_other_slots = |copy: &DataCopy| {
        let own = state.volume(&copy.volume_id);
        own.is_some_and(|it| !it.bindings.is_empty() && !volumes.contains_key(&*it.id))
    };
    let copies: Vec<&DataCopy> = copies
        .map(|it| &**it)
        .filter(|it| !is_of_other_slots(it))
        .collect();
    let stored = copies.iter().map(|it| it.node_id.as_str());
    let hosts: BTreeSet<&str> = stored
        .chain(volumes.values().flat_map(|it| nodes_of(it)))
        .collect();
    for other in names.iter().flat_map(|name| state.volumes_named(name)) {
        if other.bindings.is_empty() || hosts.contains(other.node_id.as_str()) {
            volumes.entry(&other.id).or_insert(other);
        }
    }
    build(
        state,
        volumes.into_values().collect(),
        copies,
        BTreeSet::new(),
        BTreeSet::new(),
    )
}

/// Says how the slots of a volume that is out of reach get their newest data. Without `now`, the text
/// has times instead of ages, and can be stored.
#[must_use]
pub fn advice(state: &State, lost: &ClusterVolume, now: Option<Duration>) -> String {
    if lost.is_directory() {
        return lost.release_advice();
    }
    let inventory = &around(state, lost);
    swarm_restore::advice(&Wording { inventory, now }, lost)
}

/// If `lost` is out of reach, returns the command that gives its newest copy to the slots of `holder`.
pub(crate) fn adoption_of_copy(
    state: &State,
    lost: &ClusterVolume,
    holder: &ClusterVolume,
) -> Option<String> {
    if record::is_available(state, lost) {
        return None;
    }
    let inventory = &named(state, lost.name());
    let copy = swarm_restore::newest_spare(inventory, lost)?;
    let words = Wording {
        inventory,
        now: None,
    };
    let command = words.command(copy, Some(holder));
    Some(format!("{command} for {}", words.copy(copy)))
}

/// Whether the volume is out of reach, and a backup or a copy of it is known.
pub(crate) fn can_be_restored(state: &State, volume: &ClusterVolume) -> bool {
    let has_copy = || swarm_restore::newest_spare(&around(state, volume), volume).is_some();
    !record::is_available(state, volume) && (volume.last_backup.is_some() || has_copy())
}

/// Returns the IDs of the nodes that have a copy which the record lists.
fn nodes_of(volume: &ClusterVolume) -> impl Iterator<Item = &str> {
    let superseded = volume.superseded.iter().map(|it| it.node_id.as_str());
    superseded
        .chain(volume.standby_nodes())
        .chain([volume.node_id.as_str()])
}

/// Adds the nodes and the services of `volumes` and `copies` to `nodes` and `services`.
fn build<'a>(
    state: &State,
    volumes: Vec<&'a ClusterVolume>,
    copies: Vec<&'a DataCopy>,
    mut nodes: BTreeSet<&'a str>,
    mut services: BTreeSet<&'a String>,
) -> Inventory {
    nodes.extend(volumes.iter().flat_map(|it| nodes_of(it)));
    nodes.extend(copies.iter().map(|it| it.node_id.as_str()));
    let members = nodes.into_iter().filter_map(|id| state.node(id));
    let bindings = volumes.iter().flat_map(|it| &it.bindings);
    services.extend(bindings.map(|it| &it.service_name));
    services.retain(|name| state.service_by_name(name).is_none());
    let history = state.cluster().map(|it| Cluster {
        id: it.id.clone(),
        epoch: it.epoch,
        earlier_epochs: it.earlier_epochs.clone(),
        rehearsal: it.rehearsal,
        ..Cluster::default()
    });
    Inventory::new(
        history.unwrap_or_default(),
        members.map(|it| (it.id.clone(), Node::clone(it))).collect(),
        volumes.into_iter().cloned().collect(),
        copies.into_iter().cloned().collect(),
        services.into_iter().cloned().collect(),
    )
}
