//! Allocates published ports, and attaches nodes and tasks to the ingress network.
//!
//! A published port belongs to one service in the whole cluster. Every node has an address on the
//! ingress network, and so does every task of a service with ingress ports. Nodes use that network
//! to forward the traffic that arrives at published ports.

use std::collections::BTreeSet;

use swarm_proto::Shared;
use swarm_proto::defaults::{PUBLISHED_FIRST, PUBLISHED_LAST};
use swarm_proto::replace::{same_container, same_host_ports};
use swarm_proto::task_state::is_terminal;
use swarm_proto::v1::rejection::Code;
use swarm_proto::v1::{
    NetworkAttachment, Node, PortConfig, PublishMode, Rejection, Service, Task, TaskSpec, TaskState,
};

use super::Draft;
use crate::migrations::old_rules;
use crate::ports::{Holder, ingress_of};
use crate::rejection::reject;
use crate::state::State;

impl State {
    /// Returns whether any service has an ingress port or a route.
    #[must_use]
    pub fn publishes(&self) -> bool {
        let network = self.ingress.as_deref();
        network.is_some_and(|network| self.services_by_network.contains_key(network))
    }

    /// Returns the ID of the ingress network.
    #[must_use]
    pub fn ingress_network(&self) -> Option<&str> {
        self.ingress.as_deref()
    }

    /// Adds a service's ports to the port index if `is_present`, and removes them otherwise.
    pub(crate) fn index_ports(&mut self, service: &Service, is_present: bool) {
        for port in published(service).filter(|port| port.published_port != 0) {
            let key = (port.protocol, port.published_port);
            let holder = Holder::of(&service.id, port);
            let holders = self.ports.entry(key).or_default();
            if is_present {
                drop(holders.insert(holder))
            } else {
                drop(holders.remove(&holder))
            }
            if holders.is_empty() {
                self.ports.remove(&key);
            }
        }
    }

    fn conflicting_holder(&self, wanted: &Holder, key: (i32, u32)) -> Option<&Holder> {
        let mut holders = self.ports.get(&key).into_iter().flatten();
        holders.find(|holder| holder.conflicts_with(wanted))
    }
}

impl Draft {
    /// Validates the service's published ports and allocates those that its spec leaves
    /// unspecified. Ports allocated for `old`, the previous version of the service, are kept.
    pub(crate) fn publish(
        &self,
        service: &mut Service,
        old: Option<&Service>,
    ) -> Result<(), Rejection> {
        let id = service.id.clone();
        let Some(endpoint) = service.endpoint.as_mut() else {
            return Ok(());
        };
        endpoint.ingress_network.clear();
        self.state.check_routes(&id, endpoint, old)?;
        if !endpoint.ports.iter().any(is_ingress) && endpoint.routes.is_empty() {
            return self.check_ports(&id, &endpoint.ports);
        }
        let network = self.state.ingress.as_ref().ok_or_else(|| {
            let message = "there is no ingress network: create one with `swarm network create --ingress ingress`";
            reject(Code::Invalid, message)
        })?;
        endpoint.ingress_network = network.to_string();
        self.check_ports(&id, &endpoint.ports)?;
        let mut own: BTreeSet<(i32, u32)> = endpoint
            .ports
            .iter()
            .map(|port| (port.protocol, port.published_port))
            .collect();
        let mut host_ports = None;
        let open = endpoint.ports.iter_mut();
        for port in open.filter(|port| is_ingress(port) && port.published_port == 0) {
            let free = |number: u32| {
                let key = (port.protocol, number);
                let wanted = Holder::of(&id, port);
                !own.contains(&key) && self.state.conflicting_holder(&wanted, key).is_none()
            };
            let before = old.and_then(|old| chosen_before(old, port));
            let number = before.filter(|number| free(*number)).or_else(|| {
                let taken = host_ports.get_or_insert_with(|| ports_used_on_hosts(&self.state));
                let mut numbers = PUBLISHED_FIRST..=PUBLISHED_LAST;
                numbers.find(|number| free(*number) && !taken.contains(&(port.protocol, *number)))
            });
            port.published_port = number.ok_or_else(|| {
                let message = format!(
                    "no port from {PUBLISHED_FIRST} to {PUBLISHED_LAST} is left: publish on another one"
                );
                reject(Code::PoolExhausted, message)
            })?;
            own.insert((port.protocol, port.published_port));
        }
        Ok(())
    }

    fn check_ports(&self, id: &str, ports: &[PortConfig]) -> Result<(), Rejection> {
        for port in ports.iter().filter(|port| port.published_port != 0) {
            let key = (port.protocol, port.published_port);
            if let Some(holder) = self.state.conflicting_holder(&Holder::of(id, port), key) {
                let name = self
                    .state
                    .service(&holder.service)
                    .map_or("", |other| other.name());
                let kind = if holder.host {
                    "a host-published"
                } else {
                    "an ingress"
                };
                let message = format!(
                    "port '{}' is already in use by service '{name}' ({}) as {kind} port",
                    port.published_port, holder.service
                );
                return Err(reject(Code::PortTaken, message));
            }
        }
        Ok(())
    }

    /// Attaches nodes and tasks to the ingress network as the service's ports require, and updates
    /// the ports of tasks that will not be replaced. Runs after a service is created or updated.
    pub(crate) fn connect(&mut self, id: &str, old: Option<&Service>) {
        let Some(service) = self.state.service(id).cloned() else {
            return;
        };
        let before = old.and_then(ingress_of).is_some();
        if ingress_of(&service).is_none() && !before {
            return;
        }
        let without = self.state.nodes().filter(|node| node.ingress.is_none());
        for node in without.cloned().collect::<Vec<_>>() {
            let mut new = Node::clone(&node);
            if self.attach_to_ingress(&mut new) {
                new.meta = self.updated_meta(&node.meta);
                self.put(new);
            }
        }
        let now: Vec<PortConfig> = published(&service).cloned().collect();
        let routes = service.spec.as_ref().map_or(&[][..], |spec| spec.routes());
        let requested = service.spec.as_ref().and_then(|spec| spec.task.as_ref());
        // Cache the result of the last spec comparison, because most tasks share one spec.
        let mut compared: Option<(Shared<TaskSpec>, bool)> = None;
        let mut stays = |task: &Task| {
            let (Some(old), Some(new)) = (&task.spec, requested) else {
                return false;
            };
            match &compared {
                Some((known, same)) if known.is(old) => *same,
                _ => {
                    let same = old.is(new) || same_container(old, new);
                    compared = Some((old.clone(), same));
                    same
                }
            }
        };
        for task in self.state.tasks_of_service(id).cloned().collect::<Vec<_>>() {
            let mut new = Task::clone(&task);
            if let Some(endpoint) = &mut new.endpoint
                && !is_terminal(task.state())
                && same_host_ports(&endpoint.ports, &now)
                && node_supports_ingress(&self.state, &task)
                && stays(&task)
            {
                endpoint.ports.clone_from(&now);
                endpoint.routes = routes.to_vec();
            }
            if ingress_of(&service).is_some() && needs_ingress_attachment(&self.state, &task) {
                new.networks.extend(self.new_ingress_attachment());
            }
            if new != *task {
                new.meta = self.updated_meta(&task.meta);
                self.put(new);
            }
        }
    }

    /// Attaches a node to the ingress network if ports are published, and returns whether it did.
    /// If the network has no free address, the node stays unattached and serves no ingress ports.
    pub(crate) fn attach_to_ingress(&mut self, node: &mut Node) -> bool {
        if node.ingress.is_none() && self.state.publishes() {
            node.ingress = self.new_ingress_attachment();
            return node.ingress.is_some();
        }
        false
    }

    fn new_ingress_attachment(&mut self) -> Option<NetworkAttachment> {
        let network = self.state.ingress.clone()?;
        let address = self.state.ipam.take_address(&network, false, false).ok()?;
        Some(NetworkAttachment {
            addresses: vec![address],
            ingress: true,
            ..self.attachment(&network)
        })
    }
}

fn published(service: &Service) -> impl Iterator<Item = &PortConfig> {
    let endpoint = service.endpoint.iter();
    endpoint.flat_map(|endpoint| &endpoint.ports)
}

fn is_ingress(port: &PortConfig) -> bool {
    port.publish_mode() == PublishMode::Ingress
}

/// Returns the number previously allocated for a port that the spec left unspecified.
fn chosen_before(old: &Service, port: &PortConfig) -> Option<u32> {
    let endpoint = old.endpoint.as_ref()?;
    let requested = endpoint.spec.as_ref()?.ports.iter();
    let mut both = requested.zip(&endpoint.ports);
    let found = both.find(|(requested, _)| requested.as_requested() == port.as_requested());
    found.map(|(_, given)| given.published_port)
}

fn ports_used_on_hosts(state: &State) -> BTreeSet<(i32, u32)> {
    let described = state.nodes().filter_map(|node| node.description.as_ref());
    let taken = described.flat_map(|description| &description.taken_ports);
    taken.map(|taken| (taken.protocol, taken.port)).collect()
}

/// Returns whether a task should be attached to the ingress network now: it was created before its
/// service published ports, and its node can add the attachment while the task runs.
fn needs_ingress_attachment(state: &State, task: &Task) -> bool {
    !is_terminal(task.state())
        && task.state() != TaskState::New
        && task.desired_state <= TaskState::Running as i32
        && !task.networks.iter().any(|network| network.ingress)
        && node_supports_ingress(state, task)
}

/// Returns whether the task is unassigned or its node supports ingress ports.
fn node_supports_ingress(state: &State, task: &Task) -> bool {
    let node = state.node(&task.node_id);
    task.node_id.is_empty() || node.is_some_and(|node| old_rules::supports_ingress(node))
}
