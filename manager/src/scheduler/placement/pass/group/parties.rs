//! Places the tasks that share local data with other services of their stack.

use std::collections::BTreeSet;
use std::sync::Arc;

use swarm_proto::v1::Task;

use super::{Group, Tasks};
use crate::scheduler::explain::{self, Unplaced};
use crate::scheduler::filter::{Needs, Obstacle};
use crate::scheduler::placement::{Scheduler, TaskSeen};
use crate::scheduler::volume_affinity::sharers::{Party, Sharing, Site, is_sole};

/// Maximum number of services that a message names.
const SERVICES_SHOWN: usize = 5;

impl Scheduler {
    /// Returns the ID of the node that a task has been given, even if that is not stored yet.
    pub(super) fn node_of(&self, task: &Task) -> Option<String> {
        let TaskSeen::Holding(held) = self.tasks.get(task.id.as_str())? else {
            return None;
        };
        Some(self.nodes[held.node as usize].node.as_ref()?.id.clone())
    }
}

impl Group<'_> {
    /// Acts on what the task shares. Returns the task if it still needs a node.
    pub(super) fn share(&mut self, task: Arc<Task>, sharing: Sharing<'_>) -> Option<Arc<Task>> {
        match sharing {
            Sharing::Joins(sites) => return self.join(task, &sites),
            Sharing::Founds(party) => {
                self.pass.visits += party.tasks.len();
                self.parties.insert(task.id.clone(), party);
                return Some(task);
            }
            Sharing::Split(why) => self.leave_pending(task, why),
        }
        self.scheduler.awaits_sharers = true;
        None
    }

    fn join(&mut self, task: Arc<Task>, sites: &[Site<'_>]) -> Option<Arc<Task>> {
        let is_valid = self.needs.invalid.is_none();
        let waits = self.is_sole(&task);
        for site in sites.iter().filter(|_| is_valid) {
            let node = self.scheduler.index(&site.node.id);
            let is_successor = self.predecessors.get(&task).is_some();
            if self.attracts(node, &task) || ((waits || is_successor) && self.room(node).is_ok()) {
                self.assign(&task, node);
                return None;
            }
            if self.needs_room_of_predecessor(&task, node, false) {
                self.wait_for_room(task);
                return None;
            }
        }
        let Some(site) = sites.first().filter(|_| waits) else {
            return Some(task);
        };
        let state = self.state;
        self.scheduler.awaits_sharers = true;
        self.place_on(task, Some(&site.holder()), &|cause| {
            site.explain(state, &cause.message)
        });
        None
    }

    fn is_sole(&self, task: &Task) -> bool {
        self.state
            .service(&task.service_id)
            .is_some_and(|it| is_sole(it, task))
    }

    /// Assigns the tasks that choose a node for their party. Returns the other tasks, and those that
    /// wait because none of their party's nodes has room.
    pub(super) fn place_founders(&mut self, tasks: Tasks) -> (Tasks, Tasks) {
        let (mut others, mut waiting) = (Vec::new(), Vec::new());
        for task in tasks {
            let Some(party) = self.parties.get(&task.id) else {
                others.push(task);
                continue;
            };
            let (choices, allowed) = (self.choices(party), self.needs.nodes.take());
            let is_placed = choices.into_iter().any(|mut nodes| {
                nodes.retain(|id| allowed.as_ref().is_none_or(|it| it.contains(id)));
                self.needs.nodes = Some(nodes);
                self.place_successor(&task)
                    || self.place_on_best_nodes(vec![task.clone()]).is_empty()
            });
            self.needs.nodes = allowed;
            if !is_placed {
                let list = if self.is_sole(&task) {
                    &mut waiting
                } else {
                    &mut others
                };
                list.push(task);
            }
        }
        (others, waiting)
    }

    /// Returns sets of the party's nodes, best first: each that has an unused volume of theirs, those with
    /// room for all of them, and all.
    fn choices(&self, party: &Party) -> Vec<BTreeSet<String>> {
        let mut together = Needs::default();
        for needs in party.tasks.iter().map(Needs::of) {
            together.cpus = together.cpus.saturating_add(needs.cpus);
            together.memory = together.memory.saturating_add(needs.memory);
            together.ports.extend(needs.ports);
            for (kind, count) in needs.generic {
                let sum = together.generic.entry(kind).or_default();
                *sum = sum.saturating_add(count);
            }
        }
        let nodes = &self.scheduler.nodes;
        let id =
            |at: usize| Some(&nodes[at].node.as_ref()?.id).filter(|it| party.nodes.contains(*it));
        let holders = self.scheduler.holders(self.state, &party.names).into_iter();
        let holders = holders.filter_map(|at| Some(BTreeSet::from([id(at as usize)?.clone()])));
        let roomy = (0..nodes.len()).filter(|at| together.room(&nodes[*at], 0).is_ok());
        let roomy = roomy.filter_map(id).cloned().collect();
        holders.chain([roomy, party.nodes.clone()]).collect()
    }

    /// Explains why a task fits on none of its party's nodes; `None` if the party rules out no node.
    pub(super) fn explain_party(&mut self, task: &Task) -> Option<Unplaced> {
        let party = self.parties.get(&task.id)?;
        self.scheduler.awaits_sharers = true;
        let needs = Needs {
            nodes: Some(party.nodes.clone()),
            ..self.needs.clone()
        };
        let mut tally = self.scheduler.tally(&self.key.0, &needs);
        tally.remove(&Obstacle::NoVolume)?;
        let others = party
            .tasks
            .iter()
            .filter(|it| it.service_id != task.service_id);
        let names = Vec::from_iter(others.map(Task::service_name).take(SERVICES_SHOWN));
        let mut error = (!tally.is_empty()).then(|| explain::unplaced(&needs, &tally))?;
        error.message = format!(
            "{}; the other nodes do not suit the services that it shares volumes with ({})",
            error.message,
            names.join(", ")
        );
        Some(error)
    }
}
