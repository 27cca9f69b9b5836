//! Refuses a change that would give some data a second writer, or a service an empty copy of it. Pure.
//!
//! Only what the change adds is refused, so a service keeps the copies that it has.

use std::collections::BTreeSet;

use swarm_proto::data::Backing;
use swarm_proto::v1::{Mount, MountType, Node, Service, Task};
use swarm_store::State;

use super::backing::backing;
use super::{rivals, uses};
use crate::orchestrator::view::is_lost;
use crate::scheduler::volume_affinity::one_copy::{self, Conflict};
use crate::scheduler::volume_affinity::{Affinities, next_task};

/// Why a service cannot have its new spec.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Refusal {
    #[error("{}", .0.explain())]
    Conflict(#[from] Conflict),
    #[error(
        "volume {name} is on {host}, which its constraints exclude: to use that data, change the constraints, or run `swarm volume move {name} NODE` first; for separate data, use another volume name"
    )]
    Excluded { name: String, host: String },
    #[error(
        "it shares volume {name} with service {other}, but no node meets the constraints of both: to share the data, change the constraints, or use shared storage such as NFS; for separate data, use another volume name"
    )]
    Apart { name: String, other: String },
    #[error(
        "service {other} runs the same program on {data}, and two writers can corrupt a database: to rename {other}, deploy with --prune, or first run `swarm service rm {other}`; if both may write there at once, add the mount option `consistency={option}`"
    )]
    Double {
        other: String,
        data: String,
        option: &'static str,
    },
}

/// Checks the service `new` in the state `after` a change. `old` is its version before that. The
/// services that are named in `file` share their data on purpose.
pub(crate) fn check(
    after: &State,
    old: Option<&Service>,
    new: &Service,
    file: &[&str],
) -> Result<(), Refusal> {
    let first = next_task(new, uses::slot_count(new).map_or(0, |_| 1));
    if uses::slot_count(new) == Some(0) || one_copy::is_imported(&first) {
        return Ok(());
    }
    for mount in first.recorded_mounts() {
        let Some(name) = one_copy::name(&first, mount) else {
            continue;
        };
        check_writers(after, old, new, mount, &name)?;
        let was_mounted = old.is_some_and(|old| mounts(old).any(|it| it.source == mount.source));
        let mut copies = after.volumes_named(&name);
        let is_bound = copies.any(|it| it.bindings.iter().any(|it| it.service_name == new.name()));
        if mount.r#type() == MountType::Volume && !was_mounted && !is_bound {
            check_newcomer(after, new, &first, mount, &name)?;
        }
    }
    let was_running = old.is_some_and(|old| uses::slot_count(old) != Some(0));
    let had = |own: &Mount| was_running && old.iter().any(|old| mounts(old).any(|it| it == own));
    match rivals::twins(after, new).find(|(own, other)| !had(own) && !file.contains(&other.name()))
    {
        Some((own, other)) => Err(Refusal::Double {
            other: other.name().to_owned(),
            data: own.source.clone(),
            option: if own.shared {
                "shared-overlap"
            } else {
                "overlap"
            },
        }),
        None => Ok(()),
    }
}

fn mounts(service: &Service) -> impl Iterator<Item = &Mount> {
    service.task_spec().into_iter().flat_map(|it| it.mounts())
}

/// Whether the mount is known to be local data. Only a node can tell that of a new directory.
fn is_local(state: &State, service: &Service, mount: &Mount, name: &str) -> bool {
    match (backing(state, service, mount), mount.r#type()) {
        (Backing::Unknown, MountType::Volume) => one_copy::is_known_local(mount),
        (Backing::Unknown, _) => state.volumes_named(name).next().is_some(),
        (known, _) => known == Backing::Local,
    }
}

/// Refuses replicas that would write to one name, unless they all do so already.
fn check_writers(
    state: &State,
    old: Option<&Service>,
    new: &Service,
    mount: &Mount,
    name: &str,
) -> Result<(), Conflict> {
    if !one_copy::has_several_writers(new, mount) || !is_local(state, new, mount, name) {
        return Ok(());
    }
    let earlier =
        old.and_then(|old| Some((old, mounts(old).find(|it| it.has_source(&mount.source))?)));
    let is_unchanged = earlier.is_some_and(|(old, mount)| {
        one_copy::has_several_writers(old, mount) && most_replicas(old) >= most_replicas(new)
    });
    // Slots that have only read a copy, or shared it by choice, do not count as its writers.
    let has_written = earlier.is_none_or(|(_, mount)| mount.excludes_one_offs());
    let bindings = state.volumes_named(name).flat_map(|it| &it.bindings);
    let own = bindings.filter(|it| it.service_name == new.name());
    let slots = BTreeSet::from_iter(own.map(|it| it.slot));
    if is_unchanged || (has_written && slots.len() as u64 >= most_replicas(new)) {
        return Ok(());
    }
    Err(Conflict::SecondWriter(name.to_owned()))
}

fn most_replicas(service: &Service) -> u64 {
    let autoscale = service.spec.as_ref().and_then(|it| it.autoscale());
    let count = uses::slot_count(service).unwrap_or_default();
    autoscale.map_or(count, |it| count.max(it.max))
}

/// Refuses a service that is new to a volume, and cannot run with its one copy.
fn check_newcomer(
    state: &State,
    new: &Service,
    first: &Task,
    mount: &Mount,
    name: &str,
) -> Result<(), Refusal> {
    if !is_local(state, new, mount, name) {
        return Ok(());
    }
    let may_run_on = uses::may_run_on(first);
    let nodes = Vec::from_iter(state.nodes().map(|it| &**it).filter(|it| may_run_on(it)));
    let others = || state.services().filter(|it| it.id != new.id);
    if one_copy::has_copy_each(new, mount) {
        return match others().find(|it| one_copy::is_owner(it, name)) {
            Some(owner) if nodes.len() > 1 => Err(Refusal::Conflict(Conflict::EmptyCopies {
                name: name.to_owned(),
                owner: owner.name().to_owned(),
            })),
            _ => Ok(()),
        };
    }
    let found = Affinities::of(state, first).newly_used(first)?;
    // A service that may run nowhere has a reason of its own.
    if nodes.is_empty() {
        return Ok(());
    }
    if let Some(copy) = found.iter().find(|it| it.name() == name) {
        return match state.node(&copy.node_id) {
            Some(node) if !is_lost(node) && !may_run_on(node) => Err(Refusal::Excluded {
                name: name.to_owned(),
                host: node.hostname().to_owned(),
            }),
            _ => Ok(()),
        };
    }
    match others().find(|other| is_kept_apart(state, other, name, &nodes)) {
        Some(other) => Err(Refusal::Apart {
            name: name.to_owned(),
            other: other.name().to_owned(),
        }),
        None => Ok(()),
    }
}

/// Whether `other` needs the one copy of the volume `name`, and may run on some node but none of `nodes`.
fn is_kept_apart(state: &State, other: &Service, name: &str, nodes: &[&Node]) -> bool {
    let shares = |it: &Mount| it.source == name && !one_copy::has_copy_each(other, it);
    if uses::slot_count(other) == Some(0) || !mounts(other).any(shares) {
        return false;
    }
    let may_run_on = uses::may_run_on(&next_task(other, 1));
    state.nodes().any(|it| may_run_on(it)) && !nodes.iter().any(|it| may_run_on(it))
}

#[cfg(test)]
mod tests;
