//! Keeps the default hostname of a slot that is bound to data.
//!
//! The hostname is recorded with the data, so it also outlasts the service, a move and a restore.

use std::borrow::Cow;
use std::collections::BTreeMap;

use swarm_proto::actions::update;
use swarm_proto::hostnames::is_default;
use swarm_proto::v1::{ClusterVolume, Service, StoreAction, Task, TaskState, VolumeScope};
use swarm_store::State;

use super::bindings::BINDINGS_MAX;
use super::copy::ReportedCopy;
use super::uses::last_run;
use super::{rivals, uses};
use crate::orchestrator::view::is_live;
use crate::scheduler::volume_affinity::{mounts_volume, vacancies};

/// Maximum length of a key: the name of a service and the number of a slot.
const KEY_MAX: usize = 100;
/// The suffix of an [`unused_key`].
const UNUSED: &str = ".unused";
/// Maximum number of slots that [`unused`] describes.
const REPORTS_MAX: usize = 5;

fn key(service: &str, slot: u64) -> String {
    format!("{service}.{slot}")
}

/// Returns the key of the hostname that [`unused`] reports.
fn unused_key(task: &Task) -> String {
    key(task.service_name(), task.slot) + UNUSED
}

/// Whether the task uses a default hostname that the next one needs. A job may rely on a new one,
/// as in the names of the files that it writes.
fn applies(task: &Task, volume: &ClusterVolume) -> bool {
    task.run == 0
        && !task.is_one_off()
        && task.container().is_some_and(|it| it.hostname.is_empty())
        && volume.scope() != VolumeScope::Ephemeral
}

/// Records the hostname of a task that mounts `volume`. Returns the update that gives it to the task,
/// if the task `takes_one`: a running task keeps its own.
pub(super) fn keep(
    state: &State,
    task: &Task,
    volume: &mut ClusterVolume,
    takes_one: bool,
) -> Option<StoreAction> {
    if !applies(task, volume) {
        return None;
    }
    let own = task.default_hostname();
    let hostname = if takes_one && task.kept_hostname.is_empty() {
        earlier(state, task, volume)
            .or_else(|| task.keepable_hostname())
            .map_or_else(|| task.new_hostname(), Cow::into_owned)
    } else {
        own.to_string()
    };
    if !is_intruder(state, task, volume) {
        record(volume, task, &hostname);
    }
    (hostname != own).then(|| {
        update(Task {
            kept_hostname: hostname,
            spec: None,
            ..task.clone()
        })
    })
}

fn record(volume: &mut ClusterVolume, task: &Task, hostname: &str) {
    let known = &mut volume.slot_hostnames;
    known.retain(|_, other| other != hostname);
    if known.len() >= BINDINGS_MAX {
        let keys = volume
            .bindings
            .iter()
            .map(|it| key(&it.service_name, it.slot));
        *known = keys.filter_map(|key| known.remove_entry(&key)).collect();
    }
    known.insert(key(task.service_name(), task.slot), hostname.to_owned());
}

/// Returns the hostname under which the task's data was written, or else the one that its slot has.
fn earlier<'a>(state: &'a State, task: &Task, volume: &'a ClusterVolume) -> Option<Cow<'a, str>> {
    let (service, slot) = (task.service_name(), task.slot);
    // Shared storage has a record on each node that has used it, and a user may have copied a directory.
    let shared = state.volumes_named(volume.name()).filter(|it| {
        slot != 0
            && (it.scope() == VolumeScope::Shared || (it.is_directory() && it.bindings.is_empty()))
    });
    let here = state.volumes_on_node(&task.node_id).filter(|it| {
        mounts_volume(state, task, it)
            || it
                .host_path()
                .is_some_and(|it| volume.host_path() == Some(it))
    });
    let data = Vec::from_iter(
        [volume]
            .into_iter()
            .chain(here.chain(shared).map(|it| &**it)),
    );
    let own = data
        .iter()
        .find_map(|it| it.slot_hostnames.get(&key(service, slot)));
    own.map(String::as_str)
        .or_else(|| data.iter().find_map(|it| inherited(state, task, it)))
        .map(Cow::from)
        .or_else(|| last_run(state, &task.service_id, slot, &task.node_id)?.keepable_hostname())
}

/// Returns the hostname that the same slot had in a service from which the task takes the volume over.
fn inherited<'a>(state: &State, task: &Task, volume: &'a ClusterVolume) -> Option<&'a str> {
    task.written_mounts().next()?;
    let former = volume
        .slot_hostnames
        .iter()
        .filter_map(|(known, hostname)| {
            let name = known.strip_suffix(&key("", task.slot))?;
            let has_left = vacancies::user(state, name, task.slot, volume).is_none();
            let is_unused = || {
                volume
                    .slot_hostnames
                    .iter()
                    .any(|it| it.0.ends_with(UNUSED) && it.1 == hostname)
            };
            (has_left && !is_unused()).then_some((name, hostname.as_str()))
        });
    let closest = former.max_by_key(|it| likeness(it.0, task.service_name()));
    Some(closest?.1)
}

/// Returns the length of the common end of two service names. In a renamed stack, each service
/// succeeds its namesake.
pub(super) fn likeness(one: &str, other: &str) -> usize {
    let pairs = one.bytes().rev().zip(other.bytes().rev());
    pairs.take_while(|(one, other)| one == other).count()
}

/// Whether [`complete`] may have work.
pub(super) fn is_incomplete(volume: &ClusterVolume) -> bool {
    let mut keys = volume
        .bindings
        .iter()
        .map(|it| key(&it.service_name, it.slot));
    keys.any(|it| !volume.slot_hostnames.contains_key(&it))
}

/// Records the hostnames of the slots that were bound without one, as by an earlier release.
pub(super) fn complete(state: &State, volume: &mut ClusterVolume) {
    for slot in volume.bindings.clone() {
        let key = key(&slot.service_name, slot.slot);
        if !volume.slot_hostnames.contains_key(&key)
            && state.service(&slot.service_id).is_some()
            && let Some(task) = last_run(state, &slot.service_id, slot.slot, &volume.node_id)
            && applies(task, volume)
            && !is_intruder(state, task, volume)
            && mounts_volume(state, task, volume)
        {
            let unused = unused_by(state, task, volume).map(str::to_owned);
            let known = &mut volume.slot_hostnames;
            known.extend(unused.map(|it| (unused_key(task), it)));
            known.insert(key, task.default_hostname().into_owned());
        }
    }
}

/// Returns the hostname of a service that has left the volume only after the task's slot had started.
fn unused_by<'a>(state: &State, task: &Task, volume: &'a ClusterVolume) -> Option<&'a str> {
    let known = &volume.slot_hostnames;
    let found = if known.contains_key(&key(task.service_name(), task.slot)) {
        known.get(&unused_key(task))?
    } else {
        inherited(state, task, volume)?
    };
    (applies(task, volume) && found != task.default_hostname()).then_some(found)
}

/// Describes the data that the service's tasks may not find because they have started beside their
/// predecessors, each with a remedy. Only the user knows which hostname has the wanted data.
#[must_use]
pub fn unused(state: &State, service: &Service) -> Vec<(String, String)> {
    let name = service.name();
    let tasks = state.tasks_of_service(&service.id).filter(|it| {
        is_live(it) && it.state() == TaskState::Running && it.written_mounts().next().is_some()
    });
    let describe = |task: &Task| {
        let mut bound = state
            .volumes_on_node(&task.node_id)
            .filter(|it| it.is_bound_to(name, task.slot));
        let (volume, hostname) = bound.find_map(|it| Some((it, unused_by(state, task, it)?)))?;
        let remedy = match uses::slot_count(service) {
            Some(1) => format!(
                "`swarm service update --hostname {hostname} {name}` returns to the earlier data; set `hostname` in a Compose file too"
            ),
            _ => "a service of the former name finds the earlier data again".to_owned(),
        };
        Some((
            format!(
                "{name}.{} has started beside the former service of {} on {}, so it has not got that one's hostname {hostname}",
                task.slot,
                volume.name(),
                volume.hostname
            ),
            format!("if the program stores data under its hostname, as RabbitMQ does, {remedy}"),
        ))
    };
    tasks
        .filter_map(|it| describe(it))
        .take(REPORTS_MAX)
        .collect()
}

/// Takes over the hostnames that a node has stored with the data, if the record has none or the data was
/// replaced by a backup's.
pub(super) fn learn(state: &State, volume: &mut ClusterVolume, copy: &ReportedCopy) {
    let recorded = state.volume(&volume.id).and_then(|it| it.details.as_ref());
    let claimed = copy
        .claim
        .as_ref()
        .map(|it| &it.slot_hostnames)
        .filter(|it| !it.is_empty());
    let stored = match recorded {
        Some(recorded) if recorded.ancestry != copy.details.ancestry => &copy.restored_hostnames,
        _ if volume.slot_hostnames.is_empty() => claimed.unwrap_or(&copy.restored_hostnames),
        _ => return,
    };
    if !stored.is_empty() {
        volume.slot_hostnames = valid(stored);
    }
}

/// Returns the valid ones of the hostnames that a node has stored.
pub(super) fn valid(stored: &BTreeMap<String, String>) -> BTreeMap<String, String> {
    let all = stored.clone().into_iter();
    let valid = all.filter(|it| it.0.len() <= KEY_MAX && is_default(&it.1));
    valid.take(BINDINGS_MAX).collect()
}

/// Whether the task's service has joined another on its database, as in a rename without `--prune`. It
/// gets no entry, so that it can still inherit the other's.
fn is_intruder(state: &State, task: &Task, volume: &ClusterVolume) -> bool {
    let has_entry = |service: &str| volume.slot_hostnames.contains_key(&key(service, task.slot));
    let service = state.service(&task.service_id);
    !has_entry(task.service_name())
        && service
            .and_then(|it| rivals::find(state, it))
            .is_some_and(|it| has_entry(it.service.name()))
}

#[cfg(test)]
mod tests {
    use swarm_proto::v1::ObjectKind;
    use swarm_store::testing::{create, remove};

    use super::*;
    use crate::volumes::testing::{World, copy, service, task};

    #[test]
    fn a_service_that_starts_at_the_same_time_as_the_former_one_can_inherit_its_hostname() {
        let mut world = World::new();
        for name in ["old", "new"] {
            let service = service(name, "data");
            let first = task(&format!("{name}1"), &service, 1, "n1");
            world.write([create(service), create(first)]);
            let bound = world.bind(&format!("{name}1"), Some(copy("a", "data")), false);
            bound.unwrap();
        }
        let old = world.state.service_by_name("old").unwrap().id.clone();
        world.write([remove(ObjectKind::Service, &old)]);
        let (first, volume) = (world.state.task("new1").unwrap(), world.volume("a"));
        assert_eq!(unused_by(&world.state, first, &volume), Some("old1"));
    }
}
