//! Tells users what a service's volumes will do: options that conflict with those of existing
//! volumes, further empty copies, and volumes that a restored cluster waits for.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use swarm_proto::standby;
use swarm_proto::task_model::is_wanted;
use swarm_proto::template::Input;
use swarm_proto::time::since_epoch;
use swarm_proto::v1::{
    ClusterVolume, Meta, Mount, Node, NodeAvailability, Service, Task, TaskState, VolumeDetails,
    VolumeScope,
};
use swarm_proto::volume_record::is_built_in;
use swarm_store::State;

use super::{assignments, bindings, hostnames, options, record, uses};
use crate::scheduler::volume_affinity::copies::is_lasting;
use crate::scheduler::volume_affinity::mounts::is_undefined;
use crate::scheduler::volume_affinity::{
    Affinity, mounts_volume, next_task, returns_to, sharers, vacancies,
};

/// Maximum number of volume names and slots that are examined for one service.
const SAMPLES_MAX: usize = 4096;
/// Maximum number of warnings for one service, and of volumes in [`awaited`].
const LINES_MAX: usize = 20;
/// Maximum number of hostnames in one message.
const HOSTS_MAX: usize = 5;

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
    let before = old.map(|old| next_task(old, 1)).unwrap_or_default();
    let is_unchanged = |mount: &Mount| {
        before.named_volumes().any(|old| {
            (&old.source, &old.volume_driver, &old.volume_options)
                == (&mount.source, &mount.volume_driver, &mount.volume_options)
        })
    };
    let sample = next_task(new, 1);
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

/// Whether a mount of the service gives a driver or options.
pub(crate) fn has_options(service: &Service) -> bool {
    let sample = next_task(service, 1);
    sample.named_volumes().any(options::are_explicit)
}

/// Returns the warnings about the service's volumes, one sentence each.
pub(crate) fn of_service(state: &State, service: &Service) -> Vec<String> {
    let sample = next_task(service, 1);
    let names = names(state, service, &sample);
    let may_run_on = uses::may_run_on(&sample);
    let copies = Copies {
        state,
        service,
        nodes: state
            .nodes()
            .map(|node| &**node)
            .filter(|node| may_run_on(node) && takes_tasks(state, node))
            .collect(),
        tasks: state
            .tasks_of_service(&service.id)
            .map(|task| &**task)
            .filter(|task| match service.current_run() {
                Some(run) => task.run == run.number,
                None => is_wanted(task),
            })
            .collect(),
    };
    let warnings = names.iter().flat_map(|(name, named)| {
        let conflict = conflict(state, name, named, |_| true);
        let unused = conflict.map(|why| format!("{why}, so the mount's settings are not used"));
        let empty = copies
            .created(name)
            .or_else(|| copies.predicted(name, named));
        unused.into_iter().chain(empty)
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

/// Finds the further empty copies that one service causes.
struct Copies<'a> {
    state: &'a State,
    service: &'a Service,
    /// The nodes that can take the service's tasks now.
    nodes: Vec<&'a Node>,
    /// The tasks that should run, or those of a job's current run.
    tasks: Vec<&'a Task>,
}

impl Copies<'_> {
    /// Describes the empty copies that were created for the service's current tasks.
    fn created(&self, name: &str) -> Option<String> {
        let created_at = |meta: Option<Meta>| meta?.created_at.as_ref().map(since_epoch);
        let first_user = |volume: &ClusterVolume| {
            self.tasks.iter().copied().find(|task| {
                task.node_id == volume.node_id && created_at(task.meta) <= created_at(volume.meta)
            })
        };
        let (empty, older): (Vec<_>, Vec<_>) = self
            .known(name)
            .into_iter()
            .partition(|volume| !volume.created_beside.is_empty() && first_user(volume).is_some());
        if empty.is_empty() || older.is_empty() {
            return None;
        }
        // A copy whose task has started may stem from any earlier command, and may hold data.
        let is_new = empty
            .iter()
            .filter_map(|volume| first_user(volume))
            .all(|task| task.state() < TaskState::Running);
        let hosts = self.hosts(&empty);
        let copy = if is_new {
            format!("a new, empty volume {name} was created on {hosts}")
        } else {
            format!("volume {name} on {hosts} is a separate copy that started empty")
        };
        Some(format!(
            "{copy}; it does not share the data of the volume of that name on {}",
            self.hosts(&older)
        ))
    }

    /// Describes the empty copies that the service's tasks will or may get.
    fn predicted(&self, name: &str, named: &Named<'_>) -> Option<String> {
        let (mount, known) = (named.mount, self.known(name));
        let is_local = match mount.volume_scope() {
            Some(scope) => scope == VolumeScope::Local,
            None if known.iter().any(|one| is_undefined(mount, one)) => false,
            // Only the existing volumes show the scope of a plugin.
            None => {
                is_built_in(&mount.volume_driver)
                    || known.iter().any(|one| one.scope() == VolumeScope::Local)
            }
        };
        let count = uses::slot_count(self.service);
        if !is_local || count == Some(0) || mount.depends_on(Input::Node) {
            return None;
        }
        let present = known.iter().filter(|volume| !volume.missing);
        let holders: BTreeSet<&str> = present.map(|volume| volume.node_id.as_str()).collect();
        let (with, without): (Vec<&Node>, Vec<&Node>) = self
            .nodes
            .iter()
            .partition(|node| holders.contains(node.id.as_str()));
        let placed: BTreeSet<u64> = self
            .tasks
            .iter()
            .filter(|task| holders.contains(task.node_id.as_str()))
            .map(|task| task.slot)
            .collect();
        let has_data = |task: &Task| {
            placed.contains(&task.slot)
                || vacancies::taken_over_by(self.state, task)
                    .iter()
                    .any(|it| it.name() == name)
                || bindings::bound(self.state, name, &bindings::of(task), "")
                    .is_some_and(|volume| returns_to(self.state, task, volume))
        };
        if without.is_empty() || (count.is_some() && named.tasks.iter().all(has_data)) {
            return None;
        }
        if !known.is_empty() && with.is_empty() {
            let task = named.tasks.first()?;
            if sharers::with_shared_data(self.state, task, Affinity::Free) != Affinity::Free {
                return None;
            }
            return Some(format!(
                "volume {name} is on {}, where the service cannot use it now, so tasks get a new, \
                 empty volume of that name; to keep the data, change the constraints or run `swarm \
                 volume move {name} NODE`",
                self.hosts(&known)
            ));
        }
        let spreads = count.is_none() || named.tasks.len() > with.len().max(1);
        let others = if known.is_empty() {
            "that run its tasks".to_owned()
        } else {
            format!("other than {}", self.hosts(&known))
        };
        (spreads && self.nodes.len() > 1).then(|| {
            format!(
                "volume {name} is local, so nodes {others} each get a new, empty volume of that \
                 name; its data is not shared between nodes: to share it, use network storage such as \
                 NFS, or constrain the service to one node"
            )
        })
    }

    /// Returns the volumes of this name whose data outlives a task.
    fn known(&self, name: &str) -> Vec<&ClusterVolume> {
        let volumes = self.state.volumes_named(name).map(|volume| &**volume);
        volumes.filter(|volume| is_lasting(volume)).collect()
    }

    /// Lists the hostnames of the volumes' nodes: "h1, h2 and 3 more".
    fn hosts(&self, volumes: &[&ClusterVolume]) -> String {
        let all: BTreeSet<&str> = volumes
            .iter()
            .map(|volume| record::hostname(self.state, volume))
            .collect();
        let shown: Vec<&str> = all.iter().copied().take(HOSTS_MAX).collect();
        match all.len() - shown.len() {
            0 => shown.join(", "),
            more => format!("{} and {more} more", shown.join(", ")),
        }
    }
}

/// Whether the node accepts new tasks.
fn takes_tasks(state: &State, node: &Node) -> bool {
    record::is_ready(state, &node.id)
        && node.availability() == NodeAvailability::Active
        && !node.is_too_old()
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
