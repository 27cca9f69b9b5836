//! The [`Scheduler`]: an in-memory copy of nodes and tasks, kept current from the store's events.

mod holders;
mod pass;
mod predecessors;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use swarm_proto::bug_injection::Bug;
use swarm_proto::task_model::is_wanted;
use swarm_proto::task_state::is_terminal;
use swarm_proto::time::since_epoch;
use swarm_proto::v1::{ClusterVolume, Node, Task, TaskState};
use swarm_proto::{NodeId, ServiceId, TaskId};
use swarm_store::{Event, State};

use self::holders::Mounted;
use super::HashMap;
use super::filter::{HostPort, NodeInfo, host_ports, reserved};
use super::generic::Given;
use super::load::Measured;
use super::volume_affinity::mounts::{held_names, lacks_plugin};

/// Number of failures of a service's tasks on a node, within [`FAILURE_WINDOW`], after which that
/// node is chosen last for the service.
const FAILURES_MAX: u32 = 5;
/// Maximum number of failures remembered per service.
const FAILURES_KEPT: usize = 4096;
/// Number of removed nodes whose entries are not worth freeing.
const REMOVED_NODES_KEPT: usize = 64;

/// The resources that a task holds on its node.
#[derive(Debug)]
struct Holding {
    service: ServiceId,
    node: u32,
    cpus: i64,
    memory: i64,
    ports: Box<[HostPort]>,
    generic: Given,
    /// The names of the local volumes that the task mounts.
    volumes: Box<[String]>,
    active: bool,
}

#[derive(Debug, Default)]
struct ServiceInfo {
    /// The number of desired tasks, by node index.
    active: HashMap<u32, u32>,
    /// The node index and time of each task failure, oldest first.
    failures: VecDeque<(u32, Duration)>,
    /// The spec version whose tasks have failed. Its faults say nothing about another version.
    failed_version: u64,
}

/// The key of tasks with the same requirements: service ID and spec version.
type GroupKey = (ServiceId, u64);

/// The scheduler's record of a task.
#[derive(Debug)]
enum TaskSeen {
    /// The task is waiting for a node. Contains the task's latest version.
    Waiting(Arc<Task>),
    Holding(Holding),
}

#[derive(Debug, Default)]
struct WaitingGroup {
    /// Pending tasks in order of arrival. May contain stale entries, for which [`waits`] is false.
    queue: VecDeque<Arc<Task>>,
    /// The number of entries that are not stale.
    live: usize,
    /// Whether anything changed since the scheduler last tried to place these tasks.
    fresh: bool,
}

/// Mirrors nodes and tasks, and places pending tasks.
#[derive(Debug, Default)]
pub struct Scheduler {
    nodes: Vec<NodeInfo>,
    by_id: HashMap<NodeId, u32>,
    /// The number of `nodes` that have left the cluster.
    nodes_removed: usize,
    services: HashMap<ServiceId, ServiceInfo>,
    tasks: HashMap<TaskId, TaskSeen>,
    waiting: BTreeMap<GroupKey, WaitingGroup>,
    mounted: Mounted,
    /// Whether a node or volume changed, or a node gained room, so that all pending groups must be retried.
    try_all: bool,
    /// Whether a task waits because of other services, so that a change to one may let it run.
    awaits_sharers: bool,
    /// Whether the last pass reached its work limit before it tried all groups of pending tasks.
    was_cut: bool,
    /// The services' resource usage as of the last [`Scheduler::measure`].
    measured: Measured,
}

impl Scheduler {
    /// Creates a scheduler with the nodes and tasks of `state`.
    #[must_use]
    pub fn new(state: &State) -> Self {
        let mut scheduler = Self::default();
        for node in state.nodes() {
            scheduler.node_changed(&node.id, Some(node));
        }
        let mut failed = Vec::new();
        for task in state.tasks() {
            if has_failed(task) {
                failed.push(task)
            } else {
                scheduler.task_changed(None, Some(task))
            }
        }
        // A failure of another version erases the earlier ones, so their order matters.
        failed.sort_by_key(|task| task.version());
        for task in failed {
            scheduler.task_changed(None, Some(task));
        }
        scheduler
    }

    /// Updates the scheduler's copy of nodes and tasks. Every event must be passed, in order.
    pub fn observe(&mut self, events: &[Event]) {
        for event in events {
            match event {
                Event::Node { old, new } => {
                    let same = match (old, new) {
                        (Some(old), Some(new)) => {
                            old.spec == new.spec
                                && old.status == new.status
                                && old.description == new.description
                                && old.role == new.role
                                && old.volumes_recorded == new.volumes_recorded
                        }
                        _ => false,
                    };
                    let id = event.id();
                    if same {
                        self.node_mut(id).node.clone_from(new);
                    } else {
                        self.node_changed(id, new.as_ref());
                    }
                }
                Event::Task { old, new } => {
                    // A node's report can show that a shared directory is not local.
                    let has_facts = |it: &Arc<Task>| it.mount_facts().is_some();
                    self.try_all |= self.awaits_sharers
                        && new.iter().any(has_facts)
                        && !old.iter().any(has_facts);
                    self.task_changed(old.as_ref(), new.as_ref());
                }
                Event::Service { old, new } => {
                    let [old, new] = [old, new].map(|it| it.as_ref().map(|it| &it.spec));
                    self.try_all |= self.awaits_sharers && old != new;
                }
                Event::ClusterVolume { old, new } => {
                    self.try_all |= volume_differs(old.as_deref(), new.as_deref());
                }
                Event::VolumeMove { old, new } => {
                    let [old, new] = [old, new].map(|moving| Some(moving.as_ref()?.phase));
                    self.try_all |= old != new;
                }
                // A waiting task's advice names the copies.
                Event::DataCopy { .. } => self.try_all = true,
                Event::Cluster { .. }
                | Event::VolumeRestore { .. }
                | Event::Network { .. }
                | Event::Secret { .. }
                | Event::Config { .. }
                | Event::ClusterContainer { .. }
                | Event::StackRevision { .. }
                | Event::Certificate { .. }
                | Event::ClusterImage { .. }
                | Event::StagedPart { .. } => {}
            }
        }
    }

    /// Whether most of the known nodes have left the cluster. A node's index is never reused, so only
    /// a new scheduler frees their entries.
    pub(crate) fn is_mostly_stale(&self) -> bool {
        self.nodes_removed > REMOVED_NODES_KEPT.max(self.nodes.len() / 2)
    }

    /// Forgets the failures of removed services. Their tasks can still fail after the removal.
    pub(crate) fn forget_removed(&mut self, state: &State, events: &[Event]) {
        for event in events {
            let id = match event {
                Event::Service { new: None, .. } => event.id(),
                Event::Task {
                    old: Some(task),
                    new: None,
                } => &task.service_id,
                _ => continue,
            };
            let is_idle = self.services.get(id).is_some_and(|it| it.active.is_empty());
            if is_idle && state.service(id).is_none() {
                self.services.remove(id);
            }
        }
    }

    /// Reverts an uncommitted decision, resetting the task to its version in `state`.
    pub(crate) fn revert(&mut self, state: &State, task_id: &str) {
        if let Some(task) = state.task(task_id) {
            self.task_changed(None, Some(task));
        }
    }

    pub(super) fn index(&mut self, id: &str) -> u32 {
        if let Some(&index) = self.by_id.get(id) {
            return index;
        }
        let index = u32::try_from(self.nodes.len()).unwrap_or(u32::MAX);
        self.nodes.push(NodeInfo::default());
        self.by_id.insert(NodeId::from(id), index);
        index
    }

    fn node_mut(&mut self, id: &str) -> &mut NodeInfo {
        let index = self.index(id);
        &mut self.nodes[index as usize]
    }

    fn node_changed(&mut self, id: &str, node: Option<&Arc<Node>>) {
        self.node_mut(id).set(node.cloned());
        self.nodes_removed += usize::from(node.is_none());
        self.try_all = true;
    }

    pub(super) fn task_changed(&mut self, old: Option<&Arc<Task>>, new: Option<&Arc<Task>>) {
        let Some(task) = new.or(old) else { return };
        // Detect events that do not change which resources the task holds. Most are of this kind,
        // including those caused by this scheduler's own assignments.
        let echo = new.is_some_and(|new| self.holds_the_same(new));
        if echo && !(Bug::PlacedTwice.enabled() && new.is_some_and(|new| is_pending(new))) {
            return;
        }
        match self.tasks.remove(task.id.as_str()) {
            Some(TaskSeen::Holding(held)) => self.release(&held),
            Some(TaskSeen::Waiting(seen)) => self.dequeue(&seen),
            None => {}
        }
        let Some(task) = new else { return };
        if is_pending(task) {
            self.wait(task.clone());
        }
        if Bug::PlacedTwice.enabled() && is_pending(task) {
            return;
        }
        if task.node_id.is_empty() {
            return;
        }
        let state = task.state();
        if is_terminal(state) {
            if has_failed(task) && !task.is_one_off() && old.is_none_or(|old| old.state() != state)
            {
                self.note_failure(task);
            }
        } else if state >= TaskState::Assigned {
            let node = self.index(&task.node_id);
            let (cpus, memory) = reserved(task);
            let holding = Holding {
                service: ServiceId::from(if task.is_one_off() {
                    &task.id
                } else {
                    &task.service_id
                }),
                node,
                cpus,
                memory,
                ports: host_ports(task).collect(),
                generic: task.generic_resources.clone(),
                volumes: held_names(task).into(),
                active: is_wanted(task),
            };
            self.hold(TaskId::from(&task.id), holding);
        }
    }

    fn holds_the_same(&self, task: &Task) -> bool {
        let Some(TaskSeen::Holding(held)) = self.tasks.get(task.id.as_str()) else {
            return false;
        };
        let node = self.nodes[held.node as usize].node.as_ref();
        held.active == is_wanted(task)
            && (node.is_some_and(|node| node.id == task.node_id)
                || self.by_id.get(task.node_id.as_str()) == Some(&held.node))
            && task.state() >= TaskState::Assigned
            && !is_terminal(task.state())
    }

    /// Queues a pending task, and marks its group to be tried again.
    fn wait(&mut self, task: Arc<Task>) {
        let waiting = self.waiting.entry(group_key(&task)).or_default();
        waiting.fresh = true;
        waiting.live += 1;
        waiting.queue.push_back(task.clone());
        self.tasks
            .insert(TaskId::from(&task.id), TaskSeen::Waiting(task));
    }

    fn dequeue(&mut self, task: &Task) {
        let key = group_key(task);
        let Some(waiting) = self.waiting.get_mut(&key) else {
            return;
        };
        waiting.live -= 1;
        if waiting.live == 0 {
            self.waiting.remove(&key);
        } else if waiting.queue.len() > 2 * waiting.live + 64 {
            let tasks = &self.tasks;
            waiting.queue.retain(|queued| waits(tasks, queued));
        }
    }

    fn hold(&mut self, id: TaskId, holding: Holding) {
        let info = &mut self.nodes[holding.node as usize];
        info.cpus_free -= holding.cpus;
        info.memory_free -= holding.memory;
        info.generic.hold(&holding.generic);
        for port in &holding.ports {
            *info.ports.entry(*port).or_default() += 1;
        }
        if holding.active {
            self.mounted.add(&holding.volumes, holding.node);
            info.active += 1;
            info.load = info.load.with(
                self.measured
                    .expected(&holding.service, info.node.as_deref()),
                1,
            );
            let of_service = match self.services.get_mut(&holding.service) {
                Some(known) => known,
                None => self.services.entry(holding.service.clone()).or_default(),
            };
            *of_service.active.entry(holding.node).or_default() += 1;
        }
        self.tasks.insert(id, TaskSeen::Holding(holding));
    }

    fn release(&mut self, held: &Holding) {
        let info = &mut self.nodes[held.node as usize];
        info.cpus_free += held.cpus;
        info.memory_free += held.memory;
        info.generic.release(&held.generic);
        for port in &held.ports {
            if let Some(count) = info.ports.get_mut(port) {
                *count -= 1;
                if *count == 0 {
                    info.ports.remove(port);
                }
            }
        }
        if held.active {
            self.mounted.remove(&held.volumes, held.node);
            info.active -= 1;
            info.load = info.load.with(
                self.measured.expected(&held.service, info.node.as_deref()),
                -1,
            );
            if let Some(of_service) = self.services.get_mut(&held.service) {
                if let Some(count) = of_service.active.get_mut(&held.node) {
                    *count -= 1;
                    if *count == 0 {
                        of_service.active.remove(&held.node);
                    }
                }
                if of_service.active.is_empty() && of_service.failures.is_empty() {
                    self.services.remove(&held.service);
                }
            }
        }
        // Retry the pending tasks, if there are any: the freed resources may let them fit.
        self.try_all |= !self.waiting.is_empty();
    }

    fn note_failure(&mut self, task: &Task) {
        let node = self.index(&task.node_id);
        let at = task.meta.as_ref().and_then(|meta| meta.updated_at.as_ref());
        let info = self
            .services
            .entry(ServiceId::from(&task.service_id))
            .or_default();
        let version = task.spec_version.unwrap_or_default().index;
        if std::mem::replace(&mut info.failed_version, version) != version {
            info.failures.clear();
        }
        // Another try on a node without the plugin would only use up the task's restart attempts.
        let weight = if lacks_plugin(task) { FAILURES_MAX } else { 1 };
        for _ in 0..weight {
            if info.failures.len() >= FAILURES_KEPT {
                info.failures.pop_front();
            }
            info.failures
                .push_back((node, at.map_or(Duration::ZERO, since_epoch)));
        }
    }
}

#[cfg(test)]
impl Scheduler {
    /// Describes a node's free resources and tasks.
    pub(crate) fn describe(&self, id: &str) -> String {
        let Some(&at) = self.by_id.get(id) else {
            return "unknown".to_owned();
        };
        let info = &self.nodes[at as usize];
        let services: BTreeMap<&str, u32> = self
            .services
            .iter()
            .filter_map(|(service, info)| Some((service.as_str(), *info.active.get(&at)?)))
            .collect();
        format!(
            "{:?} {} {} {} {:?} {services:?}",
            info.closed, info.cpus_free, info.memory_free, info.active, info.ports
        )
    }
}

/// Whether a volume changed in a way that may let a pending task run. Most changes are to its size.
fn volume_differs(old: Option<&ClusterVolume>, new: Option<&ClusterVolume>) -> bool {
    let (Some(old), Some(new)) = (old, new) else {
        return true;
    };
    old.node_id != new.node_id
        || old.hostname != new.hostname
        || old.missing != new.missing
        || old.bindings != new.bindings
        || old.scope() != new.scope()
        || old.superseded.len() != new.superseded.len()
        || (new.presumed && old.standby_copies != new.standby_copies)
}

/// Whether the queue entry is the current version of a pending task.
fn waits(tasks: &HashMap<TaskId, TaskSeen>, queued: &Arc<Task>) -> bool {
    match tasks.get(queued.id.as_str()) {
        Some(TaskSeen::Waiting(seen)) => Arc::ptr_eq(seen, queued),
        Some(TaskSeen::Holding(_)) | None => false,
    }
}

fn has_failed(task: &Task) -> bool {
    matches!(task.state(), TaskState::Failed | TaskState::Rejected)
}

/// Whether the task may run on any node, unlike a global service's task.
fn is_free(task: &Task) -> bool {
    if Bug::PlacedTwice.enabled() && task.slot != 0 {
        return true;
    }
    task.node_id.is_empty()
}

fn is_pending(task: &Task) -> bool {
    if Bug::PlacedTwice.enabled() && task.state() == TaskState::Assigned && is_wanted(task) {
        return true;
    }
    let placed_now = task.desired_state() > TaskState::Pending;
    task.state() == TaskState::Pending && is_wanted(task) && placed_now
}

fn group_key(task: &Task) -> GroupKey {
    // Pending tasks are grouped by service; a task that is no replica forms its own group.
    let owner = if task.service_id.is_empty() || task.is_one_off() {
        &task.id
    } else {
        &task.service_id
    };
    let version = task.spec_version.map_or(0, |version| version.index);
    (ServiceId::from(owner), version)
}

#[cfg(test)]
mod tests {
    use swarm_proto::v1::{Cause, Reason};
    use swarm_proto::v1::{TaskStatus, Version};
    use swarm_store::testing::{create, node, report, service, task, transaction};

    use super::*;

    #[test]
    fn one_rejection_for_a_missing_plugin_makes_a_node_the_last_choice() {
        let failures = |cause: Cause| {
            let mut scheduler = Scheduler::default();
            scheduler.note_failure(&Task {
                status: Some(TaskStatus {
                    state: TaskState::Rejected.into(),
                    reason: Some(Reason {
                        diagnosis: Some(cause.into()),
                        ..Reason::default()
                    }),
                    ..TaskStatus::default()
                }),
                ..Task::default()
            });
            let counts = scheduler.services.values().map(|one| one.failures.len());
            counts.sum::<usize>()
        };
        assert_eq!(failures(Cause::VolumePluginMissing), FAILURES_MAX as usize);
        assert_eq!(failures(Cause::ImageNotFound), 1);
    }

    #[test]
    fn the_failures_of_a_removed_service_go_with_its_tasks() {
        let mut scheduler = Scheduler::default();
        let task = Arc::new(Task::default());
        scheduler.note_failure(&task);
        assert_eq!(scheduler.services.len(), 1);
        let removed = Event::Task {
            old: Some(task),
            new: None,
        };
        scheduler.forget_removed(&State::default(), &[removed]);
        assert!(scheduler.services.is_empty());
    }

    #[test]
    fn a_scheduler_is_stale_once_most_of_many_nodes_are_removed() {
        for (nodes, removals) in [(70, REMOVED_NODES_KEPT + 1), (1000, 501)] {
            let mut scheduler = Scheduler::default();
            for number in 0..nodes {
                scheduler.node_changed(&number.to_string(), Some(&Arc::default()));
            }
            for number in 0..removals {
                assert!(!scheduler.is_mostly_stale());
                scheduler.node_changed(&number.to_string(), None);
            }
            assert!(scheduler.is_mostly_stale());
        }
    }

    #[test]
    fn a_new_scheduler_counts_the_failures_of_the_version_that_failed_last() {
        let mut actions = vec![create(node("n", "")), create(service("s", "web", &[]))];
        for (id, index) in [("c", 1), ("b", 2), ("a", 2)] {
            actions.push(create(Task {
                node_id: "n".to_owned(),
                spec_version: Some(Version { index }),
                ..task(id, "s", &[])
            }));
            actions.push(report(id, TaskState::Failed, 1));
        }
        let mut state = State::default();
        for (index, action) in (1..).zip(actions) {
            state = state.apply(index, &transaction([action])).unwrap().state;
        }
        let known = &Scheduler::new(&state).services["s"];
        assert_eq!((known.failed_version, known.failures.len()), (2, 2));
    }
}
