//! Tells users what a service's volumes will do: options that conflict with those of existing
//! volumes, and volumes that a restored cluster waits for.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use swarm_proto::standby;
use swarm_proto::template::Input;
use swarm_proto::time::since_epoch;
use swarm_proto::v1::{Mount, Node, NodeAvailability, Service, Task, VolumeDetails, VolumeScope};
use swarm_store::State;

use super::{assignments, bindings, hostnames, options, record, uses};
use crate::scheduler::volume_affinity::{mounts_volume, next_task};

/// Maximum number of volume names and slots that are examined for one service.
const SAMPLES_MAX: usize = 4096;
/// Maximum number of warnings for one service, and of volumes in [`awaited`].
const LINES_MAX: usize = 20;

/// A volume name that a mount of a service yields.
struct Named<'a> {
    mount: &'a Mount,
    /// A sample task for each slot that uses the name.
    tasks: Vec<Task>,
}

/// Returns the names of the volumes that the service's slots use. Omits names that differ for each
/// task.
fn names<'a>(state: &State, service: &Service, sample: &'a Task) -> BTreeMap<String, Named<'a>> {
    let slots = uses::slot_count(service).map_or(0..=0, |count| 1..=count.max(1));
    let mounts: Vec<&Mount> = sample
        .named_volumes()
        .filter(|mount| !mount.depends_on(Input::Task))
        .collect();
    let share = SAMPLES_MAX.div_ceil(mounts.len().max(1));
    let any_node = Node::default();
    let mut names: BTreeMap<String, Named<'a>> = BTreeMap::new();
    for mount in mounts {
        let nodes: Vec<&Node> = if mount.depends_on(Input::Node) {
            state.nodes().map(|node| &**node).collect()
        } else {
            vec![&any_node]
        };
        let places = slots
            .clone()
            .flat_map(|slot| nodes.iter().map(move |node| (slot, *node)));
        for (slot, node) in places.take(share) {
            let task = Task {
                slot,
                ..sample.clone()
            };
            if let Some(name) = task.volume_name_on(mount, node) {
                let tasks = Vec::new();
                let named = names.entry(name).or_insert(Named { mount, tasks });
                if std::ptr::eq(named.mount, mount) {
                    named.tasks.push(task);
                }
            }
        }
    }
    names
}

/// Describes the first existing volume whose options conflict with the mount's, among the nodes
/// where the service can run. Only volumes for which `counts` is true are compared.
fn conflict(
    state: &State,
    name: &str,
    named: &Named<'_>,
    counts: fn(&VolumeDetails) -> bool,
) -> Option<String> {
    let first = named
        .tasks
        .first()
        .filter(|_| options::are_explicit(named.mount))?;
    let may_run_on = uses::may_run_on(first);
    state.volumes_named(name).find_map(|volume| {
        let node = state
            .node(&volume.node_id)
            .filter(|node| may_run_on(node))?;
        let is_bound = |task: &&Task| volume.is_bound_to(task.service_name(), task.slot);
        let user = named.tasks.iter().find(is_bound);
        if volume.missing || (user.is_none() && node.availability() == NodeAvailability::Drain) {
            return None;
        }
        let details = volume.details.as_ref().filter(|details| counts(details))?;
        let difference = options::difference(user.unwrap_or(first), named.mount, node, details)?;
        Some(format!(
            "volume {name} already exists on {} with other settings ({difference})",
            node.hostname()
        ))
    })
}

/// Refuses a new or changed mount whose options conflict with an existing volume's. `old` is the
/// service before the update.
pub(crate) fn check_options(
    state: &State,
    old: Option<&Service>,
    new: &Service,
) -> Result<(), String> {
    let sample = next_task(new, 1);
    if !sample.named_volumes().any(options::are_explicit) {
        return Ok(());
    }
    let before = old.map(|old| next_task(old, 1)).unwrap_or_default();
    let is_unchanged = |mount: &Mount| {
        before.named_volumes().any(|old| {
            (&old.source, &old.volume_driver, &old.volume_options)
                == (&mount.source, &mount.volume_driver, &mount.volume_options)
        })
    };
    let names = names(state, new, &sample);
    let mut changed = names.iter().filter(|(_, named)| !is_unchanged(named.mount));
    let counts = |volume: &VolumeDetails| !options::is_restored(volume);
    match changed.find_map(|(name, named)| conflict(state, name, named, counts)) {
        None => Ok(()),
        Some(conflict) => Err(format!(
            "service {}: {conflict}: use the same settings or another volume name, or first remove \
             the volume there with `swarm volume rm NAME --node NODE`",
            new.name()
        )),
    }
}

/// Returns the warnings about the service's volumes, one sentence each.
pub(crate) fn of_service(state: &State, service: &Service) -> Vec<String> {
    let sample = next_task(service, 1);
    let names = names(state, service, &sample);
    let warnings = names.iter().filter_map(|(name, named)| {
        let why = conflict(state, name, named, |_| true)?;
        Some(format!("{why}, so the mount's settings are not used"))
    });
    let hostnames = hostnames::unused(state, service).into_iter();
    warnings
        .take(LINES_MAX)
        .chain(hostnames.map(|(text, advice)| format!("{text}: {advice}")))
        .chain(misplaced_standby_label(service))
        .map(|warning| format!("service {}: {warning}", service.name()))
        .collect()
}

/// Warns if the service or its containers have the label that counts only on a volume or a mount.
fn misplaced_standby_label(service: &Service) -> Option<String> {
    let label = standby::LABEL;
    let of_container = service.container().map(|it| &it.labels);
    let mut all = [service.labels()].into_iter().chain(of_container);
    all.any(|labels| labels.contains_key(label)).then(|| {
        format!(
            "the label {label} has no effect on a service or a container: put it on the volume, \
             or on the mount with volume-label={label}=INTERVAL"
        )
    })
}

/// Names each volume with data that the service's last task had where the next one gets other data, as
/// after the volume was renamed or got another target.
pub(crate) fn replaced_volumes(state: &State, service: &Service) -> Vec<String> {
    let mut tasks = Vec::from_iter(state.tasks_of_service(&service.id));
    tasks.sort_by_key(|it| it.running_since.as_ref().map(since_epoch));
    let mut seen = BTreeSet::new();
    let slots = tasks.into_iter().rev().filter(|it| seen.insert(it.slot));
    // Replicas differ if the new volumes of some start from their earlier files.
    let mut lines = slots.map(|last| replaced_in_slot(state, service, last));
    lines.find(|it| !it.is_empty()).unwrap_or_default()
}

fn replaced_in_slot(state: &State, service: &Service, last: &Task) -> Vec<String> {
    if last.named_volumes().next().is_none() {
        return Vec::new();
    }
    let next = next_task(service, last.slot);
    let is_at = |one: &Mount, other: &Mount| Path::new(&one.target) == Path::new(&other.target);
    let describe = |old: &Mount| {
        let name = last.volume_name_on(old, state.node(&last.node_id)?)?;
        let volume = bindings::bound(state, &name, &bindings::of(last), &last.node_id)?;
        let mut targets = next.named_volumes().filter(|it| it.source == old.source);
        if old.is_written()
            && let Some(moved) = targets.next()
            && !next
                .named_volumes()
                .any(|it| it.source == old.source && is_at(it, old))
        {
            return Some(format!(
                "service {}: volume {name} moves from {} to {}, so the program finds its files in another directory: unless its data directory changes likewise, it starts empty",
                service.name(),
                old.target,
                moved.target
            ));
        }
        let new = next.written_mounts().find(|it| is_at(it, old))?;
        let is_kept = mounts_volume(state, &next, volume)
            || new
                .host_path()
                .is_some_and(|it| volume.host_path() == Some(it));
        (!is_kept).then(|| {
            format!(
                "service {}: {} gets {} at {}, and the data so far stays in volume {name} on {}: to keep using it, mount it again; in Compose, a volume's `name` selects it under any key",
                service.name(),
                bindings::of(last).slot_name(),
                new.source,
                new.target,
                volume.hostname
            )
        })
    };
    last.named_volumes()
        .filter_map(describe)
        .take(LINES_MAX)
        .collect()
}

/// Returns the lines that tell an operator which volumes the services of a restored cluster wait
/// for, and what to do. Empty if there are none.
#[must_use]
pub fn awaited(state: &State) -> Vec<String> {
    let unavailable = state
        .volumes_after("")
        .filter(|one| one.scope() == VolumeScope::Local && !record::is_available(state, one));
    let awaited: BTreeSet<String> = unavailable
        .filter_map(|volume| {
            let service = assignments::users(state, volume).next()?;
            let (name, host) = (volume.name(), record::hostname(state, volume));
            Some(format!("    {name} on {host} (service {})", service.name()))
        })
        .collect();
    if awaited.is_empty() {
        return Vec::new();
    }
    let more = awaited.len().saturating_sub(LINES_MAX);
    let mut lines = vec!["Services wait for these volumes instead of starting empty:".to_owned()];
    lines.extend(awaited.into_iter().take(LINES_MAX));
    if more > 0 {
        lines.push(format!(
            "    and {more} more; see `swarm volume ls --all-nodes`"
        ));
    }
    lines.push(
        "A volume is back as soon as the host that has it is in the swarm. If that host is lost, \
         run `swarm volume restore` (with `--all LOCATION` for all backups there), or give up the \
         data with `swarm volume forget NAME --node NODE`."
            .to_owned(),
    );
    lines
}

#[cfg(test)]
mod tests;
