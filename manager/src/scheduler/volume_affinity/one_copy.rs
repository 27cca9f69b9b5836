//! A name means one copy: finds the data that a slot must use before it is bound to any. Pure.
//!
//! A global service, and one whose replicas must run on different nodes, ask for a copy on each node.
//! Unrelated services may use equal paths, so a directory is one copy only within its service.

use std::collections::BTreeSet;

use swarm_proto::data::Backing;
use swarm_proto::template::Input;
use swarm_proto::v1::{
    Cause, ClusterVolume, Mount, MountConsistency, MountFacts, MountType, Service, Task,
};
use swarm_proto::volume_record::is_built_in;
use swarm_store::State;

use super::copies::home;
use super::mounts::{fixed_name, is_local_for};
use super::slot_nodes;
use super::slots::next_task;
use crate::scheduler::explain::Unplaced;
use crate::volumes::uses::{may_run_on, slot_count};

/// Maximum number of hostnames in a message.
pub(crate) const HOSTS_MAX: usize = 5;

/// Why a slot gets no copy of a name.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Conflict {
    #[error("several replicas would write to {0}, which can corrupt a database")]
    SecondWriter(String),
    #[error("volume {name} has separate copies on {}", hosts.join(", "))]
    SeveralCopies { name: String, hosts: Vec<String> },
    #[error(
        "volume {name} has the data of service {owner}, and other nodes would get empty copies of it"
    )]
    EmptyCopies { name: String, owner: String },
}

impl Conflict {
    /// Describes the conflict, with its remedies.
    pub(crate) fn explain(&self) -> String {
        format!("{self}: {}", self.remedies())
    }

    /// Returns the edits that say what was meant.
    fn remedies(&self) -> String {
        match self {
            Self::SecondWriter(source) => {
                let each = format!("{source}-{{{{.Task.Slot}}}}");
                let (each, equal) = if source.starts_with('/') {
                    (
                        format!("bind {each}"),
                        "; if all nodes have the same files there, add `consistency=shared`",
                    )
                } else {
                    (
                        format!("name the volume {each} (in Compose, with the volume's `name`)"),
                        "",
                    )
                };
                format!(
                    "to share one copy on one node, add the mount option `consistency=overlap` (in Compose, `consistency: overlap` in the long syntax); for a copy each, allow one replica per node (`max_replicas_per_node: 1`), or {each}, which is new to every replica; if they only read it, mount it read-only{equal}"
                )
            }
            Self::SeveralCopies { name, .. } => format!(
                "choose one with a constraint such as `node.hostname==NODE`, or give the others up with `swarm volume forget {name} --node NODE`; for a replica on each copy, set `max_replicas_per_node: 1`"
            ),
            Self::EmptyCopies { owner, .. } => format!(
                "run one replica, which then joins {owner}, or constrain both services to one node; for separate data, use another volume name"
            ),
        }
    }
}

impl From<Conflict> for Unplaced {
    fn from(conflict: Conflict) -> Self {
        let remedies = format!(": {}", conflict.remedies());
        Self::new(Cause::Other, "", &conflict.to_string(), &remedies)
    }
}

/// Whether the service may have several replicas at once.
pub(crate) fn has_replicas(service: &Service) -> bool {
    let replicated = service.spec.as_ref().and_then(|it| it.replicated());
    replicated.is_some_and(|it| it.replicas > Some(1) || it.autoscale.is_some_and(|it| it.max > 1))
}

/// Whether the service asks for a copy of the mount's source on each of its nodes.
pub(crate) fn has_copy_each(service: &Service, mount: &Mount) -> bool {
    let is_global = slot_count(service).is_none();
    let placement = service.task_spec().and_then(|it| it.placement.as_ref());
    let is_apart = has_replicas(service) && placement.is_some_and(|it| it.max_replicas == 1);
    (is_global || is_apart) && !mount.depends_on(Input::Slot)
}

/// Whether several replicas would write to the mount's source, although their user has not said so.
pub(crate) fn has_several_writers(service: &Service, mount: &Mount) -> bool {
    has_replicas(service)
        && mount.is_written()
        && mount.consistency() != MountConsistency::Overlap
        && !mount.depends_on(Input::Slot)
        && !mount.depends_on(Input::Task)
        && !has_copy_each(service, mount)
}

/// Whether `swarm import` has said where the slot's data is, and the service is as it was imported.
pub(crate) fn is_imported(service: &Service, task: &Task) -> bool {
    service.revision <= 1 && slot_nodes::of(task).contains_key(&task.slot)
}

/// Returns the name of the mount's data, unless that differs between nodes or tasks.
pub(crate) fn name(task: &Task, mount: &Mount) -> Option<String> {
    mount.may_name_data().then(|| fixed_name(task, mount))?
}

/// Returns the local copies of `name` that the task's mount may mean.
pub(crate) fn candidates<'a>(state: &'a State, task: &Task, name: &str) -> Vec<&'a ClusterVolume> {
    let is_meant = |volume: &&ClusterVolume| {
        let is_anonymous = volume.details.iter().any(|it| it.anonymous);
        (is_local_for(task, volume) || is_anonymous)
            && !volume.forgotten
            && (!volume.is_directory() || has_other_slot(task, volume))
    };
    let named = state.volumes_named(name).map(|it| &**it);
    let mut copies = Vec::from_iter(named.filter(is_meant));
    // An admin has chosen another copy over a displaced one.
    if copies.iter().any(|it| !it.bindings.is_empty()) {
        copies.retain(|it| !it.displaced || !it.bindings.is_empty());
    }
    copies
}

fn has_other_slot(task: &Task, volume: &ClusterVolume) -> bool {
    let mut slots = volume.bindings.iter();
    slots.any(|it| it.service_name == task.service_name() && it.slot != task.slot)
}

/// Whether `other` keeps its only copy of some data in the volume called `name`.
pub(crate) fn is_owner(other: &Service, name: &str) -> bool {
    let first = next_task(other, 1);
    let mut written = first.named_volumes().filter(|it| it.is_written());
    !other.is_job()
        && written.any(|mount| {
            !has_copy_each(other, mount) && fixed_name(&first, mount).as_deref() == Some(name)
        })
}

/// Returns the service whose only data is in one of the `copies`, unless `service` has had copies of its
/// own beside that one.
fn find_owner<'a>(
    state: &'a State,
    service: &Service,
    name: &str,
    copies: &[&ClusterVolume],
) -> Option<&'a Service> {
    let slots = copies.iter().flat_map(|it| &it.bindings);
    let users = BTreeSet::from_iter(slots.map(|it| it.service_name.as_str()));
    let users = users.into_iter().filter_map(|it| state.service_by_name(it));
    let mut others = users.filter(|it| it.id != service.id);
    let owner = others.find(|it| is_owner(it, name))?;
    let has_own = copies
        .iter()
        .any(|it| is_used_by(it, service) && !is_used_by(it, owner));
    (!has_own).then_some(owner)
}

fn is_used_by(volume: &ClusterVolume, service: &Service) -> bool {
    volume
        .bindings
        .iter()
        .any(|it| it.service_name == service.name())
}

/// Returns the copy that the task must use for a mount to which its slot is not bound; `None` if it
/// may get a new one. Among several, it takes the one on `site`, the ID of its slot's node.
pub(crate) fn find<'a>(
    state: &'a State,
    task: &Task,
    mount: &Mount,
    site: Option<&str>,
) -> Result<Option<&'a ClusterVolume>, Conflict> {
    let (Some(service), Some(name)) = (state.service(&task.service_id), name(task, mount)) else {
        return Ok(None);
    };
    let mut copies = candidates(state, task, &name);
    let imported = slot_nodes::of(task).remove(&task.slot);
    let has_imported_copy = copies
        .iter()
        .any(|it| Some(&it.node_id) == imported.as_ref());
    if copies.is_empty() || has_imported_copy || is_imported(service, task) {
        return Ok(None);
    }
    let is_here = |copy: &&ClusterVolume| Some(home(state, copy)) == site;
    if has_copy_each(service, mount) {
        let Some(owner) = find_owner(state, service, &name, &copies) else {
            return Ok(None);
        };
        if task.slot == 0 {
            let owner = owner.name().to_owned();
            let found = copies.into_iter().find(is_here);
            return found.map(Some).ok_or(Conflict::EmptyCopies { name, owner });
        }
    }
    let is_taken = copies.iter().any(|it| has_other_slot(task, it));
    if is_taken && !task.is_one_off() && has_several_writers(service, mount) {
        return Err(Conflict::SecondWriter(name));
    }
    if let Some(here) = copies.iter().copied().find(is_here) {
        return Ok(Some(here));
    }
    let hosts = BTreeSet::from_iter(copies.iter().map(|it| it.hostname.clone()));
    if copies.len() > 1 {
        let may_run_on = may_run_on(task);
        copies.retain(|it| match state.node(home(state, it)) {
            Some(node) => may_run_on(node),
            None => may_run_on(&it.former_node()),
        });
    }
    // Any copy that the other replicas read will do for a further reader.
    if mount.read_only
        && let Some(read) = copies.iter().find(|it| is_used_by(it, service))
    {
        return Ok(Some(read));
    }
    match copies[..] {
        [only] => Ok(Some(only)),
        _ => Err(Conflict::SeveralCopies {
            name,
            hosts: hosts.into_iter().take(HOSTS_MAX).collect(),
        }),
    }
}

/// Returns the names of the task's data that other tasks must find on its node, if it is the first.
/// `facts` returns what a node has reported about these mounts.
pub(crate) fn names<'a>(
    service: &Service,
    task: &Task,
    facts: impl Fn() -> Option<&'a MountFacts>,
) -> Vec<String> {
    let is_one_copy = |mount: &&Mount| {
        let is_local = match mount.r#type() {
            MountType::Volume => is_known_local(mount),
            _ => {
                mount.consistency() == MountConsistency::Overlap
                    && has_replicas(service)
                    && mount.is_data_directory(facts())
            }
        };
        is_local && !has_copy_each(service, mount)
    };
    if is_imported(service, task) {
        return Vec::new();
    }
    let mounts = task.recorded_mounts().filter(is_one_copy);
    mounts.filter_map(|it| name(task, it)).collect()
}

/// Whether the mount alone shows that its data is local. Only a plugin's volumes show its scope.
pub(crate) fn is_known_local(mount: &Mount) -> bool {
    let is_plugin = !is_built_in(&mount.volume_driver);
    mount.is_data(Backing::Unknown) && (mount.volume_scope().is_some() || !is_plugin)
}
