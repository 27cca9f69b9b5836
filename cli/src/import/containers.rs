//! Finds the containers of a Docker service's last tasks, which show what its spec does not: the
//! images that ran, and the anonymous volumes. Pure.

use std::collections::BTreeSet;

use swarm_docker_api::import::Container;

use super::hosts::Host;
use super::model::Task;
use super::mounts::{self, is_anonymous};
use super::source::{Phase, Source};

/// The start of the name of a container that keeps a task's anonymous volumes. The name of the
/// task's container follows.
pub const HOLDER_PREFIX: &str = "swarm-import-volumes.";

/// The last container of a slot, or its keeper.
pub struct Last<'a> {
    pub host: &'a Host,
    pub container: &'a Container,
    /// 0 for a global service.
    pub slot: u64,
    task_id: &'a str,
}

/// An anonymous volume of a slot's last task.
pub struct Anonymous<'a> {
    pub host: &'a Host,
    pub slot: u64,
    pub name: &'a str,
    pub path: &'a str,
}

/// Whether a user has created the container.
pub fn is_standalone(container: &Container) -> bool {
    container.service().is_none() && !container.name().starts_with(HOLDER_PREFIX)
}

pub fn last<'a>(hosts: &'a [Host], source: &Source) -> Vec<Last<'a>> {
    let prefix = format!("{}.", source.name());
    // A global service that runs has old containers on the nodes that it has left.
    let has_stopped = !source.is_global() || source.phase != Phase::Active;
    let mut found = Vec::new();
    for host in hosts {
        let stopped = host.stopped.iter().filter(|_| has_stopped);
        let mut seen = BTreeSet::new();
        for container in host
            .containers
            .iter()
            .chain(stopped)
            .filter(|it| !is_standalone(it))
        {
            // The name is SERVICE.SLOT.TASK, with the node's ID for a global service's slot.
            let name = container.name().trim_start_matches(HOLDER_PREFIX);
            let rest = name.strip_prefix(&prefix);
            let Some((slot, task_id)) = rest.and_then(|it| it.split_once('.')) else {
                continue;
            };
            let slot = slot.parse().unwrap_or_default();
            let home = source.slots.get(&slot).and_then(Option::as_ref);
            if (source.is_global() || home == Some(&host.docker.id)) && seen.insert(slot) {
                found.push(Last {
                    host,
                    container,
                    slot,
                    task_id,
                });
            }
        }
    }
    found
}

/// Returns the IDs of the images that the last tasks ran, if they had the service's present image.
pub fn images(hosts: &[Host], source: &Source, tasks: &[Task]) -> BTreeSet<String> {
    let is_current = |last: &Last<'_>| {
        let task = tasks.iter().find(|task| task.id == last.task_id);
        task.is_some_and(|task| task.spec["ContainerSpec"]["Image"] == source.image())
    };
    let current = last(hosts, source).into_iter().filter(is_current);
    current.map(|it| it.container.image_id.clone()).collect()
}

pub fn anonymous<'a>(hosts: &'a [Host], source: &Source) -> Vec<Anonymous<'a>> {
    let declared = mounts::all(source);
    let mut found = Vec::new();
    for one in last(hosts, source) {
        for mount in &one.container.mounts {
            if is_anonymous(&mount.name) && declared.iter().all(|it| it.source != mount.name) {
                found.push(Anonymous {
                    host: one.host,
                    slot: one.slot,
                    name: &mount.name,
                    path: &mount.destination,
                });
            }
        }
    }
    found
}

impl Anonymous<'_> {
    /// Describes the volume as one of this service.
    pub fn describe(&self, service: &str) -> String {
        let (name, path, node) = (self.name, self.path, self.host.docker.hostname());
        format!("service {service} has the anonymous volume {name} at {path} on {node}")
    }

    /// Says what the way back does with the volume.
    pub fn way_back(&self, service: &str) -> String {
        let (name, path) = (self.name, self.path.replace('\'', "'\\''"));
        format!(
            "going back does not attach it again; for that, run `docker service update --mount-add 'src={name},dst={path}' {service}`"
        )
    }
}
