//! Who is published on which port, and who has a place on the ingress network because of that.
//!
//! A port leads to one service in the whole cluster. Every node, and every task of a published service, has an address
//! on the ingress network: over it nodes pass on what arrives at their ports.

use std::collections::BTreeSet;
use std::net::IpAddr;

use imbl::{OrdMap, OrdSet};
use swarm_proto::defaults::{PUBLISHED_FIRST, PUBLISHED_LAST};
use swarm_proto::replace::{same_container, same_host_ports};
use swarm_proto::task_state::is_terminal;
use swarm_proto::v1::rejection::Code;
use swarm_proto::v1::{
    NetworkAttachment, Node, PortConfig, PublishMode, Rejection, Service, Task, TaskSpec, TaskState,
};
use swarm_proto::{ServiceId, Shared};

use super::Draft;
use crate::kinds::ingress_of;
use crate::rejection::refuse;
use crate::state::State;

/// By protocol and port.
pub(crate) type Ports = OrdMap<(i32, u32), OrdSet<Holder>>;

/// A service that is published on a port.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Holder {
    service: ServiceId,
    /// Only on the nodes of its tasks: the scheduler keeps such services apart.
    host: bool,
    address: String,
}

impl Holder {
    fn of(service: &str, port: &PortConfig) -> Self {
        Self {
            service: ServiceId::from(service),
            host: port.publish_mode() == PublishMode::Host,
            address: port.address.clone(),
        }
    }

    /// Both cannot have the same port.
    fn excludes(&self, other: &Self) -> bool {
        let addresses = (
            self.address.parse::<IpAddr>(),
            other.address.parse::<IpAddr>(),
        );
        // What a node's label says is not known here.
        let apart = matches!(addresses, (Ok(one), Ok(two)) if one != two);
        self.service != other.service && !(self.host && other.host) && !apart
    }
}

impl State {
    /// Whether a port of any service is open on all nodes.
    #[must_use]
    pub fn publishes(&self) -> bool {
        let network = self.ingress.as_deref();
        network.is_some_and(|network| self.services_by_network.contains_key(network))
    }

    /// ID of the network that leads from published ports to tasks.
    #[must_use]
    pub fn ingress_network(&self) -> Option<&str> {
        self.ingress.as_deref()
    }

    /// Notes the ports of a service, or forgets them.
    pub(crate) fn index_ports(&mut self, service: &Service, there: bool) {
        for port in published(service).filter(|port| port.published_port != 0) {
            let key = (port.protocol, port.published_port);
            let holder = Holder::of(&service.id, port);
            let holders = self.ports.entry(key).or_default();
            match there {
                true => drop(holders.insert(holder)),
                false => drop(holders.remove(&holder)),
            }
            if holders.is_empty() {
                self.ports.remove(&key);
            }
        }
    }

    fn holder_in_the_way(&self, wanted: &Holder, key: (i32, u32)) -> Option<&Holder> {
        let mut holders = self.ports.get(&key).into_iter().flatten();
        holders.find(|holder| holder.excludes(wanted))
    }
}

impl Draft {
    /// Gives a service the ports that its spec asks for, and chooses those that it leaves open. `old` is the service as
    /// it was: what was chosen then stays.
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
        if !endpoint.ports.iter().any(is_ingress) {
            return self.check_ports(&id, &endpoint.ports);
        }
        let network = self.state.ingress.as_ref().ok_or_else(|| {
            let message = "there is no ingress network: swarm network create --ingress ingress";
            refuse(Code::Invalid, message)
        })?;
        endpoint.ingress_network = network.to_string();
        self.check_ports(&id, &endpoint.ports)?;
        let mut own: BTreeSet<(i32, u32)> = (endpoint.ports.iter())
            .map(|port| (port.protocol, port.published_port))
            .collect();
        let mut programs = None;
        let open = endpoint.ports.iter_mut();
        for port in open.filter(|port| is_ingress(port) && port.published_port == 0) {
            let free = |number: u32| {
                let key = (port.protocol, number);
                let wanted = Holder::of(&id, port);
                !own.contains(&key) && self.state.holder_in_the_way(&wanted, key).is_none()
            };
            let before = old.and_then(|old| chosen_before(old, port));
            let number = before.filter(|number| free(*number)).or_else(|| {
                let taken = programs.get_or_insert_with(|| taken_by_programs(&self.state));
                let mut numbers = PUBLISHED_FIRST..=PUBLISHED_LAST;
                numbers.find(|number| free(*number) && !taken.contains(&(port.protocol, *number)))
            });
            port.published_port = number.ok_or_else(|| {
                let message = format!(
                    "no port from {PUBLISHED_FIRST} to {PUBLISHED_LAST} is left: publish on another one"
                );
                refuse(Code::PoolExhausted, message)
            })?;
            own.insert((port.protocol, port.published_port));
        }
        Ok(())
    }

    fn check_ports(&self, id: &str, ports: &[PortConfig]) -> Result<(), Rejection> {
        for port in ports.iter().filter(|port| port.published_port != 0) {
            let key = (port.protocol, port.published_port);
            if let Some(holder) = self.state.holder_in_the_way(&Holder::of(id, port), key) {
                let name = (self.state.service(&holder.service)).map_or("", |other| other.name());
                let kind = match holder.host {
                    true => "a host-published",
                    false => "an ingress",
                };
                let message = format!(
                    "port '{}' is already in use by service '{name}' ({}) as {kind} port",
                    port.published_port, holder.service
                );
                return Err(refuse(Code::PortTaken, message));
            }
        }
        Ok(())
    }

    /// After a service has been written: whoever its ports need gets a place on the ingress network, and its tasks get its
    /// new ports, unless they are to be replaced.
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
            if self.give_place(&mut new) {
                new.meta = self.updated_meta(&node.meta);
                self.put(new);
            }
        }
        let now: Vec<PortConfig> = published(&service).cloned().collect();
        let asked = service.spec.as_ref().and_then(|spec| spec.task.as_ref());
        // Most tasks share one spec.
        let mut compared: Option<(Shared<TaskSpec>, bool)> = None;
        let mut stays = |task: &Task| {
            let (Some(old), Some(new)) = (&task.spec, asked) else {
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
                && knows_places(&self.state, &task)
                && stays(&task)
            {
                endpoint.ports.clone_from(&now);
            }
            if ingress_of(&service).is_some() && needs_place(&self.state, &task) {
                new.networks.extend(self.take_place());
            }
            if new != *task {
                new.meta = self.updated_meta(&task.meta);
                self.put(new);
            }
        }
    }

    /// Gives a node its place, if ports are published and it has none. A node without one, because there is no address
    /// left, answers at no published port.
    pub(crate) fn give_place(&mut self, node: &mut Node) -> bool {
        if node.ingress.is_none() && self.state.publishes() {
            node.ingress = self.take_place();
            return node.ingress.is_some();
        }
        false
    }

    fn take_place(&mut self) -> Option<NetworkAttachment> {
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

/// The number that was chosen for a port which the spec left open.
fn chosen_before(old: &Service, port: &PortConfig) -> Option<u32> {
    let endpoint = old.endpoint.as_ref()?;
    let asked = endpoint.spec.as_ref()?.ports.iter();
    let mut both = asked.zip(&endpoint.ports);
    let found = both.find(|(asked, _)| *asked == port);
    found.map(|(_, given)| given.published_port)
}

fn taken_by_programs(state: &State) -> BTreeSet<(i32, u32)> {
    let described = state.nodes().filter_map(|node| node.description.as_ref());
    let taken = described.flat_map(|description| &description.taken_ports);
    taken.map(|taken| (taken.protocol, taken.port)).collect()
}

/// A task that was there before its service was published, on a node that can give it a place while it runs.
fn needs_place(state: &State, task: &Task) -> bool {
    !is_terminal(task.state())
        && task.state() != TaskState::New
        && task.desired_state <= TaskState::Running as i32
        && !task.networks.iter().any(|network| network.ingress)
        && knows_places(state, task)
}

/// The task has no node yet, or one that can do what every node publishes.
fn knows_places(state: &State, task: &Task) -> bool {
    let node = state.node(&task.node_id);
    let description = node.and_then(|node| node.description.as_ref());
    task.node_id.is_empty() || description.is_some_and(|known| known.feature_level >= 2)
}
