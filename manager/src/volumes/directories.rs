//! The records of the directories that hold slots.

use std::collections::BTreeMap;

use swarm_proto::actions::create;
use swarm_proto::directories::record_name;
use swarm_proto::v1::{
    ClusterVolume, Node, SlotClaim, StoreAction, Task, VolumeCopy, VolumeDetails,
};
use swarm_proto::volume_record::volume_id;
use swarm_store::State;
use tonic::Status;

use super::copy::{Quota, is_valid_claim};
use super::record::{self, is_ready};
use super::{bindings, claims, hostnames};
use crate::orchestrator::view::is_live;
use crate::scheduler::volume_affinity::copies::is_inherited;
use crate::scheduler::volume_affinity::vacancies;

/// Maximum length in bytes of a directory's path.
const PATH_MAX: usize = 4096;

/// Returns the record of the directory at `path` on `node`, which may be new. Fails if the task's data
/// was on an earlier node of that host, and the directory `is_empty` now.
pub(super) fn record_for(
    state: &State,
    node: &Node,
    task: &Task,
    path: &str,
    is_empty: bool,
) -> Result<ClusterVolume, Status> {
    let find = |is_meant: &dyn Fn(&ClusterVolume) -> bool| {
        state
            .volumes_named(path)
            .find(|it| is_meant(it))
            .map(|it| ClusterVolume::clone(it))
    };
    if let Some(own) = find(&|it| it.node_id == node.id) {
        if own.epoch < state.epoch() {
            return Err(Status::unavailable(format!(
                "this node has not reported directory {path} since the cluster was restored; try again"
            )));
        }
        return Ok(own);
    }
    let host = node.hostname();
    let was_own = |old: &ClusterVolume| {
        old.is_bound_to(task.service_name(), task.slot)
            || vacancies::taken_over_by(state, task)
                .iter()
                .any(|it| it.id == old.id)
    };
    let record = match find(&|it| is_inherited(state, it, &node.id)) {
        Some(old) if is_empty && was_own(&old) => {
            return Err(Status::failed_precondition(format!(
                "the bound directory {path} is empty, but had the task's data on an earlier node called {host}: copy the data there, or start empty after `swarm volume forget {}`",
                old.id
            )));
        }
        Some(old) if !is_empty => old,
        _ => new_record(&task.id, path),
    };
    Ok(on_node(state, node, record))
}

/// `origin` is the ID of the task or the node that has shown the directory.
fn new_record(origin: &str, path: &str) -> ClusterVolume {
    ClusterVolume {
        id: volume_id(&format!("directory {origin} {path}")),
        details: Some(VolumeDetails {
            name: path.to_owned(),
            driver: "bind".to_owned(),
            in_use: true,
            ..VolumeDetails::default()
        }),
        ..ClusterVolume::default()
    }
}

fn on_node(state: &State, node: &Node, record: ClusterVolume) -> ClusterVolume {
    ClusterVolume {
        node_id: node.id.clone(),
        hostname: node.hostname().to_owned(),
        epoch: state.epoch(),
        ..record
    }
}

/// Returns a new record and the unverified claim, if `copy` is a directory that `node` has stored.
pub(crate) fn stored(
    state: &State,
    node: &Node,
    copy: &VolumeCopy,
) -> Option<(ClusterVolume, SlotClaim)> {
    let path = record_name(copy.details.as_ref()?.name.clone());
    let is_valid = path.starts_with('/') && path.len() <= PATH_MAX;
    let claim = copy
        .claim
        .clone()
        .filter(|it| is_valid && is_valid_claim(it))?;
    let record = ClusterVolume {
        slot_hostnames: hostnames::valid(&claim.slot_hostnames),
        ..new_record(&node.id, &path)
    };
    Some((on_node(state, node, record), claim))
}

/// The directories that a node has stored, as it reports them.
#[derive(Debug)]
pub(super) struct Reported {
    pub(super) copies: Vec<VolumeCopy>,
    /// The log index at which they were the node's directories; 0 if it has stored none.
    pub(super) revision: u64,
}

impl Reported {
    /// Returns the transactions that confirm the node's records after a restore, and that apply what
    /// has become of their slots since the backup.
    pub(super) fn settle(
        &self,
        state: &State,
        node: &Node,
        quota: &mut Quota,
    ) -> Vec<Vec<StoreAction>> {
        let cluster = claims::current(state);
        let listed = self.copies.iter().filter_map(|it| stored(state, node, it));
        let mut listed = BTreeMap::from_iter(listed.map(|it| (it.0.name().to_owned(), it)));
        // The record's version would not do: it changes when a restored task ends.
        let is_later_than = |known: &ClusterVolume| {
            cluster.is_some_and(|it| {
                !it.has_seen_index(self.revision) && self.revision > it.point_of(known).index
            })
        };
        let mut settled = Vec::new();
        for known in state.volumes_on_node(&node.id) {
            if !known.is_directory() {
                continue;
            }
            let (as_stored, claim) = listed.remove(known.name()).unzip();
            if known.epoch < state.epoch() {
                let mut directory = on_node(state, node, ClusterVolume::clone(known));
                // A slot that has come here since the backup keeps its hostname.
                for (slot, hostname) in as_stored.into_iter().flat_map(|it| it.slot_hostnames) {
                    if directory.slot_hostnames.len() < bindings::BINDINGS_MAX {
                        directory.slot_hostnames.entry(slot).or_insert(hostname);
                    }
                }
                let settlement = if claim.is_none() && is_later_than(known) {
                    claims::settle_released(state, &mut directory)
                } else {
                    claims::settle(state, &mut directory, claim.as_ref())
                };
                settled.push((directory, settlement));
            }
        }
        for (mut directory, claim) in listed.into_values() {
            // A state that has seen the claim has since forgotten the directory.
            let is_unseen =
                cluster.is_some_and(|it| claims::unseen(it, &directory, &claim).is_some());
            if is_unseen && quota.admit(state, &directory) {
                let settlement = claims::settle(state, &mut directory, Some(&claim));
                settled.push((directory, settlement));
            }
        }
        let transactions = settled.into_iter().map(|(directory, settlement)| {
            let mut actions = settlement.into_actions(state);
            actions.extend(record::save(state, directory));
            actions
        });
        transactions.collect()
    }
}

/// Returns the paths of the task's data directories; none until its node has reported its mounts.
fn reported_paths<'a>(task: &'a Task, node: &'a Node) -> impl Iterator<Item = String> + 'a {
    let facts = task.mount_facts();
    task.written_mounts()
        .filter(move |it| facts.is_some() && it.is_data_directory(facts))
        .filter_map(|it| task.volume_name_on(it, node))
}

/// Whether the task's slot is bound to each data directory that its node has reported.
pub(crate) fn are_bound(state: &State, task: &Task) -> bool {
    let slot = bindings::of(task);
    state.node(&task.node_id).is_some_and(|node| {
        let mut paths = reported_paths(task, node);
        paths.all(|path| bindings::bound(state, &path, &slot, &node.id).is_some())
    })
}

/// Returns the records, new or changed, that bind these tasks' slots to the directories that they use.
pub(crate) fn bind<'a>(state: &State, tasks: impl Iterator<Item = &'a Task>) -> Vec<ClusterVolume> {
    let mut records = BTreeMap::new();
    for task in tasks.filter(|it| is_live(it)) {
        let Some(node) = state.node(&task.node_id) else {
            continue;
        };
        for path in reported_paths(task, node) {
            let slot = bindings::of(task);
            if bindings::bound(state, &path, &slot, &node.id).is_none()
                && let Ok(record) = record_for(state, node, task, &path, false)
            {
                let record = records.entry((&node.id, path)).or_insert(record);
                bindings::add(state, record, slot);
                hostnames::keep(state, task, record, false);
            }
        }
    }
    records.into_values().collect()
}

/// Returns new records for the directories that these tasks use without one.
pub(crate) fn unrecorded<'a>(
    state: &State,
    tasks: impl Iterator<Item = &'a Task>,
) -> Vec<ClusterVolume> {
    let mut records = bind(state, tasks);
    records.retain(|it| state.volume(&it.id).is_none());
    records
}

/// Records the directories of a removed service that the migration has not reached, so that the service
/// that replaces it finds them.
pub(crate) fn of_removed(state: &State, service_id: &str) -> Vec<StoreAction> {
    let tasks = state.tasks_of_service(service_id).map(|it| &**it);
    let unbound = tasks.filter(|it| !it.binds_directories && is_ready(state, &it.node_id));
    unrecorded(state, unbound).into_iter().map(create).collect()
}

#[cfg(test)]
mod tests;
