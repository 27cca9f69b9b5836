//! One scheduling pass: chooses nodes for the waiting tasks, or explains why none fits.

mod group;

use std::sync::Arc;
use std::time::Duration;

use swarm_proto::actions::update;
use swarm_proto::task_model::is_wanted;
use swarm_proto::time::timestamp;
use swarm_proto::v1::{AssignTasks, Node, Reason, Task, TaskAssignment, TaskStatus, store_action};
use swarm_proto::{ServiceId, TaskId};
use swarm_store::State;

use super::{FAILURES_MAX, GroupKey, Holding, Scheduler};
use crate::leader::ActionGroup;
use crate::orchestrator::view::{WAITS_FOR_ROOM, is_pending_with};
use crate::scheduler::explain;
use crate::scheduler::explain::{Tally, Unplaced};
use crate::scheduler::filter::{Needs, NodeInfo, Obstacle, host_ports};
use crate::scheduler::generic::allow_devices;
use crate::scheduler::load::{Load, Measured};
use crate::scheduler::spread::{Candidate, SpreadTree};
use crate::scheduler::volume_affinity::mounts::held_names;
use crate::scheduler::volume_affinity::sharers::Stacks;
use crate::timing::FAILURE_WINDOW;

/// Maximum number of tasks decided per pass; the rest follow in the next.
const PASS_MAX: usize = 4096;

/// Number of node evaluations, summed over all services, after which a scheduling pass ends.
const VISITS_MAX: usize = if cfg!(test) { 50 } else { 500_000 };

/// Maximum number of tasks that one action assigns.
const ASSIGN_MAX: usize = 500;

/// The decisions of a pass so far.
#[derive(Default)]
struct Pass {
    assignments: Vec<TaskAssignment>,
    groups: Vec<ActionGroup>,
    /// The number of node evaluations so far, summed over all services.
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
            let assign = store_action::Action::AssignTasks(AssignTasks {
                assignments,
                named_like_containers: true,
            });
            self.groups.push(vec![assign.into()]);
        }
    }
}

impl Scheduler {
    /// Returns the actions that assign pending tasks to nodes, and that record why the remaining
    /// tasks cannot be scheduled. `state` must be the result of the last observed change.
    pub fn decide(&mut self, state: &State, now: Duration) -> Vec<ActionGroup> {
        let all = std::mem::take(&mut self.try_all);
        self.awaits_sharers &= !all;
        let mut keys = Vec::new();
        for (key, waiting) in &mut self.waiting {
            if std::mem::take(&mut waiting.fresh) || all {
                keys.push(key.clone());
            }
        }
        if !keys.is_empty() {
            self.measure(state);
        }
        keys.sort_by_cached_key(|key| {
            let queue = &self.waiting.get(key)?.queue;
            // The room that an old task has freed belongs to its successor.
            let has_claim = queue
                .iter()
                .any(|task| is_pending_with(task, WAITS_FOR_ROOM));
            Some((!has_claim, turn(queue.front()?)))
        });
        let (mut pass, mut stacks) = (Pass::default(), Stacks::new(state));
        self.was_cut = false;
        for key in keys {
            if pass.is_full() {
                self.was_cut = true;
                if let Some(waiting) = self.waiting.get_mut(&key) {
                    waiting.fresh = true;
                }
                continue;
            }
            self.decide_group(&key, state, &mut stacks, now, &mut pass);
            pass.visits += self.nodes.len();
        }
        pass.finish()
    }

    /// Reads the nodes' usage reports from `state`, because storing a report produces no event.
    pub(in crate::scheduler) fn measure(&mut self, state: &State) {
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
    pub(in crate::scheduler) fn node_with(&self, node: u32, service: &str) -> (&NodeInfo, u32) {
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
            let replaced = needs.replaced.get(&node).copied().unwrap_or(0);
            let of_siblings = needs.siblings.iter().map(|id| self.node_with(node, id).1);
            let bound_siblings = needs.bound_siblings.iter().map(|it| u32::from(*it == node));
            let staying = of_service[at].saturating_sub(replaced);
            match needs.room(info, of_service[at]) {
                Ok(room) => candidates.push(Candidate {
                    node,
                    room,
                    failing: failing[at] >= FAILURES_MAX
                        || info.load.is_too_high(info.node.as_deref()),
                    of_service: staying,
                    of_siblings: u32::max(of_siblings.sum(), bound_siblings.sum()),
                    total: info.weight().saturating_sub(replaced),
                }),
                // The tasks on these nodes are leaving them.
                Err(Obstacle::Drained | Obstacle::Constraint(_)) => {}
                Err(_) if staying > 0 => others.push((node, staying)),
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
    /// them. The caller must decrement `live`, the number of pending tasks in the task's group.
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
        assert!(
            !cfg!(feature = "testing") || state.node(&chosen.id).is_some(),
            "the mirror follows the state"
        );
        // The node filter has already checked that enough generic resources are free.
        let in_use = &self.nodes[node as usize].generic;
        let mut generic = in_use.choose(chosen, &needs.generic).unwrap_or_default();
        allow_devices(state.cluster().map(|cluster| &**cluster), &mut generic);
        pass.assignments.push(TaskAssignment {
            task_id: task.id.clone(),
            expected_version: task.version(),
            node_id: chosen.id.clone(),
            generic_resources: generic.clone(),
        });
        let holding = Holding {
            service: if task.service_id.is_empty() {
                ServiceId::from("")
            } else {
                key.0.clone()
            },
            node,
            cpus: needs.cpus,
            memory: needs.memory,
            ports: host_ports(task).collect(),
            generic,
            volumes: held_names(task).into(),
            active: is_wanted(task),
        };
        self.hold(TaskId::from(&task.id), holding);
    }
}

/// Returns the sort key of a task's group within a pass. Tasks with named volumes come first,
/// because they have the fewest suitable nodes. The first of them decides where a new volume is
/// created, so constrained tasks precede unconstrained ones, and services precede jobs.
fn turn(task: &Task) -> [bool; 3] {
    if task.recorded_mounts().next().is_none() {
        return [true; 3];
    }
    let placement = task.spec.as_ref().and_then(|spec| spec.placement.as_ref());
    let is_unconstrained = placement.is_none_or(|placement| placement.constraints.is_empty());
    [false, is_unconstrained, task.run > 0]
}

/// Writes the reason why no node can run the task to its status, unless it is already there.
fn explain_to(task: &Task, code: &str, error: Unplaced, now: Duration, out: &mut Vec<ActionGroup>) {
    let status = task.status.clone().unwrap_or_default();
    if status.err == error.message {
        return;
    }
    let known = status.reason.as_ref().filter(|reason| reason.code == code);
    let since = known
        .and_then(|reason| reason.since)
        .unwrap_or_else(|| timestamp(now));
    let explained = Task {
        spec: None,
        status: Some(TaskStatus {
            err: error.message.clone(),
            reason: Some(Reason {
                code: code.to_owned(),
                object: String::new(),
                message: error.message,
                diagnosis: Some(error.diagnosis),
                since: Some(since),
            }),
            ..status
        }),
        ..task.clone()
    };
    out.push(vec![update(explained)]);
}
