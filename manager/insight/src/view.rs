//! The cluster's state at one point in time, with lazily built schedulers to explain placement.

use std::cell::{OnceCell, RefCell};
use std::collections::HashMap;
use std::time::Duration;

use swarm_manager::control::Revertible;
use swarm_manager::orchestrator::view::{is_lost, is_shutting_down};
use swarm_manager::scheduler::Scheduler;
use swarm_proto::v1::store_action::Action;
use swarm_proto::v1::{
    Departure, Node, NodeAvailability, NodeObservation, NodeState, NodeStatus, StoreAction,
    Transaction,
};
use swarm_store::State;

/// The cluster's state at one point in time.
pub struct View<'a> {
    /// The replicated state.
    pub state: &'a State,
    /// The current time, as a duration since the Unix epoch.
    pub now: Duration,
    scheduler: OnceCell<Scheduler>,
    with_all_nodes: OnceCell<Option<Scheduler>>,
    revertible: RefCell<HashMap<String, Option<Revertible>>>,
}

impl<'a> View<'a> {
    /// Creates a view of `state` at time `now`.
    #[must_use]
    pub fn new(state: &'a State, now: Duration) -> Self {
        Self {
            state,
            now,
            scheduler: OnceCell::new(),
            with_all_nodes: OnceCell::new(),
            revertible: RefCell::default(),
        }
    }

    /// Returns the deployment that a rollback of the stack would revert.
    pub(crate) fn revertible(&self, stack: &str) -> Option<Revertible> {
        let mut known = self.revertible.borrow_mut();
        let entry = known.entry(stack.to_owned());
        entry
            .or_insert_with(|| Revertible::of(self.state, stack, self.now))
            .clone()
    }

    /// Returns the scheduler's view of the state.
    pub(crate) fn scheduler(&self) -> &Scheduler {
        self.scheduler.get_or_init(|| Scheduler::new(self.state))
    }

    /// Returns the scheduler's view of a copy of the state in which every node is ready and active.
    /// Returns `None` if every node already is.
    pub(crate) fn scheduler_with_all_nodes(&self) -> Option<&Scheduler> {
        let build = || {
            let actions = self.state.nodes().flat_map(|node| make_available(node));
            let transaction = Transaction {
                actions: actions.map(StoreAction::from).collect(),
                ..Transaction::default()
            };
            if transaction.actions.is_empty() {
                return None;
            }
            let applied = self.state.apply(self.state.index() + 1, &transaction);
            Some(Scheduler::new(&applied.ok()?.state))
        };
        self.with_all_nodes.get_or_init(build).as_ref()
    }
}

/// Returns the actions that make a node active and ready.
fn make_available(node: &Node) -> Vec<Action> {
    let mut actions = Vec::new();
    if node.availability() != NodeAvailability::Active {
        let mut active = node.clone();
        let spec = active.spec.get_or_insert_default();
        spec.set_availability(NodeAvailability::Active);
        spec.rolling_drain = false;
        actions.push(Action::Update(active.into()));
    }
    if is_lost(node) || is_shutting_down(node) {
        let mut description = node.description.clone();
        if let Some(description) = &mut description {
            description.set_departure(Departure::None);
        }
        actions.push(Action::NodeObservation(NodeObservation {
            node_id: node.id.clone(),
            status: Some(NodeStatus {
                state: NodeState::Ready.into(),
                ..NodeStatus::default()
            }),
            description,
        }));
    }
    actions
}
