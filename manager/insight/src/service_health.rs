//! Groups a service's tasks into replicas, and counts those that run.

use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use swarm_manager::orchestrator::view::{created_at, is_wanted};
use swarm_manager::scheduler::volume_affinity::next_task;
use swarm_proto::task_model::is_counted;
use swarm_proto::v1::service_mode::Mode;
use swarm_proto::v1::{RestartCondition, Service, Task, TaskState};

use crate::replica::{ReplicaState, by_age, current, replica_state};
use crate::view::View;

/// The health of a service's replicas.
#[derive(Debug, Default)]
pub struct ServiceHealth<'a> {
    /// Number of replicas that should run now. For a job, these are its unfinished tasks.
    pub wanted: usize,
    /// Number of replicas that have a running task.
    pub running: usize,
    /// All replicas, ordered by slot.
    pub replicas: Vec<Replica<'a>>,
}

/// One replica: a slot of a service, or a node's instance of a global service.
#[derive(Debug)]
pub struct Replica<'a> {
    /// The display name, such as "web.1".
    pub name: String,
    /// The replica's current state.
    pub state: ReplicaState,
    /// The replica's current and past tasks, oldest first.
    pub tasks: Vec<&'a Arc<Task>>,
}

impl<'a> Replica<'a> {
    /// Returns the task that represents the replica: the newest one that should run, or else the
    /// last one.
    pub(crate) fn task(&self) -> Option<&'a Arc<Task>> {
        let wanted = self.tasks.iter().rev().find(|task| is_wanted(task));
        wanted.or(self.tasks.last()).copied()
    }
}

impl<'a> ServiceHealth<'a> {
    /// Formats the counts: "1 of 2 running".
    pub(crate) fn counts(&self) -> String {
        format!("{} of {} running", self.running, self.wanted)
    }

    /// Returns the unhealthy replicas.
    pub(crate) fn problems(&self) -> impl Iterator<Item = &Replica<'a>> {
        self.replicas
            .iter()
            .filter(|replica| !replica.state.healthy)
    }

    /// Returns the worst unhealthy replica, preferring one that is not running.
    #[must_use]
    pub fn worst(&self) -> Option<&Replica<'a>> {
        let not_running = self.problems().find(|replica| !replica.state.runs);
        not_running.or(self.problems().next())
    }
}

/// Whether the newest of the tasks has failed, or was stopped and gets no successor.
fn has_failed(tasks: &[&Arc<Task>]) -> bool {
    let newest = tasks
        .iter()
        .max_by_key(|task| (created_at(task), task.restarts));
    newest.is_some_and(|task| match task.state() {
        TaskState::Shutdown => task.policy().condition() == RestartCondition::None,
        state => matches!(state, TaskState::Failed | TaskState::Rejected),
    })
}

/// Returns the IDs of the nodes that could run a new task of a global service.
pub(crate) fn eligible_nodes(view: &View<'_>, service: &Service) -> BTreeSet<String> {
    let nodes = view.scheduler().obstacles(&next_task(service, 0));
    let eligible = nodes.into_iter().filter(|(_, obstacle)| obstacle.is_none());
    eligible.map(|(node, _)| node.id.clone()).collect()
}

/// Returns the slots of a service with this many replicas. Scaling down can leave gaps between the
/// `occupied` slots; missing replicas get the lowest free ones.
fn wanted_slots(occupied: &BTreeSet<u64>, replicas: u64) -> BTreeSet<u64> {
    /// Maximum number of missing replicas that are listed.
    const FREE_MAX: usize = 10_000;
    let free = (1..).filter(|slot| !occupied.contains(slot)).take(FREE_MAX);
    let slots = occupied.iter().copied().chain(free);
    slots
        .take(usize::try_from(replicas).unwrap_or(usize::MAX))
        .collect()
}

/// Computes the state of each of a service's replicas.
#[must_use]
pub fn service_health<'a>(view: &View<'a>, service: &'a Service) -> ServiceHealth<'a> {
    let run = service.current_run().map_or(0, |run| run.number);
    let mut replicas: BTreeMap<(u64, &str), Vec<&Arc<Task>>> = BTreeMap::new();
    let is_global = matches!(service.mode(), Mode::Global(_) | Mode::GlobalJob(_));
    let wanted = match service.mode() {
        Mode::Replicated(mode) => mode.replicas.unwrap_or(1),
        Mode::Global(_) | Mode::GlobalJob(_) | Mode::ReplicatedJob(_) => 0,
    };
    for task in view.state.tasks_of_service(&service.id) {
        let node = if task.slot == 0 { &*task.node_id } else { "" };
        if task.run == run && (task.slot == 0) == is_global {
            replicas.entry((task.slot, node)).or_default().push(task);
        }
    }
    // A one-shot service that a rollback has restored wants no task either.
    let is_job = service.is_job() || service.is_dormant();
    if is_job {
        // The result of a slot that has finished is the result of the run.
        replicas.retain(|_, tasks| tasks.iter().any(|task| is_wanted(task)));
    } else if is_global {
        // A node whose task is not restarted after a failure still lacks its replica.
        let eligible = LazyCell::new(|| eligible_nodes(view, service));
        replicas.retain(|(_, node), tasks| {
            tasks.iter().any(|task| is_counted(task))
                || (has_failed(tasks) && eligible.contains(*node))
        });
    } else {
        let is_kept = |task: &&Arc<Task>| task.desired_state() != TaskState::Remove;
        let occupied = replicas
            .iter()
            .filter(|(_, tasks)| tasks.iter().any(is_kept));
        let slots = wanted_slots(&occupied.map(|((slot, _), _)| *slot).collect(), wanted);
        replicas.retain(|(slot, _), _| slots.contains(slot));
        for slot in slots {
            replicas.entry((slot, "")).or_default();
        }
    }
    let mut health = ServiceHealth {
        wanted: if is_job {
            replicas.values().filter_map(|tasks| current(tasks)).count()
        } else if is_global {
            replicas.len()
        } else {
            usize::try_from(wanted).unwrap_or(usize::MAX)
        },
        ..ServiceHealth::default()
    };
    for ((slot, node), tasks) in replicas {
        let tasks = by_age(tasks);
        let current_state = replica_state(view, &tasks);
        let name = match slot {
            0 => format!("{}.{}", service.name(), view.state.hostname_of(node)),
            slot => format!("{}.{slot}", service.name()),
        };
        health.running += usize::from(current_state.runs);
        health.replicas.push(Replica {
            name,
            state: current_state,
            tasks,
        });
    }
    health
}
