//! Volume affinity: where a task must run because of its slot's volumes, or why it must wait. Pure.
//!
//! The answer comes from the volume records. [`history`] infers it for nodes that have no records.

pub(crate) mod copies;
mod history;
pub(crate) mod mounts;
pub(crate) mod one_copy;
pub mod reunion;
pub(crate) mod sharers;
pub(super) mod slot_nodes;
pub(crate) mod slots;
pub(crate) mod vacancies;

use std::sync::Arc;

use swarm_proto::v1::{
    Cause, ClaimedSlot, ClusterVolume, Mount, Node, Task, TaskState, VolumeMove,
};
use swarm_store::State;

pub use self::copies::{explain_dispute, has_departed, is_inherited, rivals};
pub(crate) use self::history::History;
use self::one_copy::Conflict;
pub use self::slots::{mounts_volume, next_task, returns_to};
use super::HashMap;
use super::explain::Unplaced;
use crate::orchestrator::view::{is_draining_gradually, is_lost};
use crate::volumes::inventory;

/// The restriction that a slot's volumes put on the placement of its task.
#[derive(Clone, Debug, PartialEq)]
pub enum Affinity<'a> {
    /// The volumes rule out no node.
    Free,
    /// The task runs only on this node, and waits while the node is down, drained or unfit.
    Node(Holder<'a>),
    /// The task runs only on nodes that have shared volumes of these names, because its mounts do
    /// not say how to create them.
    Shared(Vec<String>),
    /// The task cannot run anywhere at present.
    Waits(Unplaced),
}

/// The node that has a slot's local volumes.
#[derive(Clone, Debug, PartialEq)]
pub struct Holder<'a> {
    /// The node.
    pub node: &'a Node,
    /// The volumes; empty if the node has no records and was inferred from earlier tasks.
    pub volumes: Vec<&'a ClusterVolume>,
}

/// Returns where the task must run, or why it waits. For a slot, pass its [`next_task`].
#[must_use]
pub fn affinity<'a>(state: &'a State, task: &Task) -> Affinity<'a> {
    let own = Affinities::of(state, task).get(task);
    // Finding a stack's services takes a scan, which only a task that waits for volumes is worth.
    if task.state() == TaskState::Pending && task.diagnosis().cause().is_volume_affinity() {
        return sharers::with_shared_data(state, task, own);
    }
    own
}

/// Returns the move that forbids the task to run on this node, because the move stops the users of
/// a volume that the task would mount there.
pub(crate) fn stopping_move<'a>(
    state: &'a State,
    task: &Task,
    node_id: &str,
) -> Option<&'a Arc<VolumeMove>> {
    stopping_moves(state, task).find(|moving| moving.source == node_id)
}

/// Returns the moves that stop the users of a volume that the task would mount on their source.
pub(crate) fn stopping_moves<'a>(
    state: &'a State,
    task: &Task,
) -> impl Iterator<Item = &'a Arc<VolumeMove>> {
    state.volume_moves().filter(move |moving| {
        let mut volumes = moving
            .volumes
            .iter()
            .filter_map(|one| state.volume(&one.id));
        moving.stops_tasks() && volumes.any(|volume| mounts_volume(state, task, volume))
    })
}

/// An index of one service's volumes by slot, to look up the [`Affinity`] of many tasks.
#[derive(Debug)]
pub(crate) struct Affinities<'a> {
    state: &'a State,
    bound: HashMap<u64, Vec<&'a ClusterVolume>>,
    /// The ID of the node on which an imported slot starts, unless it is bound.
    imported: HashMap<u64, String>,
    history: History<'a>,
}

impl<'a> Affinities<'a> {
    /// Builds the index for tasks with the same service and spec as `task`.
    pub(crate) fn of(state: &'a State, task: &Task) -> Self {
        let mut index = Self {
            state,
            bound: HashMap::default(),
            imported: slot_nodes::of(task),
            history: History::of(state, task),
        };
        if task.recorded_mounts().next().is_none() {
            return index;
        }
        let service = task.service_name();
        for volume in state.volumes_of_service(service) {
            for binding in volume
                .bindings
                .iter()
                .filter(|one| one.service_name == service)
            {
                // A global slot finds the volumes of a Ready node through that node.
                if binding.slot != 0 || state.node(&volume.node_id).is_none_or(|it| !it.is_ready())
                {
                    index.bound.entry(binding.slot).or_default().push(volume);
                }
            }
        }
        index
    }

    /// Returns where the task must run, or why it waits.
    pub(crate) fn get(&self, task: &Task) -> Affinity<'a> {
        if task.recorded_mounts().next().is_none() {
            return Affinity::Free;
        }
        let state = self.state;
        let mut bound: Vec<&ClusterVolume> = match task.slot {
            0 => state
                .volumes_on_node(&task.node_id)
                .map(Arc::as_ref)
                .collect(),
            slot => self.bound.get(&slot).cloned().unwrap_or_default(),
        };
        bound.retain(|volume| returns_to(state, task, volume));
        if let Some(why) = self.awaits_inherited(task, &bound) {
            return Affinity::Waits(why);
        }
        if let Some(node_id) = self.imported.get(&task.slot).filter(|_| bound.is_empty()) {
            bound.extend(state.volumes_on_node(node_id).map(Arc::as_ref));
            bound.retain(|volume| mounts_volume(state, task, volume));
        }
        let shared = mounts::undefined_shared(task, &bound);
        bound.retain(|volume| mounts::is_local_for(task, volume));
        match self.inherited(task, &bound) {
            Ok(inherited) => bound.extend(inherited),
            Err(conflict) => return Affinity::Waits(conflict.into()),
        }
        let affinity = match self.holder(task, bound) {
            Err(why) => return Affinity::Waits(why),
            Ok(Some(holder)) => Affinity::Node(holder),
            Ok(None) if shared.is_empty() || task.slot == 0 => Affinity::Free,
            Ok(None) => Affinity::Shared(shared),
        };
        let moving = match &affinity {
            Affinity::Node(holder) => stopping_move(state, task, &holder.node.id),
            _ if task.slot == 0 => stopping_move(state, task, &task.node_id),
            // A new slot would otherwise start empty on another node, seconds before the volume
            // becomes available again.
            _ => stopping_moves(state, task).next(),
        };
        moving.map_or(affinity, |moving| {
            Affinity::Waits(Unplaced::new(
                Cause::Other,
                "",
                &describe(state, moving),
                "",
            ))
        })
    }

    /// Returns the volumes that the task must use besides its slot's `own`.
    fn inherited(
        &self,
        task: &Task,
        own: &[&ClusterVolume],
    ) -> Result<Vec<&'a ClusterVolume>, Conflict> {
        let state = self.state;
        let inferred = self.history.node_of(task.slot);
        if own.is_empty() && inferred.is_some() {
            return Ok(Vec::new());
        }
        let mut site = match own.first() {
            Some(first) => Some(copies::home(state, first)),
            None => (task.slot == 0).then_some(task.node_id.as_str()),
        };
        let is_own = |mount: &Mount| {
            let name = mounts::fixed_name(task, mount);
            own.iter().any(|it| Some(it.name()) == name.as_deref())
        };
        // A name with one copy decides among the copies of another.
        let mut open = Vec::from_iter(task.recorded_mounts().filter(|it| !is_own(it)));
        open.sort_by_cached_key(|it| one_copy::find(state, task, it, site).is_err());
        let mut found = Vec::new();
        for mount in open {
            found.extend(one_copy::find(state, task, mount, site)?);
            site = site.or(found.first().map(|it| copies::home(state, it)));
        }
        if own.is_empty() {
            let mut left = vacancies::taken_over_by(state, task);
            left.retain(|it| found.iter().all(|other| other.name() != it.name()));
            found.extend(left);
        }
        Ok(found)
    }

    /// Returns the existing volumes that a replica's task must use, and to which its slot is not bound.
    pub(crate) fn newly_used(&self, task: &Task) -> Result<Vec<&'a ClusterVolume>, Conflict> {
        self.inherited(task, &self.own(task))
    }

    /// Returns the local volumes to which a replica's slot returns.
    fn own(&self, task: &Task) -> Vec<&'a ClusterVolume> {
        let mut own = self.bound.get(&task.slot).cloned().unwrap_or_default();
        own.retain(|it| returns_to(self.state, task, it) && mounts::is_local_for(task, it));
        own
    }

    /// Returns the volumes of other services that alone decide where a replica runs.
    pub(crate) fn taken_over(&self, task: &Task) -> Vec<&'a ClusterVolume> {
        let has_place = !self.own(task).is_empty() || self.imported.contains_key(&task.slot);
        if has_place || task.slot == 0 || task.run > 0 || task.is_one_off() {
            return Vec::new();
        }
        self.inherited(task, &[]).unwrap_or_default()
    }

    /// Explains why a global slot waits for a volume of its host's earlier node. `own` are its
    /// volumes on the present node.
    fn awaits_inherited(&self, task: &Task, own: &[&ClusterVolume]) -> Option<Unplaced> {
        let state = self.state;
        let node = state.node(&task.node_id).filter(|_| task.slot == 0)?;
        let volume = self.bound.get(&0)?.iter().find(|volume| {
            let mut names = task
                .named_volumes()
                .filter_map(|it| task.volume_name_on(it, node));
            is_inherited(state, volume, &node.id)
                && own.iter().all(|other| other.name() != volume.name())
                && names.any(|name| name == volume.name())
                && mounts::is_local_for(task, volume)
        })?;
        let host = &volume.hostname;
        let problem = format!("its volumes are on an earlier node called {host}");
        let advice = format!(": {}", replace_advice(state, volume));
        Some(Unplaced::new(Cause::VolumesOnNode, host, &problem, &advice))
    }

    /// Returns the node with the slot's local `volumes`, or why no node can provide them.
    fn holder(
        &self,
        task: &Task,
        volumes: Vec<&'a ClusterVolume>,
    ) -> Result<Option<Holder<'a>>, Unplaced> {
        let Some(first) = volumes.first() else {
            let node = self.history.node_of(task.slot);
            return Ok(node.map(|node| Holder { node, volumes }));
        };
        let slot = ClaimedSlot {
            service_name: task.service_name().to_owned(),
            slot: task.slot,
        };
        let home = |volume| copies::home(self.state, volume);
        for &volume in &volumes {
            if let Some(why) = explain_dispute(self.state, volume, &slot) {
                return Err(why);
            }
            let (name, host) = (volume.name(), &volume.hostname);
            let advice = || format!(": {}", replace_advice(self.state, volume));
            if self.state.node(home(volume)).is_none() {
                let problem =
                    format!("its volumes are on {host}, which is no longer in the cluster");
                let advice = advice() + "; if that host still has the data, join it again instead";
                return Err(Unplaced::new(Cause::VolumesOnNode, host, &problem, &advice));
            }
            if has_departed(volume) {
                return Err(copies::explain_departure(self.state, volume));
            }
            if volume.missing {
                let problem = format!("volume {name} is missing on {host}");
                return Err(Unplaced::new(Cause::Other, "", &problem, &advice()));
            }
        }
        let node = self.state.node(home(first));
        if let Some(other) = volumes.iter().find(|one| home(one) != home(first)) {
            let pair = [first, other].map(|it| (it.name(), &*it.hostname));
            return Err(reunion::split(
                pair,
                &reunion::advice(self.state, task, &volumes),
            ));
        }
        Ok(node.map(|node| Holder { node, volumes }))
    }
}

impl Holder<'_> {
    /// Whether the holder runs the task although it is being drained. A rolling drain stops a
    /// replica only when it can run elsewhere, so one that its volumes tie may also restart there.
    pub(crate) fn keeps_during_drain(&self, task: &Task) -> bool {
        let is_replica = task.slot > 0 && task.run == 0;
        is_replica && !self.volumes.is_empty() && is_draining_gradually(self.node)
    }

    /// Explains that a task cannot run on the holder because of `cause`.
    #[must_use]
    pub fn explain(&self, state: &State, cause: &str) -> Unplaced {
        let host = self.node.hostname();
        let problem = format!("its volumes are on {host}: {cause}");
        // No finding repeats these notes, so they belong to the problem.
        let noting = |note| {
            Unplaced::new(
                Cause::VolumesOnNode,
                host,
                &format!("{problem}; {note}"),
                "",
            )
        };
        let advice = match self.volumes.iter().min_by_key(|it| !it.is_directory()) {
            None => {
                return noting(format!(
                    "`swarm node rm --force {host}` abandons those volumes; a bind mount that all nodes share needs `consistency=shared`"
                ));
            }
            Some(volume) if volume.is_directory() && is_lost(self.node) => {
                format!("start {host} again; {}", volume.release_advice())
            }
            Some(volume) if volume.is_directory() => {
                format!(
                    "to use that data, let the service run on {host} by changing the service or that node; {}",
                    volume.release_advice()
                )
            }
            Some(volume) if is_lost(self.node) => {
                format!("start {host} again, or {}", replace_advice(state, volume))
            }
            Some(volume) => match state.active_move_of(&volume.id) {
                Some(moving) => return noting(describe(state, moving)),
                None => format!(
                    "move volume {name} with `swarm volume move {name} NODE --from {host}`, or abandon it with `swarm volume forget {name} --node {host}`",
                    name = volume.name()
                ),
            },
        };
        Unplaced::new(Cause::VolumesOnNode, host, &problem, &format!("; {advice}"))
    }
}

/// Lists the commands that replace a volume whose data is out of reach.
fn replace_advice(state: &State, volume: &ClusterVolume) -> String {
    if volume.is_directory() {
        return volume.release_advice();
    }
    let (name, host) = (volume.name(), &volume.hostname);
    format!(
        "{}, or start empty with `swarm volume forget {name} --node {host}`",
        inventory::advice(state, volume, None)
    )
}

fn describe(state: &State, moving: &VolumeMove) -> String {
    let name = moving.volumes.first().map_or("", |volume| &volume.name);
    let [source, target] = [&moving.source, &moving.target].map(|id| state.hostname_of(id));
    format!(
        "volume {name} is being moved from {source} to {target}: wait, or run `swarm volume move --cancel {name}`"
    )
}

#[cfg(test)]
mod tests;
