//! The true state of a host's data plane and tasks, and its announcements of failed endpoints.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::sync::Arc;

use swarm_network::NetworkView;
use swarm_network::failover::EndpointStates;
use swarm_network::fake::FakeDataplaneState;
use swarm_proto::v1::EndpointEntry;
use swarm_proto::{NodeId, TaskId};
use swarm_runtime::ContainerState;

use crate::machine::Machine;
use crate::sim::Sim;
use crate::units::{MILLI, SECOND};
use crate::{nodes, world};

/// Initial and maximum delay between announcements (see `ANNOUNCE_RETRY` in `swarm-network`).
const ANNOUNCE_RETRY: u64 = 50 * MILLI;
pub(super) const ANNOUNCE_INTERVAL: u64 = SECOND;

thread_local! {
    /// The tasks that have received their stop signal, or are restarting.
    static STOPPED: RefCell<BTreeSet<TaskId>> = RefCell::default();
    /// The tasks whose nodes have restarted their containers.
    static RESTARTED: RefCell<BTreeSet<TaskId>> = RefCell::default();
}

/// Records that a task has received its stop signal.
pub fn record_stop(task: &TaskId) {
    STOPPED.with_borrow_mut(|stopped| stopped.insert(task.clone()));
}

/// Records that a task's container is about to start again.
pub fn record_restart(task: &TaskId) {
    record_stop(task);
    RESTARTED.with_borrow_mut(|restarted| restarted.insert(task.clone()));
}

/// Records that a task has passed its health check.
pub fn record_healthy(task: &TaskId) {
    STOPPED.with_borrow_mut(|stopped| stopped.remove(task));
}

pub(super) fn was_restarted(task: &TaskId) -> bool {
    RESTARTED.with_borrow(|restarted| restarted.contains(task))
}

/// Returns the endpoints to which `table` balances new connections.
pub(super) fn backends(table: &NetworkView) -> impl Iterator<Item = (&TaskId, &EndpointEntry)> {
    let rows = table.endpoints.iter().map(|(task, row)| (task, &**row));
    rows.filter(|(_, row)| row.ready && !row.draining && !row.service_id.is_empty())
}

/// A host as of the last call to [`Self::observe`].
pub(super) struct Host {
    pub machine: Arc<Machine>,
    /// The node ID under which the kernel was last programmed.
    pub node: Option<NodeId>,
    /// The boot number of the process, if it is a cluster member and so has an agent.
    pub agent: Option<u64>,
    /// Whether the host has an agent and is not paused.
    pub is_running: bool,
    /// Whether the kernel replies to probes. That needs a network, but no process.
    pub replies: bool,
    announcer: Announcer,
}

#[derive(Default)]
struct Announcer {
    agent: Option<u64>,
    failed: EndpointStates,
    due: u64,
    pause: u64,
}

impl Host {
    pub fn new(machine: Arc<Machine>) -> Self {
        Self {
            machine,
            node: None,
            agent: None,
            is_running: false,
            replies: false,
            announcer: Announcer::default(),
        }
    }

    pub fn observe(&mut self, sim: &Sim) {
        let host = self.machine.host;
        let (boot, powered) = world::with(|world| {
            let state = &world.hosts[host];
            (state.boot, state.powered)
        });
        let node = nodes::node(host)
            .and_then(|node| node.with_membership(|member| member.identity.node_id()));
        self.agent = node.is_some().then_some(boot);
        self.node = node.or(self.node.take());
        self.is_running = self.agent.is_some() && !sim.is_paused(host);
        self.replies = powered && self.dataplane(|state| !state.sandboxes.is_empty());
    }

    pub fn dataplane<T>(&self, look: impl FnOnce(&FakeDataplaneState) -> T) -> T {
        self.machine.dataplane.look(look)
    }

    /// Whether the task's container is running and has not received its stop signal.
    pub fn serves(&self, task: &TaskId) -> bool {
        let is_running = self.machine.runtime.look(|state| {
            let container = state.containers.get(task.as_str());
            container.is_some_and(|it| matches!(it.state, ContainerState::Running { .. }))
        });
        is_running && !STOPPED.with_borrow(|stopped| stopped.contains(task))
    }

    /// Whether one of this host's tables lists the task as ready.
    pub fn lists_as_ready(&self, task: &TaskId) -> bool {
        self.dataplane(|state| {
            let mut tables = state.networks.values();
            tables.any(|table| table.endpoints.get(task).is_some_and(|row| row.ready))
        })
    }

    /// Returns the failed endpoints that the agent has reported, if they are due to be sent: when
    /// they change, and then at growing intervals.
    pub fn announcement(&mut self) -> Option<EndpointStates> {
        if !self.is_running {
            return None;
        }
        let mut failed = self.dataplane(|state| state.failed_endpoints.clone());
        failed.retain(|task, _| self.lists_as_ready(task));
        let (announcer, now) = (&mut self.announcer, world::now());
        if (announcer.agent, &announcer.failed) != (self.agent, &failed) {
            *announcer = Announcer {
                agent: self.agent,
                failed,
                due: now,
                pause: ANNOUNCE_RETRY,
            };
        }
        if announcer.failed.is_empty() || now < announcer.due {
            return None;
        }
        announcer.due = now + announcer.pause;
        announcer.pause = ANNOUNCE_INTERVAL.min(2 * announcer.pause);
        Some(announcer.failed.clone())
    }
}
