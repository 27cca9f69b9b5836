//! Keeps the tasks that mount one new name on one node, before its data has a record.

use std::collections::BTreeSet;
use std::sync::Arc;

use swarm_proto::v1::{Cause, NodeAvailability, Task};

use super::{Group, SharedNames, Tasks};
use crate::orchestrator::view::is_lost;
use crate::scheduler::explain::Unplaced;
use crate::scheduler::volume_affinity::{Holder, one_copy};
use crate::volumes::uses::may_run_on;

impl Group<'_> {
    /// Places the first task of each new name, and then the tasks that must follow it.
    pub(super) fn place_in_rounds(&mut self, shared: &SharedNames, tasks: Tasks) {
        if tasks
            .first()
            .is_some_and(|it| it.recorded_mounts().next().is_none())
        {
            return self.place_free(shared, tasks);
        }
        let mut seen = BTreeSet::new();
        let (first, followers): (Tasks, Tasks) = tasks.into_iter().partition(|task| {
            let names = self.new_names(task);
            let is_first = names.iter().all(|name| !seen.contains(name));
            seen.extend(names);
            is_first
        });
        for round in [first, followers] {
            let free = Vec::from_iter(round.into_iter().filter_map(|task| self.follow(task)));
            if !free.is_empty() {
                self.place_free(shared, free);
            }
        }
    }

    /// Returns the names that the task must not create on a second node, and that have no record yet.
    fn new_names(&self, task: &Task) -> Vec<String> {
        let Some(service) = self.state.service(&task.service_id) else {
            return Vec::new();
        };
        let facts = || {
            let tasks = self.state.tasks_of_service(&service.id);
            service.mount_facts(tasks.map(Arc::as_ref))
        };
        let mut names = one_copy::names(service, task, facts);
        names.retain(|name| {
            name.starts_with('/') || self.state.volumes_named(name).next().is_none()
        });
        names
    }

    /// Sends the task to a node on which another task is about to create its data. Returns the task if
    /// there is none.
    fn follow(&mut self, task: Arc<Task>) -> Option<Arc<Task>> {
        let state = self.state;
        let names = self.new_names(&task);
        let indexes =
            BTreeSet::from_iter(names.iter().flat_map(|it| self.scheduler.mounted.nodes(it)));
        if indexes.is_empty() {
            return Some(task);
        }
        let may_run_on = may_run_on(&task);
        let mut nodes = indexes
            .into_iter()
            .filter_map(|at| state.node(&self.scheduler.nodes[at as usize].node.as_ref()?.id));
        let found = nodes.find(|node| {
            !is_lost(node) && node.availability() != NodeAvailability::Drain && may_run_on(node)
        });
        let Some(node) = found else {
            return Some(task);
        };
        let holder = Holder {
            node,
            volumes: Vec::new(),
        };
        self.place_on(task, Some(&holder), &|cause| {
            let host = node.hostname();
            let problem = format!("its volumes are on {host}: {}", cause.message);
            Unplaced::new(Cause::VolumesOnNode, host, &problem, "")
        });
        None
    }
}
