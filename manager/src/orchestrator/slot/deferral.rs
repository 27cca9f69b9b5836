//! Decides when a stand-in takes over from a stranded task that may still be serving.
//!
//! A stand-in gets traffic only from the nodes that reach no other backend. So a dead original costs
//! no time, and one whose node has only lost the managers costs no request. The original is shut
//! down once the stand-in has proven itself.

use std::time::Duration;

use swarm_proto::rollout;
use swarm_proto::task_model::{Phase, Share};
use swarm_proto::v1::{Service, Task};
use swarm_store::State;

use super::{Pass, Slot};
use crate::orchestrator::view::{changed, is_live, is_serving, on_lost_node};
use crate::orchestrator::{dirty, node_down};
use crate::timing::{DEFERRAL_MAX, TRAFFIC_DELAY_MAX};

impl<'a> Pass<'a> {
    /// Whether the task serves, and may go on doing so beside a stand-in.
    pub(super) fn may_defer_to(&self, task: &Task) -> bool {
        is_serving(task) && dirty::may_overlap(self.service, task)
    }

    /// Whether `original` may be shut down for its stand-in. If its node has returned, the stand-in
    /// must have proven itself before that.
    pub(super) fn may_take_over(&mut self, stand_in: &Task, original: &Task) -> bool {
        if on_lost_node(self.state, original) {
            return self.is_proven(stand_in) && !self.is_held_back(original);
        }
        let node = self.state.node(&original.node_id);
        let returned_at = node.and_then(|node| node_down::down_since(node));
        let proven_at = stand_in.proven_at(dirty::monitor(self.service));
        proven_at.is_some() && proven_at < returned_at
    }

    /// Whether the stand-in gets its original's traffic already. A long monitor period delays the
    /// original's shutdown, but must not leave the traffic with a host that hangs.
    pub(crate) fn takes_traffic(&mut self, stand_in: &Task) -> bool {
        let state = self.state;
        let original = stand_in.original_id().and_then(|id| state.task(id));
        self.has_survived(stand_in, traffic_delay(self.service))
            && original.is_none_or(|it| !self.is_held_back(it))
    }

    /// Makes a stand-in the slot's regular task once its original is gone.
    pub(super) fn update_deferral(&mut self, slot: &mut Slot<'a>) {
        if slot.touched {
            return;
        }
        let has_original = |task: &Task| {
            let original = task.original_id().and_then(|id| self.state.task(id));
            original.is_some_and(|it| is_live(it))
        };
        let actions = slot.tasks.iter().filter_map(|task| match task.phase() {
            Phase::StandIn if is_live(task) && !has_original(task) => {
                Some(changed(task, Task::make_regular))
            }
            _ => None,
        });
        let group: Vec<_> = actions.collect();
        slot.touched = !group.is_empty();
        self.decision.push(group);
    }

    /// Whether `original` keeps its traffic because the service needs one that only down nodes serve.
    /// Those nodes have no route to a task that has started since.
    fn is_held_back(&mut self, original: &Task) -> bool {
        let (state, service) = (self.state, self.service);
        let mut needed = rollout::reached(state, service).into_iter();
        let Some(needed) = needed
            .find(|other| runs_only_on_down_nodes(state, other) && !self.fails_over_with(other))
        else {
            return false;
        };
        let names = [needed.name(), service.name()];
        self.decision.waits_for.extend(names.map(str::to_owned));
        let node = state.node(&original.node_id);
        let down_since = node.and_then(|node| node_down::down_since(node));
        !serves_on_up_node(state, service)
            && down_since.is_some_and(|since| !self.is_over(since, DEFERRAL_MAX))
    }

    /// Whether `needed` needs this service too, and has a stand-in that is ready for the traffic.
    fn fails_over_with(&mut self, needed: &Service) -> bool {
        let (state, service) = (self.state, self.service);
        let reached = rollout::reached(state, needed);
        reached.iter().any(|it| it.id == service.id)
            && state.tasks_of_service(&needed.id).any(|task| {
                !on_lost_node(state, task) && self.has_survived(task, traffic_delay(needed))
            })
    }
}

/// Returns how long a stand-in without a health check serves before it gets its original's traffic.
fn traffic_delay(service: &Service) -> Duration {
    dirty::monitor(service).min(TRAFFIC_DELAY_MAX)
}

/// Whether a task on a node that is up has a full share of the service's traffic.
fn serves_on_up_node(state: &State, service: &Service) -> bool {
    let mut tasks = state.tasks_of_service(&service.id);
    tasks.any(|task| task.share() == Share::Full && !on_lost_node(state, task))
}

/// Whether all of the service's traffic goes to down nodes, if they can be reached.
fn runs_only_on_down_nodes(state: &State, service: &Service) -> bool {
    let mut tasks = state.tasks_of_service(&service.id);
    tasks.any(|task| task.share() == Share::Full) && !serves_on_up_node(state, service)
}
