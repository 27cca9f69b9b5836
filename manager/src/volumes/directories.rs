//! The records of the directories that hold slots.

use std::collections::BTreeMap;

use swarm_proto::actions::create;
use swarm_proto::data::DirectoryRule;
use swarm_proto::template::Input;
use swarm_proto::v1::{ClusterVolume, Node, StoreAction, Task, VolumeDetails};
use swarm_proto::volume_record::volume_id;
use swarm_store::State;
use tonic::Status;

use super::record::is_ready;
use super::{bindings, hostnames};
use crate::orchestrator::view::is_live;
use crate::scheduler::volume_affinity::copies::is_inherited;
use crate::scheduler::volume_affinity::vacancies;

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
        _ => ClusterVolume {
            id: volume_id(&format!("directory {} {path}", task.id)),
            details: Some(VolumeDetails {
                name: path.to_owned(),
                driver: "bind".to_owned(),
                in_use: true,
                ..VolumeDetails::default()
            }),
            ..ClusterVolume::default()
        },
    };
    Ok(ClusterVolume {
        node_id: node.id.clone(),
        hostname: host.to_owned(),
        epoch: state.epoch(),
        ..record
    })
}

/// Returns new records for the directories that these tasks use without one, if they hold a slot by
/// the given rule.
pub(crate) fn unrecorded<'a>(
    state: &State,
    tasks: impl Iterator<Item = (&'a Task, DirectoryRule)>,
) -> Vec<ClusterVolume> {
    let mut new = BTreeMap::new();
    for (task, rule) in tasks.filter(|it| is_live(it.0)) {
        let node = state.node(&task.node_id);
        let Some((node, facts)) = node.zip(task.mount_facts()) else {
            continue;
        };
        let mounts = task
            .written_mounts()
            .filter(|it| rule.holds(it, Some(facts)) && !it.depends_on(Input::Task));
        for path in mounts.filter_map(|it| task.volume_name_on(it, node)) {
            let slot = bindings::of(task);
            if bindings::bound(state, &path, &slot, &node.id).is_none()
                && let Ok(record) = record_for(state, node, task, &path, false)
                && state.volume(&record.id).is_none()
            {
                let record = new.entry((&node.id, path)).or_insert(record);
                bindings::add(state, record, slot);
                hostnames::keep(state, task, record, false);
            }
        }
    }
    new.into_values().collect()
}

/// Records where a removed service of an earlier release had its directories, so that the service that
/// replaces it finds them.
pub(crate) fn of_removed(state: &State, service_id: &str) -> Vec<StoreAction> {
    let tasks = state
        .tasks_of_service(service_id)
        .filter(|it| it.directory_rule() != DirectoryRule::All && is_ready(state, &it.node_id))
        .map(|it| (&**it, DirectoryRule::All));
    unrecorded(state, tasks).into_iter().map(create).collect()
}
