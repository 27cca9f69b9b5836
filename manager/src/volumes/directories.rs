//! Decides which bind mounts bind their slots to a node, and describes the data of the others.

use std::collections::BTreeMap;

use swarm_proto::actions::create;
use swarm_proto::level;
use swarm_proto::template::Input;
use swarm_proto::v1::{
    ClusterVolume, Mount, Node, Service, ServiceSpec, StoreAction, Task, VolumeDetails,
};
use swarm_proto::volume_record::volume_id;
use swarm_store::State;
use tonic::Status;

use super::{bindings, hostnames, uses};
use crate::orchestrator::view::is_live;
use crate::scheduler::volume_affinity::copies::is_inherited;
use crate::scheduler::volume_affinity::{Affinity, affinity, next_task, vacancies};

/// The remedy for [`left_behind`].
pub const REMEDY: &str = "use a named volume, or add a constraint such as `node.hostname==NODE`; if all nodes have the same data there, add the mount option `consistency=shared` (in Compose, `consistency: shared` in the long syntax)";

/// Returns `Service::binds_directories` for a service that gets `spec`. One that had a bind mount in
/// an earlier release may rely on failing over.
pub(crate) fn binds(state: &State, old: Option<&Service>, spec: &ServiceSpec) -> bool {
    let has_any = |spec: &ServiceSpec| {
        spec.task
            .iter()
            .flat_map(|it| it.mounts())
            .any(Mount::may_be_local_directory)
    };
    old.is_some_and(|old| old.binds_directories)
        || (has_any(spec)
            && old.is_none_or(|old| !old.specs().any(has_any))
            && state.feature_level() >= level::DATA)
}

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

/// Returns new records for the directories over a `VOLUME` that these tasks use without one.
pub(super) fn unrecorded<'a>(
    state: &State,
    tasks: impl Iterator<Item = &'a Task>,
) -> Vec<ClusterVolume> {
    let mut new = BTreeMap::new();
    for task in tasks.filter(|it| is_live(it)) {
        let node = state.node(&task.node_id).filter(|it| it.is_ready());
        let Some((node, facts)) = node.zip(task.mount_facts()) else {
            continue;
        };
        let mounts = task
            .written_mounts()
            .filter(|it| facts.ties(it) && !it.depends_on(Input::Task));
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
        .map(|it| &**it)
        .filter(|it| !it.binds_directories);
    unrecorded(state, tasks).into_iter().map(create).collect()
}

/// Describes the data that a replica would leave behind if it moved to another node, unless it cannot
/// move. `declared` are the `VOLUME` paths of the image.
#[must_use]
pub fn left_behind(state: &State, service: &Service, declared: &[String]) -> Option<String> {
    let mounts = service.local_directories(state.tasks_of_service(&service.id).map(|it| &**it));
    if mounts.is_empty() || uses::slot_count(service)? == 0 {
        return None;
    }
    let task = next_task(service, 1);
    let may_run_on = uses::may_run_on(&task);
    let stays = state.nodes().filter(|it| may_run_on(it)).count() < 2
        || (service.binds_directories
            && state.node_older_than(level::DATA).is_none()
            && mounts.iter().any(|it| it.covers_any(declared)))
        || matches!(affinity(state, &task), Affinity::Node(holder) if holder.volumes.iter().any(|it| it.is_directory()));
    let paths = Vec::from_iter(mounts.iter().map(|it| it.source.as_str())).join(", ");
    (!stays).then(|| format!("a task that moves to another node leaves behind the data of the bind mount {paths:.500}"))
}
