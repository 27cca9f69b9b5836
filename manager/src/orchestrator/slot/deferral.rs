//! Decides when a stand-in takes over from a stranded task that may still be serving.
//!
//! A stand-in that *defers* gets traffic only from the nodes that reach no other backend. So a dead
//! original costs no time, and a silent one no request. The original is shut down once the stand-in
//! serves. Its node cannot hear of that, which lets it keep the traffic for longer if necessary.

use std::time::Duration;

use swarm_proto::actions::update;
use swarm_proto::data::{Backing, DirectoryRule};
use swarm_proto::defaults::UPDATE_MONITOR;
use swarm_proto::liveness::REJOIN_MAX;
use swarm_proto::template::Input;
use swarm_proto::time::{since_epoch, span};
use swarm_proto::v1::{
    Listening, Mount, MountConsistency, MountType, Relief, Service, Task, TaskSpec, TaskState,
};
use swarm_proto::{level, rollout};
use swarm_store::State;

use super::{Pass, Slot};
use crate::orchestrator::view::{has_slot_addresses, is_good, is_live, is_wanted, on_lost_node};
use crate::orchestrator::{dirty, node_down};
use crate::timing::DEFERRAL_MAX;

impl<'a> Pass<'a> {
    /// Whether the task serves, and may go on doing so beside a stand-in.
    pub(super) fn may_defer_to(&self, task: &Task) -> bool {
        let is_exclusive =
            |spec: &TaskSpec| has_slot_addresses(spec) || spec.stops_after().is_some();
        let mut specs = (task.spec.as_deref().into_iter()).chain(self.service.task_spec());
        task.run == 0
            && is_good(task)
            && !specs.any(is_exclusive)
            && task
                .written_mounts()
                .all(|mount| is_private(task, mount, self.service.directory_rule()))
            && self.state.feature_level() >= level::FAILOVER
    }

    /// Whether the stand-in has passed its health check, or what takes the place of one.
    pub(super) fn serves(&mut self, stand_in: &Task) -> bool {
        let node = self.state.node(&stand_in.node_id);
        let reports_ports = node.is_some_and(|it| it.feature_level() >= level::FAILOVER);
        match listening(stand_in) {
            _ if !is_good(stand_in) => false,
            // The node watches the ports only of a task that has neither a check nor a route.
            Listening::Unknown if reports_ports => true,
            state if reports_ports && !stand_in.published_tcp_ports().is_empty() => {
                !state.is_awaited()
            }
            _ => {
                let monitor = dirty::config(self.service).monitor;
                let since = stand_in.running_since.as_ref();
                let since = since.map_or(Duration::ZERO, since_epoch);
                self.is_over(since, span(monitor.as_ref(), UPDATE_MONITOR))
            }
        }
    }

    /// Gives the slot's traffic to its new task once the original no longer needs it. Until then, the
    /// successor of a failed stand-in defers too.
    pub(super) fn update_deferral(&mut self, slot: &mut Slot<'a>) {
        if slot.touched {
            return;
        }
        let (mut group, mut is_needed) = (Vec::new(), false);
        let is_replaced = |task: &Task| task.relief() == Relief::Pending && !is_wanted(task);
        for original in slot.tasks.iter().filter(|it| is_replaced(it)) {
            match self.stays_in_service(original, slot) {
                true => is_needed = true,
                false => group.push(update(Task {
                    relief: Relief::Complete.into(),
                    spec: None,
                    ..Task::clone(original)
                })),
            }
        }
        for task in slot.tasks.iter().filter(|it| is_live(it)) {
            let original = self.state.task(&task.stands_in_for);
            let defers = match original.is_some_and(|it| is_live(it)) {
                true => task.defers,
                false => is_needed,
            };
            if defers != task.defers {
                group.push(update(Task {
                    defers,
                    spec: None,
                    ..Task::clone(task)
                }));
            }
        }
        slot.touched = !group.is_empty();
        self.decision.push(group);
    }

    /// Whether a task that has been shut down must keep its traffic for now.
    fn stays_in_service(&mut self, original: &Task, slot: &Slot<'a>) -> bool {
        let node = self.state.node(&original.node_id);
        let Some(since) = node.and_then(|node| node_down::down_since(node)) else {
            return false;
        };
        let is_down = on_lost_node(self.state, original);
        let is_open = |task: &Task| match listening(task) {
            Listening::NotYet => original.listening_since.is_none(),
            state => state != Listening::Expected,
        };
        original.state() == TaskState::Running
            && !self.is_over(since, if is_down { DEFERRAL_MAX } else { REJOIN_MAX })
            && (!slot.tasks.iter().any(|it| is_good(it) && is_open(it))
                || (is_down && self.needs_silent_service()))
    }

    /// Whether the service may connect to one that only a down node serves. That node has no route
    /// to a task that has started since.
    fn needs_silent_service(&mut self) -> bool {
        let mut reached = rollout::reached(self.state, self.service).into_iter();
        let silent = reached.find(|other| is_silent(self.state, other));
        (self.decision.waits_for).extend(silent.map(|other| other.name().to_owned()));
        silent.is_some()
    }
}

fn listening(task: &Task) -> Listening {
    (task.status.as_ref()).map_or(Listening::Unknown, |status| status.listening())
}

/// Whether `mount` has neither the slot's data nor any that a task on another node could write to.
fn is_private(task: &Task, mount: &Mount, rule: DirectoryRule) -> bool {
    match mount.r#type() {
        MountType::Bind => {
            let facts = task.mount_facts();
            !mount.shared
                && mount.consistency() != MountConsistency::Exclusive
                && [Backing::Local, Backing::Other].contains(&Backing::reported(facts, mount))
                && !rule.holds(mount, facts)
        }
        _ => mount.depends_on(Input::Task),
    }
}

/// Whether all of the service's traffic goes to down nodes, if they can be reached.
fn is_silent(state: &State, service: &Service) -> bool {
    let tasks = || state.tasks_of_service(&service.id);
    let has_traffic = |task: &Task| {
        let original = state.task(&task.stands_in_for);
        let is_starting = listening(task).is_awaited() || original.is_some_and(|it| is_wanted(it));
        is_good(task) && !(task.defers && is_starting)
    };
    let is_in_service = |task: &Task| is_good(task) || task.relief() == Relief::Pending;
    tasks().any(|task| is_in_service(task) && on_lost_node(state, task))
        && !tasks().any(|task| has_traffic(task) && !on_lost_node(state, task))
}
