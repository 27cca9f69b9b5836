//! Checks whether the tasks that follow a volume fit on another node, and chooses such a node. Pure.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use swarm_proto::ServiceId;
use swarm_proto::names::task_short_name;
use swarm_proto::v1::{Service, Task, TaskState, TaskStatus};
use swarm_store::State;

use super::explain;
use super::filter::Needs;
use super::placement::Scheduler;
use super::volume_affinity::mounts::{known_undefined_shared, shared_holders};
use super::volume_affinity::slots::next_task;
use crate::orchestrator::view::is_live;

/// A slot that must be able to run on the node to which its volumes move.
#[derive(Debug)]
pub(crate) struct Follower {
    /// A stand-in for the slot's next task.
    pub(crate) task: Task,
    /// Whether the slot has a live task. Otherwise it needs no resources at present.
    pub(crate) is_live: bool,
}

impl Follower {
    pub(crate) fn of(state: &State, service: &Service, slot: u64) -> Self {
        let mut tasks = state.tasks_of_service(&service.id);
        Self {
            task: next_task(service, slot),
            is_live: tasks.any(|task| task.slot == slot && is_live(task)),
        }
    }
}

/// A scratch copy of the scheduler, in which followers occupy their future nodes.
#[derive(Debug)]
pub(crate) struct Reservations<'a> {
    state: &'a State,
    mirror: Scheduler,
}

impl<'a> Reservations<'a> {
    pub(crate) fn new(state: &'a State) -> Self {
        let mut mirror = Scheduler::new(state);
        mirror.measure(state);
        Self { state, mirror }
    }

    /// Reserves the followers' resources on the node.
    ///
    /// # Errors
    /// Fails, reserving nothing, with the first follower that does not fit and the reason.
    pub(crate) fn reserve(&mut self, followers: &[Follower], node_id: &str) -> Result<(), String> {
        self.hold(followers, node_id).map(drop)
    }

    /// Like [`Self::reserve`], but only checks.
    pub(crate) fn check(&mut self, followers: &[Follower], node_id: &str) -> Result<(), String> {
        let held = self.hold(followers, node_id)?;
        self.release(&held);
        Ok(())
    }

    /// Returns the ID of the node among `nodes` that the scheduler prefers for the followers.
    pub(crate) fn choose(
        &mut self,
        followers: &[Follower],
        nodes: BTreeSet<String>,
        now: Duration,
    ) -> Option<String> {
        let live = followers.iter().find(|follower| follower.is_live);
        let task = &live.or(followers.first())?.task;
        let needs = Needs {
            preferences: Needs::of(task).preferences,
            nodes: Some(nodes),
            ..Needs::default()
        };
        let service = ServiceId::from(&task.service_id);
        let node = self.mirror.choose(&service, &needs, 1, now).pop()?;
        let (info, _) = self.mirror.node_with(node, &service);
        info.node.as_ref().map(|node| node.id.clone())
    }

    /// Adds a task for each live follower to the mirror, and returns those tasks.
    fn hold(&mut self, followers: &[Follower], node_id: &str) -> Result<Vec<Arc<Task>>, String> {
        let node = self.mirror.index(node_id);
        let mut held = Vec::new();
        for follower in followers {
            let (task, needs) = (&follower.task, self.needs(follower));
            let (info, of_service) = self.mirror.node_with(node, &task.service_id);
            if let Err(obstacle) = needs.room(info, of_service) {
                let cause = explain::of_node(&needs, obstacle, info);
                self.release(&held);
                let name = task_short_name(task);
                return Err(format!("task {name} cannot run there ({cause})"));
            }
            if !follower.is_live {
                continue;
            }
            let generic = info
                .node
                .as_ref()
                .and_then(|node| info.generic.choose(node, &needs.generic));
            let task = Arc::new(Task {
                id: format!("{}.{}", task.service_id, task.slot),
                node_id: node_id.to_owned(),
                generic_resources: generic.unwrap_or_default(),
                status: Some(TaskStatus {
                    state: TaskState::Assigned.into(),
                    ..TaskStatus::default()
                }),
                ..task.clone()
            });
            self.mirror.task_changed(None, Some(&task));
            held.push(task);
        }
        Ok(held)
    }

    fn release(&mut self, held: &[Arc<Task>]) {
        for task in held {
            self.mirror.task_changed(Some(task), None);
        }
    }

    fn needs(&self, follower: &Follower) -> Needs {
        let shared = known_undefined_shared(self.state, &follower.task);
        let nodes = shared_holders(self.state, &shared);
        let all = Needs::of(&follower.task);
        if follower.is_live {
            Needs { nodes, ..all }
        } else {
            Needs {
                nodes,
                constraints: all.constraints,
                platforms: all.platforms,
                ..Needs::default()
            }
        }
    }
}
