//! The [`Scheduler`]: its in-memory copy of nodes and tasks, and the placement of pending tasks.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use swarm_proto::bug_injection::Bug;
use swarm_proto::task_state::is_terminal;
use swarm_proto::v1::{
    AssignTasks, Node, Object, Reason, StoreAction, Task, TaskAssignment, TaskState, TaskStatus,
    object, store_action,
};
use swarm_proto::{NodeId, ServiceId, TaskId};
use swarm_store::{Event, State};

use super::explain::{self, Tally};
use super::filter::{HashMap, HostPort, Needs, NodeInfo, host_ports, reserved};
use super::generic::Given;
use super::load::{Load, Measured};
use super::spread::{Candidate, SpreadTree};
use super::volume_affinity::VolumeAffinity;
use crate::clock::{since_epoch, timestamp};
use crate::leader::ActionGroup;
use crate::timing::FAILURE_WINDOW;

/// Number of failures of a service's tasks on a node, within [`FAILURE_WINDOW`], after which that
/// node is chosen last for the service.
const FAILURES_MAX: u32 = 5;
/// Maximum number of failures remembered per service.
const FAILURES_KEPT: usize = 4096;
/// Maximum number of tasks decided per pass; the rest follow in the next.
const PASS_MAX: usize = 4096;
/// Number of node visits, over all services, after which a pass ends.
const VISITS_MAX: usize = if cfg!(test) { 50 } else { 500_000 };
/// Maximum number of tasks that one action assigns.
const ASSIGN_MAX: usize = 500;
/// The reason code of an unschedulable task.
pub(crate) const NO_SUITABLE_NODE: &str = "no-suitable-node";

/// The resources that a task holds on its node.
#[derive(Debug)]
struct Holding {
    service: ServiceId,
    node: u32,
    cpus: i64,
    memory: i64,
    ports: Box<[HostPort]>,
    generic: Given,
    active: bool,
}

#[derive(Debug, Default)]
struct ServiceInfo {
    /// The number of desired tasks, by node index.
    active: HashMap<u32, u32>,
    /// The node index and time of each task failure, oldest first.
    failures: VecDeque<(u32, Duration)>,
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
    /// Tasks in order of arrival. Entries for which [`waits`] is false are stale.
    queue: VecDeque<Arc<Task>>,
    /// The number of entries that are not stale.
    live: usize,
    /// Whether anything changed since the group was last tried.
    fresh: bool,
}

/// Mirrors nodes and tasks, and places pending tasks.
#[derive(Debug, Default)]
pub struct Scheduler {
    nodes: Vec<NodeInfo>,
    by_id: HashMap<NodeId, u32>,
    services: HashMap<ServiceId, ServiceInfo>,
    tasks: HashMap<TaskId, TaskSeen>,
    waiting: BTreeMap<GroupKey, WaitingGroup>,
    /// Whether a node changed or gained room, so that all pending groups must be retried.
    try_all: bool,
    /// Whether the last pass reached its work limit before it tried all groups of pending tasks.
    was_cut: bool,
    /// The services' resource usage as of the last [`Scheduler::measure`].
    measured: Measured,
}

/// The decisions of a pass so far.
#[derive(Default)]
struct Pass {
    assignments: Vec<TaskAssignment>,
    groups: Vec<ActionGroup>,
    /// The number of node visits.
    visits: usize,
}

impl Pass {
    fn is_full(&self) -> bool {
        self.assignments.len() + self.groups.len() >= PASS_MAX || self.visits >= VISITS_MAX
    }

    fn finish(mut self) -> Vec<ActionGroup> {
        let mut rest = self.assignments.into_iter();
        loop {
            let assignments: Vec<_> = rest.by_ref().take(ASSIGN_MAX).collect();
            if assignments.is_empty() {
                return self.groups;
            }
            self.groups.push(vec![StoreAction {
                action: Some(store_action::Action::AssignTasks(AssignTasks {
                    assignments,
                })),
            }]);
        }
    }
}

impl Scheduler {
    /// Creates a scheduler with the nodes and tasks of `state`.
    #[must_use]
    pub fn new(state: &State) -> Self {
        let mut scheduler = Self::default();
        for node in state.nodes() {
            scheduler.node_changed(&node.id, Some(node));
        }
        for task in state.tasks() {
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
                Event::Task { old, new } => self.task_changed(old.as_ref(), new.as_ref()),
                Event::Cluster { .. }
                | Event::Service { .. }
                | Event::Network { .. }
                | Event::Secret { .. }
                | Event::Config { .. }
                | Event::ClusterContainer { .. }
                | Event::StackRevision { .. }
                | Event::StagedPart { .. } => {}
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
        self.try_all = true;
    }

    pub(super) fn task_changed(&mut self, old: Option<&Arc<Task>>, new: Option<&Arc<Task>>) {
        let Some(task) = new.or(old) else { return };
        // Most events leave a task's resources unchanged, including the event for this scheduler's
        // own assignment.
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
        let state = observed(task);
        if is_terminal(state) {
            let failed = matches!(state, TaskState::Failed | TaskState::Rejected);
            if failed && old.is_none_or(|old| observed(old) != state) {
                self.note_failure(task);
            }
        } else if state >= TaskState::Assigned {
            let node = self.index(&task.node_id);
            let (cpus, memory) = reserved(task);
            let holding = Holding {
                service: ServiceId::from(&task.service_id),
                node,
                cpus,
                memory,
                ports: host_ports(task).collect(),
                generic: task.generic_resources.clone(),
                active: is_active(task),
            };
            self.hold(TaskId::from(&task.id), holding);
        }
    }

    fn holds_the_same(&self, task: &Task) -> bool {
        let Some(TaskSeen::Holding(held)) = self.tasks.get(task.id.as_str()) else {
            return false;
        };
        let node = self.nodes[held.node as usize].node.as_ref();
        held.active == is_active(task)
            && (node.is_some_and(|node| node.id == task.node_id)
                || self.by_id.get(task.node_id.as_str()) == Some(&held.node))
            && observed(task) >= TaskState::Assigned
            && !is_terminal(observed(task))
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
        // Freed resources matter only if tasks are pending, which is rare.
        self.try_all |= !self.waiting.is_empty();
    }

    fn note_failure(&mut self, task: &Task) {
        let node = self.index(&task.node_id);
        let at = task.meta.as_ref().and_then(|meta| meta.updated_at.as_ref());
        let info = self
            .services
            .entry(ServiceId::from(&task.service_id))
            .or_default();
        if info.failures.len() >= FAILURES_KEPT {
            info.failures.pop_front();
        }
        info.failures
            .push_back((node, at.map_or(Duration::ZERO, since_epoch)));
    }

    /// Returns the actions that assign pending tasks to nodes, and that record why the remaining
    /// tasks cannot be scheduled. `state` must be the result of the last observed change.
    pub fn decide(&mut self, state: &State, now: Duration) -> Vec<ActionGroup> {
        let all = std::mem::take(&mut self.try_all);
        let mut keys = Vec::new();
        for (key, waiting) in &mut self.waiting {
            if std::mem::take(&mut waiting.fresh) || all {
                keys.push(key.clone());
            }
        }
        if !keys.is_empty() {
            self.measure(state);
        }
        let mut pass = Pass::default();
        self.was_cut = false;
        for key in keys {
            if pass.is_full() {
                self.was_cut = true;
                if let Some(waiting) = self.waiting.get_mut(&key) {
                    waiting.fresh = true;
                }
                continue;
            }
            self.decide_group(&key, state, now, &mut pass);
            pass.visits += self.nodes.len();
        }
        pass.finish()
    }

    /// Reads the nodes' usage reports from `state`, because storing a report produces no event.
    pub(super) fn measure(&mut self, state: &State) {
        self.measured = Measured::of(state);
        for info in &mut self.nodes {
            if let Some(node) = &mut info.node
                && let Some(newest) = state.node(&node.id)
            {
                node.clone_from(newest);
                let standalone = node.usage.get("").and_then(|used| used.sum);
                info.load = Load::default().with(standalone.unwrap_or_default(), 1);
            }
        }
        for service in self.measured.services() {
            for (node, count) in self
                .services
                .get(service)
                .into_iter()
                .flat_map(|known| &known.active)
            {
                let info = &mut self.nodes[*node as usize];
                info.load = info.load.with(
                    self.measured.expected(service, info.node.as_deref()),
                    (*count).into(),
                );
            }
        }
    }

    /// Returns a node by its index, with the number of the service's desired tasks on it.
    pub(super) fn node_with(&self, node: u32, service: &str) -> (&NodeInfo, u32) {
        let count = self
            .services
            .get(service)
            .and_then(|known| known.active.get(&node));
        (&self.nodes[node as usize], count.copied().unwrap_or(0))
    }

    /// Returns each node with the reason why it cannot run the task, or `None` if it can.
    #[must_use]
    pub fn obstacles(&self, task: &Task) -> Vec<(&Arc<Node>, Option<String>)> {
        let needs = Needs::of(task);
        let of_service = self.services.get(task.service_id.as_str());
        let nodes = self.nodes.iter().enumerate();
        let nodes = nodes.filter_map(|(at, info)| Some((at, info, info.node.as_ref()?)));
        let explained = nodes.map(|(at, info, node)| {
            let at = u32::try_from(at).unwrap_or(u32::MAX);
            let count = of_service.and_then(|info| info.active.get(&at)).copied();
            let obstacle = needs.room(info, count.unwrap_or(0)).err();
            (
                node,
                obstacle.map(|obstacle| explain::of_node(&needs, obstacle, info)),
            )
        });
        explained.collect()
    }

    /// Whether another pass is needed even if nothing changes.
    pub(crate) fn was_cut(&self) -> bool {
        self.was_cut
    }

    fn decide_group(&mut self, key: &GroupKey, state: &State, now: Duration, pass: &mut Pass) {
        let Some(waiting) = self.waiting.get_mut(key) else {
            return;
        };
        let mut free = Vec::new();
        let mut bound = Vec::new();
        while free.len() < PASS_MAX
            && let Some(task) = waiting.queue.pop_front()
        {
            match waits(&self.tasks, &task) {
                true if is_free(&task) => free.push(task),
                true => bound.push(task),
                false => {}
            }
        }
        let more = !waiting.queue.is_empty();
        let Some(needs) = free.first().or(bound.first()).map(|task| Needs::of(task)) else {
            return;
        };
        let mut affinity = VolumeAffinity::default();
        if needs.has_volumes {
            affinity = VolumeAffinity::of(state, &key.0);
            let pinned = free.extract_if(.., |task| affinity.node_for(task).is_some());
            bound.extend(pinned.collect::<Vec<_>>());
        }
        let mut unplaced = Vec::new();
        let mut placed_bound = 0;
        for task in bound {
            let volume_node = affinity.node_for(&task).filter(|_| is_free(&task));
            let node = self.index(volume_node.unwrap_or(&task.node_id));
            let of_service = self.services.get(&key.0);
            let of_service = of_service.and_then(|info| info.active.get(&node)).copied();
            match needs.room(&self.nodes[node as usize], of_service.unwrap_or(0)) {
                Ok(_) if needs.invalid.is_none() => {
                    self.assign(key, &needs, state, &task, node, pass);
                    placed_bound += 1;
                    continue;
                }
                Ok(_) => {
                    let error = explain::message(&needs, &Tally::new());
                    explain_to(&task, error, now, &mut pass.groups);
                }
                Err(obstacle) => {
                    let tally = Tally::from([(obstacle, 1)]);
                    let mut error = explain::message(&needs, &tally);
                    if let Some(volume_node) = volume_node {
                        error = explain::with_volume_node(state, volume_node, &error);
                    }
                    explain_to(&task, error, now, &mut pass.groups);
                }
            }
            unplaced.push(task);
        }
        let chosen = match free.is_empty() {
            true => Vec::new(),
            false => self.choose(&key.0, &needs, free.len(), now),
        };
        let placed = chosen.len();
        for (task, node) in free.iter().zip(chosen) {
            self.assign(key, &needs, state, task, node, pass);
        }
        if placed < free.len() {
            // Build the error after placing the other tasks, so that it counts the nodes that just
            // filled up.
            let tally = self.tally(&key.0, &needs);
            let error = explain::message(&needs, &tally);
            for task in &free[placed..] {
                explain_to(task, error.clone(), now, &mut pass.groups);
            }
        }
        let full = placed < free.len();
        unplaced.extend(free.drain(placed..));
        let Some(waiting) = self.waiting.get_mut(key) else {
            return;
        };
        waiting.live -= placed + placed_bound;
        if waiting.live == 0 {
            self.waiting.remove(key);
            return;
        }
        waiting.fresh |= more && !full;
        for task in unplaced.into_iter().rev() {
            waiting.queue.push_front(task);
        }
    }

    /// Chooses a node for each of up to `count` tasks with these requirements.
    pub(crate) fn choose(
        &mut self,
        service: &ServiceId,
        needs: &Needs,
        count: usize,
        now: Duration,
    ) -> Vec<u32> {
        if needs.invalid.is_some() {
            return Vec::new();
        }
        let (of_service, failing) = self.counts(service, now);
        let mut candidates = Vec::with_capacity(self.nodes.len());
        let mut others = Vec::new();
        for (at, info) in self.nodes.iter().enumerate() {
            #[allow(clippy::cast_possible_truncation)] // indexes are made as u32
            let node = at as u32;
            match needs.room(info, of_service[at]) {
                Ok(room) => candidates.push(Candidate {
                    node,
                    room,
                    failing: failing[at] >= FAILURES_MAX
                        || info.load.is_too_high(info.node.as_deref()),
                    of_service: of_service[at],
                    total: info.weight(),
                }),
                Err(_) if of_service[at] > 0 => others.push((node, of_service[at])),
                Err(_) => {}
            }
        }
        let nodes = &self.nodes;
        let node = |index: u32| nodes[index as usize].node.as_deref();
        let mut tree = SpreadTree::build(candidates, &others, &needs.preferences, &node);
        std::iter::from_fn(|| tree.take()).take(count).collect()
    }

    /// Returns the service's task count and recent failure count for each node.
    fn counts(&mut self, service: &ServiceId, now: Duration) -> (Vec<u32>, Vec<u32>) {
        let mut of_service = vec![0; self.nodes.len()];
        let mut failing = vec![0; self.nodes.len()];
        if let Some(info) = self.services.get_mut(service) {
            for (&node, &count) in &info.active {
                of_service[node as usize] = count;
            }
            while let Some((_, at)) = info.failures.front()
                && now.saturating_sub(*at) > FAILURE_WINDOW
            {
                info.failures.pop_front();
            }
            for (node, at) in &info.failures {
                if now.saturating_sub(*at) <= FAILURE_WINDOW {
                    failing[*node as usize] += 1;
                }
            }
        }
        (of_service, failing)
    }

    fn tally(&self, service: &ServiceId, needs: &Needs) -> Tally {
        let info = self.services.get(service);
        let mut tally = Tally::new();
        for (at, node) in self
            .nodes
            .iter()
            .enumerate()
            .filter(|(_, n)| n.node.is_some())
        {
            #[allow(clippy::cast_possible_truncation)] // indexes are made as u32
            let of_service = info.and_then(|info| info.active.get(&(at as u32))).copied();
            if let Err(obstacle) = needs.room(node, of_service.unwrap_or(0)) {
                *tally.entry(obstacle).or_default() += 1;
            }
        }
        tally
    }

    /// Assigns a task and reserves its resources at once, so that later placements account for
    /// them. The caller must decrement the group's `live` count.
    fn assign(
        &mut self,
        key: &GroupKey,
        needs: &Needs,
        state: &State,
        task: &Arc<Task>,
        node: u32,
        pass: &mut Pass,
    ) {
        let Some(chosen) = self.nodes[node as usize].node.as_ref() else {
            return;
        };
        debug_assert!(
            state.node(&chosen.id).is_some(),
            "the mirror follows the state"
        );
        // The node filter has already checked that enough generic resources are free.
        let in_use = &self.nodes[node as usize].generic;
        let generic = in_use.choose(chosen, &needs.generic).unwrap_or_default();
        let version = task.meta.as_ref().and_then(|meta| meta.version);
        pass.assignments.push(TaskAssignment {
            task_id: task.id.clone(),
            expected_version: version.map_or(0, |version| version.index),
            node_id: chosen.id.clone(),
            generic_resources: generic.clone(),
        });
        let holding = Holding {
            service: match task.service_id.is_empty() {
                true => ServiceId::from(""),
                false => key.0.clone(),
            },
            node,
            cpus: needs.cpus,
            memory: needs.memory,
            ports: host_ports(task).collect(),
            generic,
            active: is_active(task),
        };
        self.hold(TaskId::from(&task.id), holding);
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

/// Writes the reason why no node can run the task to its status, unless it is already there.
fn explain_to(task: &Task, error: String, now: Duration, out: &mut Vec<ActionGroup>) {
    let status = task.status.clone().unwrap_or_default();
    if status.err == error {
        return;
    }
    let known = status
        .reason
        .as_ref()
        .filter(|reason| reason.code == NO_SUITABLE_NODE);
    let since = known
        .and_then(|reason| reason.since)
        .unwrap_or_else(|| timestamp(now));
    let explained = Task {
        spec: None,
        status: Some(TaskStatus {
            err: error.clone(),
            reason: Some(Reason {
                code: NO_SUITABLE_NODE.to_owned(),
                object: String::new(),
                message: error,
                since: Some(since),
            }),
            ..status
        }),
        ..task.clone()
    };
    out.push(vec![update_task(explained)]);
}

fn update_task(task: Task) -> StoreAction {
    StoreAction {
        action: Some(store_action::Action::Update(Object {
            object: Some(object::Object::Task(task)),
        })),
    }
}

/// Whether the queue entry is the current version of a pending task.
fn waits(tasks: &HashMap<TaskId, TaskSeen>, queued: &Arc<Task>) -> bool {
    match tasks.get(queued.id.as_str()) {
        Some(TaskSeen::Waiting(seen)) => Arc::ptr_eq(seen, queued),
        Some(TaskSeen::Holding(_)) | None => false,
    }
}

fn observed(task: &Task) -> TaskState {
    task.status
        .as_ref()
        .map_or(TaskState::New, TaskStatus::state)
}

fn is_active(task: &Task) -> bool {
    task.desired_state() <= TaskState::Running
}

/// Whether the task may run on any node, unlike a global service's task.
fn is_free(task: &Task) -> bool {
    if Bug::PlacedTwice.enabled() && task.slot != 0 {
        return true;
    }
    task.node_id.is_empty()
}

fn is_pending(task: &Task) -> bool {
    if Bug::PlacedTwice.enabled() && observed(task) == TaskState::Assigned && is_active(task) {
        return true;
    }
    let placed_now = task.desired_state() > TaskState::Pending;
    observed(task) == TaskState::Pending && is_active(task) && placed_now
}

fn group_key(task: &Task) -> GroupKey {
    // A task without a service is a group of its own.
    let owner = if task.service_id.is_empty() {
        &task.id
    } else {
        &task.service_id
    };
    let version = task.spec_version.map_or(0, |version| version.index);
    (ServiceId::from(owner), version)
}
