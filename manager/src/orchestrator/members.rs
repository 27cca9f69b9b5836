//! Finds the members of a group that do not serve. Pure.
//!
//! A *member* is a slot with data of its own. The members of a service and of its
//! [siblings](crate::volumes::siblings) are a group, which may need a majority to work.

use std::collections::BTreeMap;
use std::fmt;

use swarm_proto::rollout;
use swarm_proto::task_model::Kind;
use swarm_proto::v1::{Ports, PredecessorPorts, Service, Task, TaskState};
use swarm_store::State;

use super::hold::is_held;
use super::view::{created_at, has_no_place, is_live, is_serving, on_departing_node, on_lost_node};
use crate::volumes::siblings::{has_own_data, siblings};

/// The smallest group that has a majority without one of its members.
pub(super) const QUORUM_MIN: usize = 3;

/// A slot with data of its own.
pub(crate) struct Member<'a> {
    pub(super) service: &'a Service,
    pub(super) slot: u64,
    /// Its tasks, oldest first.
    pub(super) tasks: Vec<&'a Task>,
}

/// A member that does not serve.
#[derive(Clone, Debug)]
pub(crate) struct Absence {
    /// The slot's name, such as "db.2".
    pub(crate) member: String,
    cause: Cause,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Cause {
    Starting,
    Failing,
    NodeDown,
    NoNode,
}

impl Absence {
    /// Whether the member is not merely starting, so that waiting may not help.
    pub(crate) fn is_lasting(&self) -> bool {
        self.cause != Cause::Starting
    }
}

impl fmt::Display for Absence {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let state = match self.cause {
            Cause::Starting => "is starting",
            Cause::Failing => "is failing",
            Cause::NodeDown => "is on a node that is down",
            Cause::NoNode => "has no node",
        };
        write!(f, "{} {state}", self.member)
    }
}

impl<'a> Member<'a> {
    /// Returns the tasks that serve on nodes which are up and stay up.
    pub(super) fn serving(&self, state: &State) -> impl Iterator<Item = &'a Task> {
        self.tasks.iter().copied().filter(|task| {
            is_serving(task) && !on_lost_node(state, task) && !on_departing_node(state, task)
        })
    }

    /// Describes a member that does not serve, or has not proven that it does.
    pub(super) fn absence(&self, state: &State) -> Absence {
        let live = || self.tasks.iter().filter(|task| is_live(task));
        let cause = if self.serving(state).next().is_some() {
            Cause::Starting
        } else if live().any(|task| on_lost_node(state, task)) {
            Cause::NodeDown
        } else if live().any(|task| has_no_place(task)) {
            Cause::NoNode
        } else if live().any(|task| (task.restarts as usize) < rollout::ATTEMPTS) {
            Cause::Starting
        } else {
            Cause::Failing
        };
        Absence {
            member: format!("{}.{}", self.service.name(), self.slot),
            cause,
        }
    }

    /// Whether the slot is not meant to run now: it has completed, or waits for its first start.
    fn is_idle(&self) -> bool {
        let last = self.tasks.last();
        let has_completed = last.is_some_and(|task| task.state() == TaskState::Complete);
        (has_completed && self.service.may_complete())
            || self.tasks.iter().all(|task| is_held(task))
    }
}

/// Returns the members of the service's group; none if its replicas have no data of their own.
pub(super) fn group<'a>(state: &'a State, service: &'a Service) -> Vec<Member<'a>> {
    if !has_own_data(state, service) {
        return Vec::new();
    }
    let others = siblings(state, service).into_iter().map(|it| &**it);
    let services = std::iter::once(service).chain(others);
    services.flat_map(|it| members_of(state, it)).collect()
}

fn members_of<'a>(state: &'a State, service: &'a Service) -> impl Iterator<Item = Member<'a>> {
    let mut slots: BTreeMap<u64, Vec<&Task>> = BTreeMap::new();
    for task in state.tasks_of_service(&service.id) {
        if task.kind() == Kind::Replica && task.desired_state() != TaskState::Remove {
            slots.entry(task.slot).or_default().push(task);
        }
    }
    let members = slots.into_iter().map(move |(slot, mut tasks)| {
        tasks.sort_by_key(|task| created_at(task));
        Member {
            service,
            slot,
            tasks,
        }
    });
    members.filter(|member| !member.is_idle())
}

/// Whether the service's group is large enough to have a majority to lose.
pub(super) fn keeps_quorum(state: &State, service: &Service) -> bool {
    group(state, service).len() >= QUORUM_MIN
}

/// Whether `service` has a serving member that may not stop before a member of `sibling` is repaired.
pub(super) fn awaits(state: &State, service: &Service, sibling: &Service) -> bool {
    let group = group(state, service);
    let serves = |member: &Member<'_>| member.serving(state).next().is_some();
    group.len() >= QUORUM_MIN
        && group
            .iter()
            .any(|it| it.service.id == service.id && serves(it))
        && group
            .iter()
            .any(|it| it.service.id == sibling.id && it.absence(state).is_lasting())
}

/// Leaves out the ports that a serving member of the service's group does without. They belong to a
/// role, such as that of a leader, which a successor does not inherit.
pub(super) fn common_ports(
    state: &State,
    service: &Service,
    mut awaited: PredecessorPorts,
) -> PredecessorPorts {
    let group = group(state, service);
    let serving = group.iter().flat_map(|member| member.serving(state));
    for open in serving.filter_map(|task| task.status.as_ref()?.open_ports.as_ref()) {
        let former = awaited.ports.iter().flat_map(Ports::iter);
        let common: Ports = former
            .filter(|port| open.iter().any(|it| it == *port))
            .collect();
        // Siblings may each use ports of their own.
        if common.iter().next().is_some() {
            awaited.ports = Some(common);
        }
    }
    awaited
}
