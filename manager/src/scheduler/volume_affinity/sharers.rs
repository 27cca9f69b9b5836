//! Keeps the services of a stack that share local data on one copy of it. Pure.
//!
//! The slots of a stack and the names of their data form a graph, which is read from the specs, so it
//! includes services that have no task yet. A name has *sites*: the nodes on which slots have, or are
//! about to have, its data. A slot joins the sites of its names. If they have none, it chooses for its
//! *party*: all slots that new data connects it to.

mod sites;
#[cfg(test)]
mod tests;
pub(crate) mod warnings;

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use swarm_proto::defaults::STACK_LABEL;
use swarm_proto::template::Input;
use swarm_proto::v1::service_mode::Mode;
use swarm_proto::v1::{ClusterVolume, Mount, MountType, Node, Service, Task, VolumeScope};
use swarm_proto::volume_record::is_built_in;
use swarm_store::State;

pub(crate) use self::sites::{Assigned, Site, as_stored};
use super::{Affinity, Holder, mounts, next_task, reunion, slot_nodes};
use crate::orchestrator::view::is_live;
use crate::scheduler::HashMap;
use crate::scheduler::explain::Unplaced;
use crate::scheduler::filter::closed;
use crate::volumes::uses::may_run_on;

/// Maximum number of a service's slots whose templated names are examined.
const SLOTS_MAX: u64 = 256;

/// What the data that a slot shares means for its task.
#[derive(Debug)]
pub(crate) enum Sharing<'a> {
    /// The task joins one of these sites, preferably the first.
    Joins(Vec<Site<'a>>),
    /// The task decides where its party's data is created.
    Founds(Party),
    /// No node has all of its data.
    Split(Unplaced),
}

/// The slots that must run on one node because of data that does not exist yet.
#[derive(Debug)]
pub(crate) struct Party {
    /// A stand-in for the next task of each slot.
    pub(crate) tasks: Vec<Task>,
    /// The names of all their data.
    pub(crate) names: Vec<String>,
    /// The IDs of the nodes on which the most of them may run.
    pub(crate) nodes: BTreeSet<String>,
}

/// The [`Sharers`] of the stacks in one state, each built when it is first needed.
#[derive(Debug)]
pub(crate) struct Stacks<'a> {
    state: &'a State,
    services: Option<HashMap<&'a str, Vec<&'a Service>>>,
    sharers: HashMap<String, Sharers<'a>>,
}

impl<'a> Stacks<'a> {
    pub(crate) fn new(state: &'a State) -> Self {
        Self {
            state,
            services: None,
            sharers: HashMap::default(),
        }
    }

    /// Returns what the task must do about shared data, given the `affinity` of its own volumes.
    pub(crate) fn sharing(
        &mut self,
        task: &Task,
        affinity: &Affinity<'a>,
        assigned: Assigned<'_>,
    ) -> Option<Sharing<'a>> {
        let holder = match affinity {
            Affinity::Waits(_) => return None,
            Affinity::Node(holder) => Some(holder),
            Affinity::Free | Affinity::Shared(_) => None,
        };
        let service = self.state.service(&task.service_id)?;
        let stack = service.labels().get(STACK_LABEL)?;
        let is_open = |mount: &Mount| {
            may_share(mount)
                && mounts::fixed_name(task, mount).is_some_and(|name| {
                    holder.is_none_or(|it| it.volumes.iter().all(|own| own.name() != name))
                })
        };
        // An imported slot, and one on a node without records, keeps the data that it had.
        let is_settled = holder.is_some_and(|it| it.volumes.is_empty() || !is_sole(service, task))
            || slot_nodes::of(task).contains_key(&task.slot);
        if task.slot == 0
            || !task.node_id.is_empty()
            || is_settled
            || !all_mounts(task).any(is_open)
        {
            return None;
        }
        self.of(stack).sharing(service, task, holder, assigned)
    }

    fn of(&mut self, stack: &str) -> &Sharers<'a> {
        let state = self.state;
        let services = self.services.get_or_insert_with(|| {
            let mut services: HashMap<_, Vec<_>> = HashMap::default();
            for service in state.services() {
                if let Some(stack) = service.labels().get(STACK_LABEL) {
                    services.entry(stack.as_str()).or_default().push(&**service);
                }
            }
            services
        });
        let of_stack = services.get(stack).map_or(&[][..], Vec::as_slice);
        self.sharers
            .entry(stack.to_owned())
            .or_insert_with(|| Sharers::new(state, stack, of_stack))
    }
}

/// Adds the data that the task shares to the `affinity` of its own volumes. Scans all services.
pub(crate) fn with_shared_data<'a>(
    state: &'a State,
    task: &Task,
    affinity: Affinity<'a>,
) -> Affinity<'a> {
    let waits = state
        .service(&task.service_id)
        .is_some_and(|it| is_sole(it, task));
    match Stacks::new(state).sharing(task, &affinity, &as_stored) {
        Some(Sharing::Joins(sites)) if waits => sites
            .first()
            .map_or(affinity, |it| Affinity::Node(it.holder())),
        Some(Sharing::Split(why)) => Affinity::Waits(why),
        _ => affinity,
    }
}

/// Whether no other replica of the service has data of the same names. Such a slot waits for the data
/// that it shares; the first of several replicas only prefers it.
pub(crate) fn is_sole(service: &Service, task: &Task) -> bool {
    match service.mode() {
        Mode::Replicated(_) => {
            replicas(service) <= 1
                || (task.recorded_mounts().next().is_some()
                    && task.recorded_mounts().all(|it| it.depends_on(Input::Slot)))
        }
        Mode::ReplicatedJob(job) => job.at_once() == 1,
        Mode::Global(_) | Mode::GlobalJob(_) => false,
    }
}

/// Returns the number of replicas. The tasks of a job count as one.
fn replicas(service: &Service) -> u64 {
    match service.mode() {
        Mode::Replicated(mode) => mode.replicas.unwrap_or(1),
        _ => 1,
    }
}

fn all_mounts(task: &Task) -> impl Iterator<Item = &Mount> {
    task.spec.iter().flat_map(|it| it.mounts())
}

/// Whether the mount alone does not rule out that it has local data which other tasks mount too.
fn may_share(mount: &Mount) -> bool {
    mount.may_name_data() && mounts::may_be_local(mount)
}

/// A slot with local data.
#[derive(Debug)]
struct Member<'a> {
    service: &'a Service,
    /// A stand-in for its next task.
    task: Task,
    names: BTreeSet<String>,
}

/// The graph of one stack.
#[derive(Debug)]
struct Sharers<'a> {
    state: &'a State,
    stack: String,
    /// The paths of the directories in which its services keep data.
    directories: BTreeSet<String>,
    members: Vec<Member<'a>>,
    /// The indexes of the members that mount each name.
    by_name: BTreeMap<String, Vec<usize>>,
    /// The slot of each service with one replica, by service ID.
    sole_slots: HashMap<&'a str, u64>,
}

impl<'a> Sharers<'a> {
    fn new(state: &'a State, stack: &str, services: &[&'a Service]) -> Self {
        let slots = services.iter().flat_map(|&service| {
            let slots = slots(state, service).into_iter();
            slots.map(move |slot| (service, next_task(service, slot)))
        });
        let slots = Vec::from_iter(slots);
        let mut sharers = Self {
            state,
            stack: stack.to_owned(),
            directories: data_directories(state, slots.iter().map(|it| &it.1)),
            members: Vec::new(),
            by_name: BTreeMap::new(),
            sole_slots: HashMap::default(),
        };
        for (service, task) in slots {
            let names = sharers.names(service, &task);
            for name in &names {
                let members = sharers.by_name.entry(name.clone()).or_default();
                members.push(sharers.members.len());
            }
            if replicas(service) <= 1 {
                sharers.sole_slots.insert(&service.id, task.slot);
            }
            sharers.members.push(Member {
                service,
                task,
                names,
            });
        }
        sharers
    }

    /// Returns the names of the task's local data, except those of which it gets a further copy.
    fn names(&self, service: &Service, task: &Task) -> BTreeSet<String> {
        let is_further = task.slot > 1 && replicas(service) > 1;
        let mut names = BTreeSet::new();
        for mount in all_mounts(task).filter(|it| may_share(it)) {
            let name = mounts::fixed_name(task, mount);
            let Some(name) = name.filter(|_| !is_further || mount.depends_on(Input::Slot)) else {
                continue;
            };
            if mount.r#type() == MountType::Volume {
                names.extend(self.is_local(task, mount, &name).then_some(name));
            } else if mount.read_only || task.directories().any(|it| it == mount) {
                names.extend(self.overlapping(&name).cloned());
            }
        }
        names
    }

    /// Whether a named volume is local. Only the existing volumes show the scope of a plugin.
    fn is_local(&self, task: &Task, mount: &Mount, name: &str) -> bool {
        let mut named = self.state.volumes_named(name).peekable();
        if named.peek().is_none() {
            return mount.volume_scope().is_some() || is_built_in(&mount.volume_driver);
        }
        named.all(|it| it.scope() == VolumeScope::Ephemeral || mounts::is_local_for(task, it))
    }

    /// Returns the data directories at, above and below `path`.
    fn overlapping<'s>(&'s self, path: &'s str) -> impl Iterator<Item = &'s String> {
        let above = Path::new(path).ancestors();
        let above = above.filter_map(|it| self.directories.get(it.to_str()?));
        // '0' is the character after '/'.
        above.chain(
            self.directories
                .range(format!("{path}/")..format!("{path}0")),
        )
    }

    fn members_of(&self, name: &str) -> impl Iterator<Item = (usize, &Member<'a>)> {
        let indexes = self.by_name.get(name).into_iter().flatten();
        indexes.map(|&at| (at, &self.members[at]))
    }

    fn sharing(
        &self,
        service: &Service,
        task: &Task,
        holder: Option<&Holder<'a>>,
        assigned: Assigned<'_>,
    ) -> Option<Sharing<'a>> {
        let names = self.names(service, task);
        let own = holder.map_or(&[][..], |it| &it.volumes);
        let may_run_on = may_run_on(task);
        let open = names
            .iter()
            .filter(|name| own.iter().all(|it| it.name() != *name));
        let mut found = Vec::from_iter(open.map(|it| self.sites(it, task, &may_run_on, assigned)));
        found.retain(|sites| !sites.is_empty());
        if found.is_empty() && holder.is_none() {
            return self.with_party(task, &names, assigned);
        }
        // A slot that has run without some data does not stop for it.
        let had = self.names_so_far(service, task);
        let is_needed = |sites: &[Site<'_>]| {
            is_sole(service, task)
                && sites
                    .iter()
                    .any(|it| it.has_data() && !had.contains(&it.name))
        };
        found.sort_by_key(|sites| !is_needed(sites));
        let mut common = match holder {
            Some(holder) => vec![Site::of(holder)],
            None => found.first()?.clone(),
        };
        for sites in &found {
            let has_both = |one: &Site<'_>| sites.iter().any(|it| it.node.id == one.node.id);
            if common.iter().any(has_both) {
                common.retain(has_both);
            } else if is_needed(sites) {
                let needed = found.iter().filter(|it| is_needed(it));
                return Some(Sharing::Split(
                    self.explain_split(task, own, &common[0], needed),
                ));
            }
        }
        holder.is_none().then_some(Sharing::Joins(common))
    }

    /// Explains that the `needed` data is not all at the site `first`, which has the slot's `own` volumes.
    fn explain_split<'s>(
        &self,
        task: &Task,
        own: &[&'a ClusterVolume],
        first: &'s Site<'a>,
        needed: impl Iterator<Item = &'s Vec<Site<'a>>>,
    ) -> Unplaced {
        let nearest =
            needed.filter_map(|all| all.iter().min_by_key(|it| it.node.id != first.node.id));
        let sites = Vec::from_iter(nearest);
        let other = sites.iter().find(|it| it.node.id != first.node.id);
        let pair = [first, other.unwrap_or(&first)].map(|it| (&*it.name, it.node.hostname()));
        let recorded: Option<Vec<_>> = sites.iter().map(|it| it.volume).collect();
        let advice = recorded.map_or_else(
            || "wait until other tasks have created them".to_owned(),
            |volumes| reunion::advice(self.state, task, &[own, &volumes].concat()),
        );
        reunion::split(pair, &advice)
    }

    /// Returns the names that the slot's earlier tasks have mounted.
    fn names_so_far(&self, service: &Service, task: &Task) -> BTreeSet<String> {
        let tasks = self.state.tasks_of_service(&service.id);
        let last = tasks
            .filter(|it| it.slot == task.slot && it.running_since.is_some())
            .max_by_key(|it| it.version());
        last.map(|it| self.names(service, it)).unwrap_or_default()
    }

    /// Decides for a task whose own `names` have no sites.
    fn with_party(
        &self,
        task: &Task,
        names: &BTreeSet<String>,
        assigned: Assigned<'_>,
    ) -> Option<Sharing<'a>> {
        let may_run_on = may_run_on(task);
        let (mut seen, mut open) = (names.clone(), Vec::from_iter(names));
        let (mut party, mut sites) = (BTreeMap::new(), Vec::new());
        while let Some(name) = open.pop() {
            for (at, member) in self.members_of(name) {
                let (service, slot) = (member.service.name(), member.task.slot);
                let has_copy = self
                    .state
                    .volumes_named(name)
                    .any(|it| it.is_bound_to(service, slot));
                if has_copy || party.insert(at, member).is_some() {
                    continue;
                }
                for other in member.names.iter().filter(|it| seen.insert((*it).clone())) {
                    let found = self.sites(other, task, &may_run_on, assigned);
                    open.extend(found.is_empty().then_some(other));
                    sites.extend(found);
                }
            }
        }
        if party.values().all(|it| it.service.id == task.service_id) {
            return None;
        }
        let party = Vec::from_iter(party.into_values());
        let nodes = self.best_nodes(&party, &may_run_on);
        sites.retain(|it| nodes.contains(&it.node.id));
        sites.sort_by_key(|it| !it.has_data());
        Some(if sites.is_empty() {
            Sharing::Founds(Party {
                tasks: party.iter().map(|it| it.task.clone()).collect(),
                names: seen.into_iter().collect(),
                nodes,
            })
        } else {
            sites.truncate(1);
            Sharing::Joins(sites)
        })
    }

    /// Returns the IDs of the `allowed` nodes on which the most members may run. Sole ones count first.
    fn best_nodes(
        &self,
        members: &[&Member<'_>],
        allowed: &dyn Fn(&Node) -> bool,
    ) -> BTreeSet<String> {
        let mut kinds: Vec<(&Member<'_>, [usize; 2])> = Vec::new();
        for member in members {
            let is_alike = |it: &Member<'_>| it.service.placement() == member.service.placement();
            let at = kinds
                .iter()
                .position(|it| is_alike(it.0))
                .unwrap_or_else(|| {
                    kinds.push((member, [0, 0]));
                    kinds.len() - 1
                });
            kinds[at].1[usize::from(!is_sole(member.service, &member.task))] += 1;
        }
        let kinds = Vec::from_iter(
            kinds
                .iter()
                .map(|(it, count)| (may_run_on(&it.task), count)),
        );
        let mut by_count: BTreeMap<[usize; 2], BTreeSet<String>> = BTreeMap::new();
        for node in self.state.nodes().filter(|it| allowed(it)) {
            let fitting = kinds.iter().filter(|(may_run_on, _)| may_run_on(node));
            let count = fitting.fold([0, 0], |sum, (_, it)| [sum[0] + it[0], sum[1] + it[1]]);
            // No slot waits for a closed node for the sake of a service with several replicas.
            let count = if closed(node).is_none() {
                count
            } else {
                [count[0], 0]
            };
            by_count.entry(count).or_default().insert(node.id.clone());
        }
        by_count.pop_last().map(|it| it.1).unwrap_or_default()
    }
}

/// Returns the slots of the service that may be the first to mount some local data.
fn slots(state: &State, service: &Service) -> Vec<u64> {
    let all = service.task_spec().into_iter().flat_map(|it| it.mounts());
    let mounts = Vec::from_iter(all.filter(|it| may_share(it)));
    match service.mode() {
        _ if mounts.is_empty() => Vec::new(),
        Mode::Global(_) | Mode::GlobalJob(_) => Vec::new(),
        Mode::Replicated(_) if replicas(service) <= 1 => {
            let live = state.tasks_of_service(&service.id).find(|it| is_live(it));
            vec![live.map_or(1, |it| it.slot)]
        }
        Mode::Replicated(_) if mounts.iter().any(|it| it.depends_on(Input::Slot)) => {
            (1..=replicas(service).min(SLOTS_MAX)).collect()
        }
        Mode::Replicated(_) | Mode::ReplicatedJob(_) => vec![1],
    }
}

/// Returns the paths in which these slots keep data. What a node has found out about a path, such as
/// that it is on a network file system, holds for all of them.
fn data_directories<'t>(state: &State, slots: impl Iterator<Item = &'t Task>) -> BTreeSet<String> {
    let mut paths: BTreeMap<String, (bool, bool)> = BTreeMap::new();
    for task in slots {
        for mount in task.directories().filter(|it| may_share(it)) {
            let mut alike = state
                .tasks_of_service(&task.service_id)
                .filter(|it| all_mounts(it).any(|other| other == mount));
            let facts = alike.find_map(|it| it.mount_facts());
            let verdict = (facts.is_some(), mount.is_data_directory(facts));
            if let Some(path) = mounts::fixed_name(task, mount) {
                let known = paths.entry(path).or_default();
                *known = verdict.max(*known);
            }
        }
    }
    let data = paths.into_iter().filter(|(_, (_, is_data))| *is_data);
    data.map(|it| it.0).collect()
}
