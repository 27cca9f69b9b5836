//! Generates a service and its changes, and predicts where its tasks fit and how a change ends.

pub(super) use swarm_proto::task_model::is_wanted;
use swarm_proto::v1::{FailureAction, Task, UpdateOrder, UpdateState};

use crate::rng::Rng;
use crate::units::NODE_MEMORY;

/// The name of the service, and of the label on its nodes.
pub const NAME: &str = "rolling";
/// Reservations with which two tasks, or one, fit on a node. No other service reserves memory.
const RESERVATIONS: [i64; 2] = [NODE_MEMORY / 8 * 3, NODE_MEMORY / 8 * 5];

/// The reason why a version cannot run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Defect {
    /// Its program exits before it is healthy.
    Crash,
    /// No node meets its constraints.
    Constraint,
    /// No node has the memory that it reserves.
    Reservation,
}

/// One version of the service, with the nodes that it may use.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Model {
    /// The IDs of the labelled nodes.
    pub pool: Vec<String>,
    /// The node that a constraint excludes.
    pub excluded: Option<String>,
    pub drained: Option<String>,
    /// `None` for a global service.
    pub replicas: Option<usize>,
    pub order: UpdateOrder,
    /// 0 means no limit.
    pub parallelism: usize,
    pub failure_action: FailureAction,
    /// The image's tag.
    pub tag: u64,
    /// The reservation, in bytes.
    pub memory: i64,
    pub max_per_node: Option<usize>,
    pub has_host_port: bool,
    pub defect: Option<Defect>,
}

impl Model {
    /// Generates a service on two to four of `nodes`. It may have more replicas than fit.
    pub fn generate(rng: &mut Rng, mut nodes: Vec<String>) -> Self {
        let size = rng.between(2, 4) as usize;
        while nodes.len() > size {
            nodes.swap_remove(rng.below(nodes.len() as u64) as usize);
        }
        let replicas = (!rng.once_in(4)).then(|| rng.between(1, 6) as usize);
        Self {
            pool: nodes,
            excluded: None,
            drained: None,
            replicas,
            order: rng.weighted(&[(UpdateOrder::StopFirst, 1), (UpdateOrder::StartFirst, 1)]),
            parallelism: rng.weighted(&[(0, 1), (1, 4), (2, 2), (3, 1)]),
            failure_action: rng.weighted(&[
                (FailureAction::Rollback, 2),
                (FailureAction::Pause, 1),
                (FailureAction::Continue, 1),
            ]),
            tag: 0,
            memory: rng.weighted(&[(0, 6), (RESERVATIONS[0], 1), (RESERVATIONS[1], 1)]),
            max_per_node: replicas.and(rng.weighted(&[(None, 6), (Some(1), 1), (Some(2), 1)])),
            has_host_port: rng.once_in(5),
            defect: None,
        }
    }

    /// Generates a change whose outcome does not depend on timing.
    pub fn change(&self, rng: &mut Rng) -> Self {
        let node = rng.pick(&self.pool).cloned();
        let mut next = self.clone();
        match rng.below(14) {
            0 => {
                next.defect = Some(Defect::Constraint);
                return next;
            }
            1 => {
                (next.defect, next.memory) = (Some(Defect::Reservation), 2 * NODE_MEMORY);
                return next;
            }
            2..4 => next.defect = Some(Defect::Crash),
            4..6 => next.memory = RESERVATIONS[rng.below(2) as usize],
            6..8 if self.drained.is_none() => next.drained = node,
            8..10 if self.excluded.is_none() => next.excluded = node,
            8..12 => (next.excluded, next.tag) = (node, self.tag + 1),
            _ => {}
        }
        // With too little room, these changes would make the slots race for it.
        if next != *self && self.fits_entirely() && next.fits_entirely() {
            return next;
        }
        Self {
            tag: self.tag + 1,
            ..self.clone()
        }
    }

    /// Returns the nodes on which this version may run.
    pub fn nodes(&self) -> impl Iterator<Item = &String> {
        let closed = [self.excluded.as_ref(), self.drained.as_ref()];
        self.pool.iter().filter(move |node| {
            self.defect != Some(Defect::Constraint) && !closed.contains(&Some(*node))
        })
    }

    /// Whether this version may run on the node.
    pub fn allows(&self, node: &str) -> bool {
        self.nodes().any(|it| it == node)
    }

    /// Returns how many tasks fit on one node; `None` if there is no limit.
    pub fn node_capacity(&self) -> Option<usize> {
        let by_memory = NODE_MEMORY.checked_div(self.memory).map(|it| it as usize);
        let limits = [
            by_memory,
            self.max_per_node,
            self.has_host_port.then_some(1),
        ];
        limits.into_iter().flatten().min()
    }

    /// Returns the number of tasks that run once this version is rolled out.
    pub fn running(&self) -> usize {
        let nodes = self.nodes().count();
        self.replicas.map_or(nodes, |replicas| {
            replicas.min(nodes * self.node_capacity().unwrap_or(replicas))
        })
    }

    fn fits_entirely(&self) -> bool {
        self.running() >= self.replicas.unwrap_or(1)
    }

    /// Whether a task of this version fits on a node that has the tasks `others`.
    pub fn fits_beside(&self, others: &[&Task]) -> bool {
        let reserved: i64 = others.iter().map(|task| reservation(task)).sum();
        let wanted = others.iter().filter(|task| is_wanted(task)).count();
        (self.memory == 0 || reserved + self.memory <= NODE_MEMORY)
            && (!self.has_host_port || others.is_empty())
            && self.max_per_node.is_none_or(|max| wanted < max)
    }

    /// Returns the state in which an update to this version ends, or stays.
    pub fn outcome(&self) -> UpdateState {
        let may_turn_off = self.replicas.is_none() && self.defect == Some(Defect::Constraint);
        match (self.failure_action, self.order) {
            _ if self.defect.is_none() => UpdateState::Completed,
            (FailureAction::Rollback, _) => UpdateState::RollbackCompleted,
            (FailureAction::Continue, _) | (_, UpdateOrder::StopFirst) if may_turn_off => {
                UpdateState::Completed
            }
            (FailureAction::Pause, _) => UpdateState::Paused,
            (FailureAction::Continue, _) => UpdateState::Updating,
        }
    }
}

/// Returns the memory that the task reserves, in bytes.
pub(super) fn reservation(task: &Task) -> i64 {
    let resources = task.spec.as_ref().and_then(|spec| spec.resources.as_ref());
    let reserved = resources.and_then(|it| it.reservations);
    reserved.map_or(0, |it| it.memory_bytes)
}
