//! A node that sends traffic to every service in its tables, and so probes all their nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use swarm_network::NetworkView;
use swarm_network::failover::{EndpointStates, FailureDetector, skip_backends};
use swarm_proto::v1::EndpointEntry;
use swarm_proto::{NodeId, TaskId};

use super::host::{Host, backends};
use super::peer::{Path, Peer, TICK};
use crate::rng::Rng;
use crate::units::HostId;
use crate::world;

/// A datagram for a caller.
enum Message {
    /// The reply to a probe that was sent at this time.
    Reply { sent: u64 },
    /// The sender's failed endpoints.
    Failed(EndpointStates),
}

/// The failover state of one agent, which is lost with its process.
pub struct Caller {
    pub host: HostId,
    /// See [`Host::agent`].
    pub agent: u64,
    detector: FailureDetector<NodeId>,
    /// The datagrams in flight or unread, each with its arrival time and sender.
    inbox: Vec<(u64, NodeId, Message)>,
    /// The failed endpoints that this node's agent has reported or other nodes have announced.
    failed: EndpointStates,
    pub peers: BTreeMap<NodeId, Peer>,
    /// The backends that do not serve although their own node lists them as ready, and for how long.
    pub dead_for: BTreeMap<TaskId, u64>,
    /// Likewise, those that serve.
    pub serving_for: BTreeMap<TaskId, u64>,
}

/// Returns the transit time of a datagram, or `None` if it is lost.
fn transit(from: HostId, to: HostId, rng: &mut Rng) -> Option<u64> {
    world::with(|world| world.fabric.datagram_delay(from, to, rng))
}

fn merge(known: &mut EndpointStates, reported: &EndpointStates) {
    for (task, state) in reported {
        let known = known.entry(task.clone()).or_default();
        *known = *state.max(known);
    }
}

impl Caller {
    pub fn new(host: HostId, agent: u64) -> Self {
        Self {
            host,
            agent,
            detector: FailureDetector::default(),
            inbox: Vec::new(),
            failed: EndpointStates::new(),
            peers: BTreeMap::new(),
            dead_for: BTreeMap::new(),
            serving_for: BTreeMap::new(),
        }
    }

    /// Observes the paths. Unless the host is paused, also reads datagrams and sends probes.
    pub fn tick(&mut self, hosts: &[Host], rng: &mut Rng) {
        let is_running = hosts[self.host].is_running;
        for (node, peer) in &mut self.peers {
            peer.observe(node, self.host, hosts, if is_running { TICK } else { 0 });
        }
        if is_running {
            self.receive();
            self.probe(rng);
        }
    }

    fn receive(&mut self) {
        let now = world::now();
        for (_, node, message) in self.inbox.extract_if(.., |(arrival, ..)| *arrival <= now) {
            match message {
                Message::Reply { sent } => {
                    let [received, round_trip] = [now, now - sent].map(Duration::from_nanos);
                    self.detector.record_reply(&node, received, round_trip);
                    if let Some(peer) = self.peers.get_mut(&node) {
                        peer.is_measured = now - sent <= TICK + peer.distance;
                    }
                }
                Message::Failed(tasks) => merge(&mut self.failed, &tasks),
            }
        }
    }

    fn probe(&mut self, rng: &mut Rng) {
        let sent = world::now();
        for node in self.detector.poll(Duration::from_nanos(sent)) {
            let peer = &self.peers[&node];
            if peer.path != Path::Down
                && let Some(host) = peer.host
                && let Some(there) = transit(self.host, host, rng)
                && let Some(back) = transit(host, self.host, rng)
            {
                let reply = Message::Reply { sent };
                self.inbox.push((sent + there + back, node, reply));
            }
        }
    }

    /// Sends an announcement from `sender` to this caller.
    pub fn send_failures(&mut self, sender: &Host, failed: &EndpointStates, rng: &mut Rng) {
        if let Some(node) = sender.node.clone()
            && let Some(delay) = transit(sender.machine.host, self.host, rng)
        {
            let message = Message::Failed(failed.clone());
            self.inbox.push((world::now() + delay, node, message));
        }
    }

    /// Returns the tables that the agent has programmed, and updates all that depends on them.
    /// `elapsed` is the time since the last call.
    pub fn read_tables(&mut self, hosts: &[Host], elapsed: u64) -> Vec<NetworkView> {
        let own = &hosts[self.host];
        let tables: Vec<NetworkView> = own.dataplane(|state| {
            merge(&mut self.failed, &state.failed_endpoints);
            state.networks.values().cloned().collect()
        });
        let is_listed = |task: &TaskId| tables.iter().any(|it| it.endpoints.contains_key(task));
        self.failed.retain(|task, _| is_listed(task));

        let rows = || tables.iter().flat_map(backends);
        let nodes: BTreeSet<&str> = rows().map(|(_, row)| row.node_id.as_str()).collect();
        let others = nodes.into_iter().map(NodeId::from);
        self.set_peers(others.filter(|id| own.node.as_ref() != Some(id)).collect());

        let durations = |serves: bool, before: &BTreeMap<TaskId, u64>| {
            let matching = rows().filter(|(task, row)| {
                let host = self.host_of(row, hosts);
                host.is_some_and(|host| host.serves(task) == serves && host.lists_as_ready(task))
            });
            let duration = |task| before.get(task).map_or(0, |before| before + elapsed);
            matching
                .map(|(task, _)| (task.clone(), duration(task)))
                .collect()
        };
        (self.dead_for, self.serving_for) = (
            durations(false, &self.dead_for),
            durations(true, &self.serving_for),
        );
        tables
    }

    fn set_peers(&mut self, nodes: BTreeSet<NodeId>) {
        if self.detector.set_peers(nodes.clone()) {
            self.peers.retain(|node, _| nodes.contains(node));
            for node in nodes {
                self.peers.entry(node).or_default();
            }
        }
        let now = Duration::from_nanos(world::now());
        for node in self.peers.keys() {
            self.detector.record_traffic(node, now);
        }
    }

    /// Returns the host of a backend, unless another node has replaced it.
    pub fn host_of<'a>(&self, row: &EndpointEntry, hosts: &'a [Host]) -> Option<&'a Host> {
        let peer = self.peers.get(row.node_id.as_str());
        Some(&hosts[peer.map_or(Some(self.host), |peer| peer.host)?])
    }

    /// Whether this node has been told that the endpoint has failed.
    pub fn has_failed(&self, row: &EndpointEntry) -> bool {
        self.failed
            .get(row.task_id.as_str())
            .is_some_and(|state| state.is_down())
    }

    /// Returns `table` as this node's load balancers would use it.
    pub fn filter(&self, table: &NetworkView) -> NetworkView {
        let unreachable = self.detector.unreachable().cloned().collect();
        skip_backends(table, |row| self.has_failed(row), &unreachable)
    }
}
