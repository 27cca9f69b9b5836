//! Refuses a change that would give some data a second writer, or a service an empty copy of it. Pure.
//!
//! Only what the change adds is refused, so a service keeps the copies that it has.

use std::collections::BTreeSet;

use swarm_proto::data::Backing;
use swarm_proto::template::Input;
use swarm_proto::v1::{
    ClusterVolume, Mount, MountConsistency, MountType, Node, Service, Task, VolumeBinding,
};
use swarm_store::State;

use super::backing::backing;
use super::{rivals, uses};
use crate::orchestrator::view::is_lost;
use crate::scheduler::volume_affinity::mounts::is_local_for;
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
        "it would read empty copies of volume {name} on the nodes other than {host}: to read that data, run replicas without `max_replicas_per_node`, or constrain the service to {host}"
    )]
    EmptyReaders { name: String, host: String },
    #[error(
        "its replicas have separate copies of {name} on {hosts}, which `consistency=overlap` does not merge: to share one, first scale the service to 0, and give the others up with `swarm volume forget {name} --node NODE`; to keep a copy each, set `max_replicas_per_node: 1`"
    )]
    NotMerged { name: String, hosts: String },
    #[error(
        "its replicas share one copy of {name} on {host}, so they cannot run on different nodes: remove `max_replicas_per_node`, or give each a new copy with `{{{{.Task.Slot}}}}` in that name"
    )]
    NotSplit { name: String, host: String },
    #[error(
        "service {other} runs the same program on {data}, and two writers can corrupt a database: to replace {other}, remove it first, which --prune does in a stack; if both may write there at once, add the mount option `consistency={option}`"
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
    if uses::slot_count(new) == Some(0) || (old.is_none() && one_copy::is_imported(new, &first)) {
        return Ok(());
    }
    for mount in first.recorded_mounts() {
        let Some(name) = one_copy::name(&first, mount) else {
            continue;
        };
        check_writers(after, old, new, mount, &name)?;
        check_arrangement(after, old, new, mount, &name)?;
        let was_mounted = old.is_some_and(|old| mounts(old).any(|it| it.source == mount.source));
        let mut copies = after.volumes_named(&name);
        // A global service has other slots than a replicated one of its name.
        let is_own = |it: &VolumeBinding| {
            it.service_name == new.name() && (it.slot == 0) == (first.slot == 0)
        };
        let is_bound = copies.any(|it| it.bindings.iter().any(is_own));
        if mount.r#type() == MountType::Volume && !was_mounted && !is_bound {
            check_newcomer(after, new, &first, mount, &name)?;
        }
    }
    let was_running = old.is_some_and(|old| uses::slot_count(old) != Some(0));
    let had = |own: &Mount| was_running && old.iter().any(|old| mounts(old).any(|it| it == own));
    match rivals::find_twin(after, new, |own| !had(own), file) {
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

/// Checks the rollback of a service from `old` to `new`, which keeps its number of replicas.
pub(crate) fn check_rollback(state: &State, old: &Service, new: &Service) -> Result<(), Conflict> {
    let first = next_task(new, 1);
    first
        .recorded_mounts()
        .try_for_each(|mount| match one_copy::name(&first, mount) {
            Some(name) => check_writers(state, Some(old), new, mount, &name),
            None => Ok(()),
        })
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
    let own = bindings.filter(|it| it.service_name == new.name() && !it.is_shared);
    let slots = BTreeSet::from_iter(own.map(|it| it.slot));
    if is_unchanged || (has_written && slots.len() as u64 >= most_replicas(new)) {
        return Ok(());
    }
    Err(Conflict::SecondWriter(name.to_owned()))
}

/// Refuses replicas that begin to ask for one copy although they have several, or the reverse.
fn check_arrangement(
    state: &State,
    old: Option<&Service>,
    new: &Service,
    mount: &Mount,
    name: &str,
) -> Result<(), Refusal> {
    let slots = |volume: &ClusterVolume| {
        let own = volume
            .bindings
            .iter()
            .filter(|it| it.service_name == new.name());
        own.filter(|it| it.slot != 0).count()
    };
    let first = next_task(new, 1);
    let mut copies = Vec::from_iter(state.volumes_named(name).map(|it| &**it));
    copies.retain(|it| slots(it) > 0 && is_local_for(&first, it));
    let wanted = arrangement(new, mount);
    let earlier = old.and_then(|old| {
        let mount = mounts(old).find(|it| it.has_source(&mount.source))?;
        Some(arrangement(old, mount))
    });
    if earlier == Some(wanted) {
        return Ok(());
    }
    let name = name.to_owned();
    match (wanted, copies.iter().find(|it| slots(it) > 1)) {
        (Arrangement::CopyEach, Some(shared)) => Err(Refusal::NotSplit {
            name,
            host: shared.hostname.clone(),
        }),
        // The file of a removed service may be unchanged.
        (Arrangement::OneCopy, _) if copies.len() > 1 && earlier.is_some() => {
            let hosts = BTreeSet::from_iter(copies.iter().map(|it| it.hostname.as_str()));
            let hosts = Vec::from_iter(hosts.into_iter().take(one_copy::HOSTS_MAX)).join(", ");
            Err(Refusal::NotMerged { name, hosts })
        }
        _ => Ok(()),
    }
}

/// What a spec says about the data that its replicas write.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Arrangement {
    Unstated,
    OneCopy,
    CopyEach,
}

fn arrangement(service: &Service, mount: &Mount) -> Arrangement {
    if !one_copy::has_replicas(service) || mount.depends_on(Input::Slot) {
        Arrangement::Unstated
    } else if one_copy::has_copy_each(service, mount) {
        Arrangement::CopyEach
    } else if mount.is_written() && mount.consistency() == MountConsistency::Overlap {
        Arrangement::OneCopy
    } else {
        Arrangement::Unstated
    }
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
    if one_copy::has_copy_each(new, mount) {
        return check_copy_each(state, new, mount, name, &nodes);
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
    let mut others = state.services().filter(|it| it.id != new.id);
    match others.find(|other| is_kept_apart(state, other, name, &nodes)) {
        Some(other) => Err(Refusal::Apart {
            name: name.to_owned(),
            other: other.name().to_owned(),
        }),
        None => Ok(()),
    }
}

/// Refuses a service with a copy on each of its `nodes` that would get empty ones in place of some data.
fn check_copy_each(
    state: &State,
    new: &Service,
    mount: &Mount,
    name: &str,
    nodes: &[&Node],
) -> Result<(), Refusal> {
    let copies = one_copy::candidates(state, &next_task(new, 1), name);
    let has_copy = |node: &&Node| copies.iter().any(|it| it.node_id == node.id);
    if nodes.iter().all(has_copy) {
        return Ok(());
    }
    let others = || state.services().filter(|it| it.id != new.id);
    if nodes.len() > 1
        && let Some(owner) = others().find(|it| one_copy::is_owner(it, name))
    {
        return Err(Refusal::Conflict(Conflict::EmptyCopies {
            name: name.to_owned(),
            owner: owner.name().to_owned(),
        }));
    }
    let writes_each = |other: &Service| {
        let mut written = mounts(other).filter(|it| it.is_written() && it.source == name);
        written.any(|it| one_copy::has_copy_each(other, it))
    };
    if copies.is_empty() || others().any(|it| writes_each(it)) {
        return Ok(());
    }
    let name = name.to_owned();
    let host = copies[0].hostname.clone();
    if !nodes.iter().any(has_copy) {
        Err(Refusal::Excluded { name, host })
    } else if mount.read_only {
        Err(Refusal::EmptyReaders { name, host })
    } else {
        Ok(())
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
