//! Builds the messages that explain why no node can run a task.

use std::collections::BTreeMap;

use swarm_proto::size;
use swarm_proto::v1::{Cause, Diagnosis};

use super::filter::{Needs, NodeInfo, Obstacle};
use super::load::capacity;

/// The number of nodes that each obstacle excludes.
pub(crate) type Tally = BTreeMap<Obstacle, usize>;

/// Why no node can run a task.
#[derive(Clone, Debug, PartialEq)]
pub struct Unplaced {
    /// The cause and the remedies, for the user.
    pub message: String,
    /// The typed cause.
    pub diagnosis: Diagnosis,
}

impl Unplaced {
    /// `remedies` continues the message, from its separator on. It is left out where a finding
    /// gives the advice.
    pub(crate) fn new(cause: Cause, subject: &str, problem: &str, remedies: &str) -> Self {
        let summary = if remedies.is_empty() { "" } else { problem };
        Self {
            message: format!("{problem}{remedies}"),
            diagnosis: Diagnosis::new(cause, subject, summary),
        }
    }

    /// Returns the message without its remedies.
    #[must_use]
    pub fn problem(&self) -> &str {
        self.diagnosis.summarize(&self.message)
    }

    /// Returns the remedies without their separator. They may be empty.
    #[must_use]
    pub fn remedies(&self) -> &str {
        self.message[self.problem().len()..].trim_start_matches([':', ';', ' '])
    }
}

/// Explains the tally: `no suitable node (insufficient memory on 2 nodes; …)`.
pub(crate) fn unplaced(needs: &Needs, tally: &Tally) -> Unplaced {
    let causes = tally.keys().filter_map(|obstacle| cause(needs, *obstacle));
    let main = causes.min_by_key(|(cause, _)| *cause).unwrap_or_default();
    let parts = tally.iter().map(|(it, count)| phrase(needs, *it, *count));
    let ((cause, subject), list) = match &needs.invalid {
        Some(invalid) => ((Cause::Constraint, ""), invalid.clone()),
        None if tally.is_empty() => (main, "the cluster has no nodes".to_owned()),
        None => (main, parts.collect::<Vec<_>>().join("; ")),
    };
    Unplaced::new(cause, subject, &format!("no suitable node ({list})"), "")
}

/// Returns an obstacle's cause and subject, if there is advice for it.
fn cause(needs: &Needs, obstacle: Obstacle) -> Option<(Cause, &str)> {
    Some(match obstacle {
        Obstacle::Port(_) => (Cause::PortInUse, ""),
        Obstacle::Constraint(at) => (Cause::Constraint, needs.constraints.get(at)?.as_str()),
        Obstacle::Cpu | Obstacle::Memory => (Cause::Resources, ""),
        Obstacle::Paused | Obstacle::Drained => (Cause::NodesInactive, ""),
        Obstacle::Down => (Cause::NodesDown, ""),
        _ => return None,
    })
}

/// Extends the error of a task that needs a node with these shared volumes.
pub(crate) fn with_shared_volumes(message: &str, names: &[String]) -> String {
    format!(
        "{message}; create volume {} on another node with `swarm volume create`, or add its driver and options to the mount",
        names.join(", ")
    )
}

/// Describes one node's obstacle: "1GiB of 4GiB of memory is free, and each task reserves 2GiB".
pub(crate) fn of_node(needs: &Needs, obstacle: Obstacle, info: &NodeInfo) -> String {
    let node = info.node.as_deref();
    let (cpus, memory) = capacity(node);
    match obstacle {
        Obstacle::Down => "down".to_owned(),
        Obstacle::Paused => "paused: it takes no new tasks".to_owned(),
        Obstacle::Drained => "drained: it takes no tasks".to_owned(),
        Obstacle::Old => "the node's swarmd is too old for this task".to_owned(),
        Obstacle::Cpu => format!(
            "{} of {} CPUs are free, and each task reserves {}",
            in_cpus(info.cpus_free.max(0)),
            in_cpus(cpus),
            in_cpus(needs.cpus)
        ),
        Obstacle::Memory => format!(
            "{} of {} of memory is free, and each task reserves {}",
            size::show(info.memory_free.max(0)),
            size::show(memory),
            size::show(needs.memory)
        ),
        Obstacle::Generic(at) => {
            let (kind, wanted) = needs.generic.iter().nth(at).unwrap_or((&UNKNOWN_KIND, &0));
            let free = node.map_or(0, |node| info.generic.free(node, kind));
            format!("{free} {kind} free, and each task needs {wanted}")
        }
        Obstacle::Constraint(at) => {
            let constraint = needs.constraints.get(at).map_or("", |c| c.as_str());
            format!("constraint {constraint} is not met")
        }
        Obstacle::Platform => {
            let own = node.and_then(|node| node.description.as_ref()?.platform.as_ref());
            let own = own.map_or_else(String::new, |own| {
                format!("{}/{}", own.os, own.architecture)
            });
            format!("{own} is not among the image's platforms")
        }
        Obstacle::NoVolume => "the node lacks a shared volume that the task mounts".to_owned(),
        Obstacle::Full => "the node has reached its task limit".to_owned(),
        Obstacle::Port(port) => {
            let taken = node.and_then(|node| node.description.as_ref());
            let mut taken = taken.iter().flat_map(|known| &known.taken_ports);
            let holder = taken.find(|taken| taken.port == port);
            let holder = holder.map_or("another task", |taken| taken.holder());
            format!("port {port} is in use by {holder}")
        }
        Obstacle::MaxReplicas => format!(
            "the node has {} tasks of the service, the maximum per node",
            needs.max_replicas
        ),
    }
}

/// The fallback name of a generic resource.
static UNKNOWN_KIND: String = String::new();

/// Formats nano-CPUs as a number of CPUs: "1.5".
fn in_cpus(nano: i64) -> String {
    #[allow(clippy::cast_precision_loss)] // two digits are shown
    let cpus = nano as f64 / 1e9;
    let text = format!("{cpus:.2}");
    text.trim_end_matches('0').trim_end_matches('.').to_owned()
}

fn phrase(needs: &Needs, obstacle: Obstacle, count: usize) -> String {
    let nodes = if count == 1 { "node" } else { "nodes" };
    let are = if count == 1 { "is" } else { "are" };
    match obstacle {
        Obstacle::Down => format!("{count} {nodes} {are} down"),
        Obstacle::Paused => format!("{count} {nodes} {are} paused"),
        Obstacle::Drained => format!("{count} {nodes} {are} drained"),
        Obstacle::Old => format!("swarmd is too old on {count} {nodes}"),
        Obstacle::Cpu => format!("insufficient CPU on {count} {nodes}"),
        Obstacle::Memory => format!("insufficient memory on {count} {nodes}"),
        Obstacle::Generic(at) => {
            let kind = needs.generic.keys().nth(at).map_or("", String::as_str);
            format!("insufficient {kind} on {count} {nodes}")
        }
        Obstacle::Constraint(at) => {
            let constraint = needs.constraints.get(at).map_or("", |c| c.as_str());
            format!("constraint {constraint} not met on {count} {nodes}")
        }
        Obstacle::Platform => format!("unsupported platform on {count} {nodes}"),
        Obstacle::NoVolume => format!("shared volume not found on {count} {nodes}"),
        Obstacle::Full => format!("{count} {nodes} {are} full"),
        Obstacle::Port(port) => format!("host port {port} in use on {count} {nodes}"),
        Obstacle::MaxReplicas => format!("maximum replicas per node reached on {count} {nodes}"),
    }
}
