//! The advice that brings the volumes which a slot should use to one node. Pure.
//!
//! The steps must work in their order. A move takes along every volume that the slots mount on its
//! source, and overwrites none, so other copies on either node are removed first. A copy can be
//! removed only while no task mounts it.

use std::collections::{BTreeMap, BTreeSet};

use prost_types::Timestamp;
use swarm_proto::v1::service_mode::Mode;
use swarm_proto::v1::{Cause, ClusterVolume, Node, Service, Task};
use swarm_store::State;

use super::mounts::{is_local_for, is_plain};
use super::{next_task, returns_to, vacancies};
use crate::moves::users::Users;
use crate::orchestrator::view::is_live;
use crate::scheduler::explain::Unplaced;
use crate::scheduler::filter::{Obstacle, closed};
use crate::volumes::inventory;
use crate::volumes::uses::{may_run_on, mounts_of};

/// Explains that a slot needs two volumes on different nodes, each given by name and hostname.
pub(super) fn split([(one, here), (other, there)]: [(&str, &str); 2], advice: &str) -> Unplaced {
    let list = format!("{one} on {here}, {other} on {there}");
    let problem = format!("its volumes are on different nodes ({list})");
    Unplaced::new(Cause::VolumesSplit, &list, &problem, &format!(": {advice}"))
}

/// Returns the advice for a slot that waits because the `wanted` volumes are on different nodes.
pub(super) fn advice(state: &State, task: &Task, wanted: &[&ClusterVolume]) -> String {
    // A restore has brought back only some of the volumes.
    if let Some(lost) = wanted
        .iter()
        .find(|it| inventory::can_be_restored(state, it))
    {
        let (host, advice) = (&lost.hostname, inventory::advice(state, lost, None));
        return format!("bring {host} back, or {advice}");
    }
    let nodes = ready_nodes(state, wanted);
    let offers = among_diverged(state, &nodes, wanted);
    if offers.is_empty() {
        return gather(state, task, wanted);
    }
    let choices = format!(
        "{}. The other copies are kept, and their later changes are not served",
        offers.join("; ")
    );
    if offers.len() == nodes.len() {
        choices
    } else if wanted.iter().any(|it| it.is_directory()) {
        // A directory cannot move, so the steps would replace the copies beside it.
        format!("{choices}. Alternatively, {}", gather(state, task, wanted))
    } else {
        // The offers would only undo the choice of a node that lacks some of the volumes.
        format!("{}. Alternatively, {choices}", gather(state, task, wanted))
    }
}

/// Returns the [`steps`], or else says how the slot can start without some of the data.
fn gather(state: &State, task: &Task, wanted: &[&ClusterVolume]) -> String {
    steps(state, task, wanted).unwrap_or_else(|obstacles| {
        // The slot stays with data that it can reach, and rather with what its spec names.
        let is_closed = |it: &ClusterVolume| state.node(&it.node_id).is_none_or(|it| closed(it).is_some());
        let first = wanted.iter().min_by_key(|it| (is_closed(it), it.kept_for().is_some()));
        let Some(first) = first else {
            return obstacles;
        };
        let others = Vec::from_iter(wanted.iter().filter(|it| it.node_id != first.node_id));
        let names = Vec::from_iter(others.iter().map(|it| it.name())).join(", ");
        // A constraint does not release a slot from a volume that it has mounted.
        let mounted = others.iter().filter(|volume| {
            let mut slots = volume.bindings.iter();
            slots.any(|it| it.service_id == task.service_id && it.slot == task.slot)
        });
        let forget = mounted.map(|it| format!(", and run `swarm volume forget {}`", it.id));
        format!(
            "{obstacles}. To start without the data of {names} instead, add the constraint `node.hostname=={}`{}",
            first.hostname,
            String::from_iter(forget)
        )
    })
}

/// Returns the hostnames of the Ready nodes that have these volumes, by ID.
fn ready_nodes<'a>(state: &State, volumes: &[&'a ClusterVolume]) -> BTreeMap<&'a str, &'a str> {
    volumes
        .iter()
        .filter(|it| state.node(&it.node_id).is_some_and(|node| node.is_ready()))
        .map(|it| (&*it.node_id, &*it.hostname))
        .collect()
}

/// Offers each node that has all of the `wanted` volumes, if only as diverged copies. The slot has then
/// changed to some of those, and the volumes on one node belong together.
fn among_diverged(
    state: &State,
    nodes: &BTreeMap<&str, &str>,
    wanted: &[&ClusterVolume],
) -> Vec<String> {
    let offer = |(&node_id, &host): (&&str, &&str)| {
        let adopt = |used: &&ClusterVolume| {
            let mut copies = state.volumes_named(used.name());
            copies
                .any(|it| it.node_id == node_id && !it.missing && it.has_diverged_from(used))
                .then(|| {
                    format!(
                        "`swarm volume adopt {} {host} --from {}`",
                        used.name_in_command(),
                        used.hostname
                    )
                })
        };
        let elsewhere = wanted.iter().filter(|it| it.node_id != node_id);
        let commands: Vec<String> = elsewhere.map(adopt).collect::<Option<_>>()?;
        let there = wanted.iter().filter(|it| it.node_id == node_id);
        let uses = there.filter_map(|it| it.details.as_ref()?.last_used_at);
        let age = uses.max_by_key(|at| at.seconds).map(|at| {
            let time = Timestamp { nanos: 0, ..at };
            format!(", last used at {time}")
        });
        Some(format!(
            "to use the data on {host}{}, run {}",
            age.unwrap_or_default(),
            commands.join(" and ")
        ))
    };
    nodes.iter().filter_map(offer).collect()
}

/// Says how the slot of `task` gets to use the `wanted` volumes, which have different names. Any loss of
/// data is named before the first command.
///
/// # Errors
/// Fails with the obstacles if no node can take all of the volumes.
pub fn steps(state: &State, task: &Task, wanted: &[&ClusterVolume]) -> Result<String, String> {
    let reunion = Reunion::new(state, task, wanted);
    let mut obstacles = Vec::new();
    let plans = reunion.nodes.values().filter_map(|target| {
        let moves = reunion.moves_to(target);
        moves
            .map_err(|why| obstacles.push(why))
            .ok()
            .map(|it| (*target, it))
    });
    // Nothing is copied to a node that already has most of the volumes.
    let best = plans.min_by_key(|(target, _)| {
        let elsewhere = reunion.wanted.iter().filter(|it| it.node_id != target.id);
        let is_first = wanted.first().is_some_and(|it| it.node_id == target.id);
        (elsewhere.count(), !is_first)
    });
    obstacles.dedup();
    match best {
        Some((target, moves)) => Ok(reunion.steps(target, &moves)),
        None => Err(format!(
            "no node can take the service with all its data now ({}); change that, or copy the data to shared storage such as NFS and mount that",
            obstacles.join(", and ")
        )),
    }
}

struct Reunion<'a> {
    state: &'a State,
    /// The slot, and those that must follow it from the copies that it gives up.
    tasks: Vec<Task>,
    /// The volumes that they should use.
    wanted: Vec<&'a ClusterVolume>,
    /// The nodes of `wanted`, by ID.
    nodes: BTreeMap<&'a str, &'a Node>,
    /// Each other copy that is in the way, with the volume that replaces it.
    copies: Vec<(&'a ClusterVolume, &'a ClusterVolume)>,
}

impl<'a> Reunion<'a> {
    fn new(state: &'a State, task: &Task, wanted: &[&'a ClusterVolume]) -> Self {
        let mut all = Self {
            state,
            tasks: vec![task.clone()],
            wanted: wanted.to_vec(),
            nodes: BTreeMap::new(),
            copies: Vec::new(),
        };
        loop {
            let nodes = all.wanted.iter().filter_map(|it| state.node(&it.node_id));
            all.nodes = nodes.map(|it| (it.id.as_str(), &**it)).collect();
            let Some((copy, volume)) = all.next_copy() else {
                return all;
            };
            all.copies.push((copy, volume));
            for slot in &copy.bindings {
                if let Some(service) = vacancies::user(state, &slot.service_name, slot.slot, copy) {
                    all.add(next_task(service, slot.slot));
                }
            }
        }
    }

    fn next_copy(&self) -> Option<(&'a ClusterVolume, &'a ClusterVolume)> {
        self.wanted.iter().find_map(|&volume| {
            let copy = self.state.volumes_named(volume.name()).find(|it| {
                let is_near = !it.is_directory() && self.nodes.contains_key(it.node_id.as_str());
                it.id != volume.id
                    && self.copies.iter().all(|known| known.0.id != it.id)
                    && (is_near
                        || self
                            .tasks
                            .iter()
                            .any(|task| returns_to(self.state, task, it)))
            })?;
            Some((&**copy, volume))
        })
    }

    /// Adds a slot with its other volumes.
    fn add(&mut self, task: Task) {
        for volume in self.state.volumes_of_service(task.service_name()) {
            if task.slot != 0
                && returns_to(self.state, &task, volume)
                && is_local_for(&task, volume)
                && self.wanted.iter().all(|it| it.name() != volume.name())
            {
                self.wanted.push(volume);
            }
        }
        self.tasks.push(task);
    }

    /// Returns one volume of each move that gathers the data on `target`, or why that is impossible.
    fn moves_to(&self, target: &Node) -> Result<Vec<&'a ClusterVolume>, String> {
        let (state, host) = (self.state, target.hostname());
        let check_task = |task: &Task| {
            let fits = task.slot != 0 && may_run_on(task)(target);
            let name = task.service_name();
            fits.then_some(())
                .ok_or_else(|| format!("service {name} may not go to {host}"))
        };
        self.tasks.iter().try_for_each(check_task)?;
        // Replicas with copies of their own must not end up on one.
        let mut slots = BTreeMap::new();
        let sharers = self.wanted.iter().flat_map(|it| &it.bindings);
        for task in self.tasks.iter().filter(|it| {
            state
                .service(&it.service_id)
                .is_some_and(|it| replicas(it) > 1)
        }) {
            let (name, slot) = (task.service_name(), task.slot);
            let is_beside = sharers
                .clone()
                .any(|it| it.service_name == name && it.slot != slot);
            if *slots.entry(name).or_insert(slot) != slot || is_beside {
                return Err(format!(
                    "the replicas of service {name} have separate copies"
                ));
            }
        }
        let (mut moves, mut moved) = (Vec::new(), BTreeSet::new());
        for &volume in self.wanted.iter().filter(|it| it.node_id != target.id) {
            if moved.contains(&volume.id) {
                continue;
            }
            let source = self.nodes.get(volume.node_id.as_str());
            let source = source.filter(|it| closed(it) != Some(Obstacle::Down));
            let source = source.ok_or_else(|| format!("{} is down", volume.hostname))?;
            let set = Users::of(state, source).set_of(vec![volume]);
            set.objection.map_or(Ok(()), Err)?;
            set.followers
                .iter()
                .try_for_each(|it| check_task(&it.task))?;
            for one in set.volumes.iter().filter(|it| !self.is_given_up(it)) {
                let name = one.name();
                if one.is_directory() || !one.details.iter().all(is_plain) {
                    return Err(format!("{name} cannot move from {}", one.hostname));
                }
                let mut named = state.volumes_named(name);
                if named.any(|it| it.node_id == target.id && !self.is_given_up(it)) {
                    return Err(format!("{host} has another volume {name}"));
                }
                moved.insert(&one.id);
            }
            moves.push(volume);
        }
        match closed(target) {
            Some(Obstacle::Down) => Err(format!("{host} is down")),
            Some(_) => Err(format!("{host} is paused or drained")),
            None => Ok(moves),
        }
    }

    fn is_given_up(&self, volume: &ClusterVolume) -> bool {
        self.copies.iter().any(|it| it.0.id == volume.id)
    }

    /// Returns the services, other than jobs, with a live task that mounts one of the copies.
    fn writers(&self) -> BTreeMap<&'a str, &'a Service> {
        let mut services = BTreeMap::new();
        for (copy, _) in &self.copies {
            let Some(node) = self.state.node(&copy.node_id) else {
                continue;
            };
            let tasks = self.state.tasks_on_node(&node.id);
            let tasks =
                tasks.filter(|it| is_live(it) && mounts_of(it, node, copy.name()).next().is_some());
            let found = tasks.filter_map(|it| self.state.service(&it.service_id));
            services.extend(
                found
                    .filter(|it| replicas(it) > 0)
                    .map(|it| (it.name(), &**it)),
            );
        }
        services
    }

    fn steps(&self, target: &Node, moves: &[&ClusterVolume]) -> String {
        let is_removed = |copy: &ClusterVolume| {
            !moves.is_empty()
                && !copy.is_directory()
                && self.nodes.contains_key(copy.node_id.as_str())
        };
        let stopped = if moves.is_empty() {
            BTreeMap::new()
        } else {
            self.writers()
        };
        let scale = |count: &dyn Fn(&Service) -> u64| {
            let all = stopped
                .iter()
                .map(|(name, it)| format!("{name}={}", count(it)));
            let all = Vec::from_iter(all).join(" ");
            (!all.is_empty()).then(|| format!("run `swarm service scale {all}`"))
        };
        let (mut costs, mut steps) = (Vec::new(), Vec::from_iter(scale(&|_| 0)));
        for (copy, volume) in &self.copies {
            let (name, host, there) = (copy.name(), &copy.hostname, &volume.hostname);
            if !copy.bindings.is_empty() {
                steps.push(format!(
                    "run `swarm volume adopt {} {there} --from {host}`",
                    copy.name_in_command()
                ));
            }
            if is_removed(copy) && copy.missing {
                steps.push(format!("run `swarm volume forget {name} --node {host}`"));
            } else if is_removed(copy) {
                costs.push(format!("delete the data in {name} on {host}"));
                steps.push(format!("run `swarm volume rm {name} --node {host}`"));
            } else if !copy.bindings.is_empty() {
                costs.push(format!("leave behind the data in {name} on {host}"));
            }
        }
        steps.extend(moves.iter().map(|it| {
            let (name, host) = (it.name(), target.hostname());
            format!(
                "run `swarm volume move {name} {host} --from {}`",
                it.hostname
            )
        }));
        steps.extend(scale(&replicas));
        if !costs.is_empty() {
            let costs = costs.join(" and ");
            steps.insert(
                0,
                format!("these steps {costs}, so first save what you need from there"),
            );
        }
        let mut steps = steps.join("; then ");
        // Neither `scale` nor `rm` waits for its effect on the next command.
        if self.copies.iter().any(|it| is_removed(it.0)) {
            steps +=
                ". A command may be refused for a few seconds after the previous one: repeat it";
        }
        steps
    }
}

/// Returns the number of replicas; 0 for a service that cannot be scaled.
fn replicas(service: &Service) -> u64 {
    match service.mode() {
        Mode::Replicated(mode) => mode.replicas.unwrap_or(1),
        _ => 0,
    }
}
