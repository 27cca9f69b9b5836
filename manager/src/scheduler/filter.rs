//! Filters nodes by a task's requirements.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use swarm_proto::architecture::canonical_arch;
use swarm_proto::level;
use swarm_proto::v1::{
    Departure, Node, NodeAvailability, Platform, PublishMode, Task, placement_preference,
};

use super::HashMap;
use super::constraint::Constraint;
use super::generic::InUse;
use super::load::{Load, capacity};
use super::spread::Spread;

/// A host port: protocol and number.
pub(crate) type HostPort = (i32, u32);

/// The first reason found why a node cannot run a task.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Obstacle {
    /// The node is not in the Ready state, is shutting down, or was removed.
    Down,
    Paused,
    Drained,
    /// The node's swarmd lacks a feature that the task needs.
    Old,
    Cpu,
    Memory,
    /// The node lacks the resource at this index of [`Needs::generic`].
    Generic(usize),
    /// The node fails the constraint at this index of [`Needs::constraints`].
    Constraint(usize),
    Platform,
    /// The node is not among [`Needs::nodes`].
    NoVolume,
    /// The node has reached its task limit.
    Full,
    Port(u32),
    MaxReplicas,
}

/// The scheduling requirements shared by tasks with the same service and spec version.
#[derive(Clone, Debug, Default)]
pub(crate) struct Needs {
    /// The minimum feature level of the node's swarmd.
    pub(crate) level: u32,
    pub(crate) cpus: i64,
    pub(crate) memory: i64,
    /// The required number of each generic resource.
    pub(crate) generic: BTreeMap<String, u64>,
    pub(crate) constraints: Vec<Constraint>,
    /// The error of a constraint that does not parse. No node meets such a constraint.
    pub(crate) invalid: Option<String>,
    pub(crate) preferences: Vec<Spread>,
    pub(crate) platforms: Vec<Platform>,
    pub(crate) ports: Vec<HostPort>,
    /// Maximum number of the service's tasks per node; 0 means no limit.
    pub(crate) max_replicas: u64,
    /// The IDs of the only nodes that can provide the task's volumes; `None` means all nodes.
    pub(crate) nodes: Option<BTreeSet<String>>,
    /// The number of the service's tasks that are being replaced, by node index. They take up room,
    /// but do not count for the spread.
    pub(crate) replaced: HashMap<u32, u32>,
    /// The IDs of the services whose tasks count for the spread, after the service's own.
    pub(crate) siblings: Vec<String>,
    /// The node index of each of their slots that a volume binds, whether or not it has a task there.
    pub(crate) bound_siblings: Vec<u32>,
}

impl Needs {
    pub(crate) fn of(task: &Task) -> Self {
        let spec = task.spec.as_ref();
        let placement = spec.and_then(|spec| spec.placement.as_ref());
        let (cpus, memory) = reserved(task);
        let mut needs = Self {
            level: level::to_run(task),
            cpus,
            memory,
            generic: spec.map_or_else(BTreeMap::new, |spec| spec.generic_resources.clone()),
            ports: host_ports(task).collect(),
            ..Self::default()
        };
        let Some(placement) = placement else {
            return needs;
        };
        needs.max_replicas = placement.max_replicas;
        needs.platforms.clone_from(&placement.platforms);
        for text in &placement.constraints {
            match Constraint::parse(text) {
                Ok(constraint) => needs.constraints.push(constraint),
                Err(error) => needs.invalid = Some(error.to_string()),
            }
        }
        for preference in &placement.preferences {
            if let Some(placement_preference::Preference::Spread(over)) = &preference.preference {
                // Ignore an invalid preference.
                needs
                    .preferences
                    .extend(Spread::parse(&over.spread_descriptor));
            }
        }
        needs
    }

    /// Returns how many more tasks fit on the node. `of_service` is the number of the service's
    /// tasks already on it.
    pub(crate) fn room(&self, info: &NodeInfo, of_service: u32) -> Result<u32, Obstacle> {
        match info.closed {
            Some(obstacle) => Err(obstacle),
            None => self.room_if_open(info, of_service),
        }
    }

    /// Like [`Self::room`], ignoring the node's state and availability.
    pub(crate) fn room_if_open(&self, info: &NodeInfo, of_service: u32) -> Result<u32, Obstacle> {
        let node = info.node.as_deref().ok_or(Obstacle::Down)?;
        // A node that has not registered yet fits every task that needs no level.
        if node.is_too_old() || node.reported_level().unwrap_or(0) < self.level {
            return Err(Obstacle::Old);
        }
        let mut room = u32::MAX;
        for (free, need, obstacle) in [
            (info.cpus_free, self.cpus, Obstacle::Cpu),
            (info.memory_free, self.memory, Obstacle::Memory),
        ] {
            if need > 0 {
                let fits = u32::try_from(free.max(0) / need).unwrap_or(u32::MAX);
                if fits == 0 {
                    return Err(obstacle);
                }
                room = room.min(fits);
            }
        }
        for (at, (kind, &need)) in self.generic.iter().enumerate() {
            let Some(fits) = info.generic.free(node, kind).checked_div(need) else {
                continue;
            };
            if fits == 0 {
                return Err(Obstacle::Generic(at));
            }
            room = room.min(u32::try_from(fits).unwrap_or(u32::MAX));
        }
        if let Some(at) = self.constraints.iter().position(|c| !c.matches(node)) {
            return Err(Obstacle::Constraint(at));
        }
        if !platform_fits(node, &self.platforms) {
            return Err(Obstacle::Platform);
        }
        if self
            .nodes
            .as_ref()
            .is_some_and(|ids| !ids.contains(&node.id))
        {
            return Err(Obstacle::NoVolume);
        }
        let most = node.description.as_ref().map_or(0, |d| d.tasks_max);
        if most > 0 {
            room = room.min(most.saturating_sub(info.active));
            if room == 0 {
                return Err(Obstacle::Full);
            }
        }
        for port in &self.ports {
            let programs = node.description.iter().flat_map(|known| &known.taken_ports);
            let mut programs = programs.map(|taken| (taken.protocol, taken.port));
            if info.ports.contains_key(port) || programs.any(|taken| taken == *port) {
                return Err(Obstacle::Port(port.1));
            }
            room = 1;
        }
        if self.max_replicas > 0 {
            let left = self.max_replicas.saturating_sub(u64::from(of_service));
            if left == 0 {
                return Err(Obstacle::MaxReplicas);
            }
            room = room.min(u32::try_from(left).unwrap_or(u32::MAX));
        }
        Ok(room)
    }
}

/// Returns the reason why the node accepts no new tasks at all, if there is one.
pub(crate) fn closed(node: &Node) -> Option<Obstacle> {
    match node.availability() {
        _ if !node.is_ready() || node.departure() == Departure::Shutdown => Some(Obstacle::Down),
        NodeAvailability::Pause => Some(Obstacle::Paused),
        NodeAvailability::Drain => Some(Obstacle::Drained),
        NodeAvailability::Active => None,
    }
}

/// Returns the task's reservations as (nano-CPUs, bytes), never negative.
pub(crate) fn reserved(task: &Task) -> (i64, i64) {
    let resources = task.spec.as_ref().and_then(|spec| spec.resources.as_ref());
    let reserved = resources.and_then(|resources| resources.reservations);
    reserved.map_or((0, 0), |r| (r.nano_cpus.max(0), r.memory_bytes.max(0)))
}

/// Returns the fixed host ports that the task needs on its node.
pub(crate) fn host_ports(task: &Task) -> impl Iterator<Item = HostPort> {
    let ports = task.endpoint.iter().flat_map(|endpoint| &endpoint.ports);
    ports
        .filter(|port| port.publish_mode() == PublishMode::Host && port.published_port != 0)
        .map(|port| (port.protocol, port.published_port))
}

/// Whether the node matches one of the platforms. An empty list, or a node whose platform is
/// unknown, always matches.
#[must_use]
pub fn platform_fits(node: &Node, platforms: &[Platform]) -> bool {
    let own = node.description.as_ref().and_then(|d| d.platform.as_ref());
    let (false, Some(own)) = (platforms.is_empty(), own) else {
        return true;
    };
    let fits = |wanted: &str, own: &str| wanted.is_empty() || wanted.eq_ignore_ascii_case(own);
    platforms.iter().any(|wanted| {
        fits(&wanted.os, &own.os)
            && fits(
                canonical_arch(&wanted.architecture),
                canonical_arch(&own.architecture),
            )
    })
}

/// A node and its free resources.
#[derive(Debug, Default)]
pub(crate) struct NodeInfo {
    /// `None` if the node was removed; its tasks may still exist.
    pub(crate) node: Option<Arc<Node>>,
    pub(crate) closed: Option<Obstacle>,
    pub(crate) cpus_free: i64,
    pub(crate) memory_free: i64,
    /// The number of tasks that are desired to run on the node.
    pub(crate) active: u32,
    /// The number of tasks that use each host port. A stopping task and a starting task may briefly
    /// have the same port.
    pub(crate) ports: HashMap<HostPort, u32>,
    pub(crate) generic: InUse,
    /// The measured or expected usage of the node's tasks and standalone containers.
    pub(crate) load: Load,
}

impl NodeInfo {
    /// Returns the node's load score, for comparison with other nodes.
    pub(crate) fn weight(&self) -> u32 {
        self.load.weight(self.node.as_deref()) + self.active
    }

    pub(crate) fn set(&mut self, node: Option<Arc<Node>>) {
        let (cpus, memory) = capacity(self.node.as_deref());
        let (new_cpus, new_memory) = capacity(node.as_deref());
        self.cpus_free += new_cpus - cpus;
        self.memory_free += new_memory - memory;
        self.closed = node.as_deref().and_then(closed);
        self.node = node;
    }
}
