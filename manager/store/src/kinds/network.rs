//! Store logic for networks. A removed network remains until its last task has ended.

use std::sync::Arc;

use imbl::OrdSet;
use ipnet::IpNet;
use swarm_proto::NetworkId;
use swarm_proto::names::task_short_name;
use swarm_proto::network::option::MTU;
use swarm_proto::v1::rejection::Code;
use swarm_proto::v1::{Cluster, Network, Node, ObjectKind, Rejection, Task, TaskState};

use super::task::networks_of_task;
use crate::allocator::{Ipam, NameLookup, Waiter};
use crate::draft::{Draft, Kind};
use crate::migrations::old_rules;
use crate::objects::after;
use crate::rejection::{not_found, reject};
use crate::state::State;

impl Kind for Network {
    fn create(mut self, draft: &mut Draft) -> Result<(), Rejection> {
        draft.check_new(&self)?;
        check_spec(&self, draft)?;
        if let (true, Some(other)) = (is_ingress(&self), &draft.state.ingress) {
            let message = format!("Ingress network ({other}) is already present");
            return Err(reject(Code::AlreadyExists, message));
        }
        self.removing = false;
        self.mtu = mtu_of(&self)?;
        if let Some(cluster) = draft.state.cluster() {
            self.inherit_encryption(cluster);
        }
        draft.with_subnets(|ipam, cluster, names| ipam.add_network(&mut self, cluster, names))?;
        self.meta = draft.created_meta();
        draft.put(self);
        Ok(())
    }

    fn update(mut self, draft: &mut Draft) -> Result<(), Rejection> {
        draft.check_network_exists(&self.id)?;
        let old = draft.get_checked::<Self>(&self.id, Some(self.version()))?;
        check_spec(&self, draft)?;
        let fixed = |network: &Self| {
            let mut spec = network.spec.clone().unwrap_or_default();
            spec.annotations = None;
            spec.policy = None;
            spec
        };
        if fixed(&old) != fixed(&self) {
            let message = format!(
                "cannot update network {}: only its name, labels and policy can be changed, and subnets added",
                old.id
            );
            return Err(reject(Code::Invalid, message));
        }
        let wanted = std::mem::replace(&mut self.subnets, old.subnets.clone());
        for added in wanted.into_iter().filter(|subnet| subnet.vni == 0) {
            let pool = added.pool.unwrap_or_default();
            draft.with_subnets(|ipam, cluster, names| {
                ipam.add_subnet(&mut self, &pool, cluster, names)
            })?;
            draft.freed.insert(self.id.clone());
        }
        self.mtu = old.mtu;
        self.encryption = old.encryption;
        self.removing = false;
        self.meta = draft.updated_meta(&old.meta);
        draft.put(self);
        Ok(())
    }

    fn remove(draft: &mut Draft, id: &str, expected: u64) -> Result<(), Rejection> {
        let old = draft.get_checked::<Self>(id, (expected != 0).then_some(expected))?;
        if old.removing {
            return Ok(());
        }
        if let Some(user) = user_of(&draft.state, id) {
            let message = format!("network {} is in use by {user}", old.name());
            return Err(reject(Code::InUse, message));
        }
        // Dequeue the tasks that wait for an address on this network; they will be removed too.
        let waiting = draft.state.ipam.waiting().map(|(waiter, _, _)| waiter);
        let leaving = waiting.filter(|waiter| match waiter {
            Waiter::Task(task) => draft
                .state
                .task(task)
                .is_some_and(|task| networks_of_task(task).any(|named| named == id)),
            Waiter::Service(_) => false,
        });
        for waiter in leaving.cloned().collect::<Vec<_>>() {
            draft.state.ipam.stop_waiting(&waiter);
        }
        // Detach the nodes from this ingress network. No service publishes a port on it, or the
        // in-use check above would have failed.
        let attached = draft.state.nodes().filter(|node| is_on(node, id));
        for node in attached.cloned().collect::<Vec<_>>() {
            draft.put(Node {
                ingress: None,
                meta: draft.updated_meta(&node.meta),
                ..Node::clone(&node)
            });
        }
        draft.state.ipam.free_subnets(id);
        if draft.state.tasks_by_network.contains_key(id) {
            draft.put(Self {
                removing: true,
                meta: draft.updated_meta(&old.meta),
                ..(*old).clone()
            });
        } else {
            draft.delete::<Self>(id);
        }
        Ok(())
    }

    fn update_derived(draft: &mut Draft, old: Option<&Self>, new: Option<&Self>) {
        if let Some(old) = old.filter(|old| !old.removing) {
            draft.state.unindex_name(ObjectKind::Network, old.name());
            if is_ingress(old) {
                draft.state.ingress = None;
            }
        }
        match (old, new) {
            (_, Some(new)) => draft.state.index_network(new),
            (Some(old), None) => draft.state.ipam.remove_network(old),
            (None, None) => {}
        }
    }

    fn unique_name(&self) -> Option<&str> {
        (!self.removing).then(|| self.name())
    }

    fn restore(self: Arc<Self>, state: &mut State) -> Result<(), String> {
        let restored = state.ipam.restore_network(&self);
        restored.map_err(|rejection| rejection.message)?;
        let nodes: Vec<_> = state.nodes().filter(|node| is_on(node, &self.id)).collect();
        for node in nodes.into_iter().cloned().collect::<Vec<_>>() {
            for address in node
                .ingress
                .iter()
                .flat_map(|attachment| &attachment.addresses)
            {
                state.restore_address("node", &node.id, &self.id, address)?;
            }
        }
        state.index_network(&self);
        state.insert_restored(self)
    }
}

impl State {
    /// Returns a network by its full ID.
    #[must_use]
    pub fn network(&self, id: &str) -> Option<&Arc<Network>> {
        self.objects.networks.get(id)
    }

    /// Returns all networks in ID order.
    pub fn networks(&self) -> impl Iterator<Item = &Arc<Network>> {
        self.objects.networks.values()
    }

    /// Returns the networks whose IDs sort after `id`, in ID order.
    pub fn networks_after(&self, id: &str) -> impl Iterator<Item = &Arc<Network>> + use<'_> {
        after(&self.objects.networks, id)
    }

    /// Returns a network's used and total address counts, for the family with fewer free addresses.
    #[must_use]
    pub fn address_usage(&self, id: &str) -> (u128, u128) {
        self.ipam.usage(id)
    }

    /// Returns a network's used and total IPv4 address counts.
    #[must_use]
    pub fn ipv4_usage(&self, id: &str) -> (u128, u128) {
        self.ipam.usage_of(id, false)
    }

    /// Returns whether a replica, given by service ID and number, can have this static address.
    #[must_use]
    pub fn can_hold_address(&self, network: &str, address: &str, slot: (&str, u64)) -> bool {
        self.ipam.clone().hold(network, address, slot).is_some()
    }

    /// Finds a route on any node that overlaps one of the network's subnets. Returns the subnet,
    /// the route and the node's ID.
    #[must_use]
    pub fn overlapping_route(&self, network: &Network) -> Option<(IpNet, IpNet, &str)> {
        let mut own = network
            .cidrs()
            .filter(|subnet| !network.is(|spec| spec.shares(*subnet)));
        own.find_map(|subnet| {
            let (route, nodes) = self.ipam.route_overlap(subnet)?;
            Some((subnet, route, nodes.get_min()?.as_str()))
        })
    }

    /// Returns the network with this full name.
    #[must_use]
    pub fn network_by_name(&self, name: &str) -> Option<&Arc<Network>> {
        self.network(self.id_of(ObjectKind::Network, name)?)
    }

    fn index_network(&mut self, network: &Network) {
        if !network.removing {
            self.index_name(ObjectKind::Network, network.name(), &network.id);
            if is_ingress(network) {
                self.ingress = Some(NetworkId::from(&network.id));
            }
        }
    }
}

impl Draft {
    /// Copies the cluster's encryption stage to the networks that follow it.
    pub(crate) fn spread_encryption(&mut self, cluster: &Cluster) {
        let following = self
            .state
            .networks()
            .filter(|network| network.follows_cluster_encryption());
        let following: Vec<Network> = following.map(|network| Network::clone(network)).collect();
        for mut network in following {
            network.inherit_encryption(cluster);
            network.meta = self.updated_meta(&network.meta);
            let id = network.id.clone();
            self.put(network);
            old_rules::update_attachment_levels(self, &id);
        }
    }

    /// Runs `choose` to allocate subnets. Changes nothing if it fails.
    fn with_subnets(
        &mut self,
        choose: impl FnOnce(&mut Ipam, Option<&Cluster>, &NameLookup<'_>) -> Result<(), Rejection>,
    ) -> Result<(), Rejection> {
        let before = &self.state;
        let names = NameLookup {
            network: &|id| {
                let network = before.network(id);
                network.map_or_else(String::new, |network| network.name().into())
            },
            node: &|id| {
                let node = before.node(id).and_then(|node| node.description.as_ref());
                node.map_or_else(|| id.to_string(), |known| known.hostname.clone())
            },
        };
        let mut ipam = before.ipam.clone();
        choose(
            &mut ipam,
            before.cluster().map(|cluster| &**cluster),
            &names,
        )?;
        self.state.ipam = ipam;
        Ok(())
    }

    pub(crate) fn check_network_exists(&self, id: &str) -> Result<(), Rejection> {
        match self.state.network(id) {
            Some(network) if !network.removing => Ok(()),
            _ => Err(not_found("network", id)),
        }
    }

    /// Deletes a network marked for removal once its last task has ended. Returns whether the
    /// network is gone.
    pub(crate) fn delete_network_if_unused(&mut self, id: &str) -> bool {
        let Some(network) = self.state.network(id) else {
            return true;
        };
        let over = network.removing && !self.state.tasks_by_network.contains_key(id);
        if over {
            self.delete::<Network>(id);
        }
        over
    }
}

/// Returns whether this is the ingress network.
fn is_ingress(network: &Network) -> bool {
    network.spec.as_ref().is_some_and(|spec| spec.ingress)
}

/// Returns whether the node has its ingress attachment on this network.
fn is_on(node: &Node, network: &str) -> bool {
    let attachment = node.ingress.as_ref();
    attachment.is_some_and(|attachment| attachment.network_id == network)
}

fn check_spec(new: &Network, draft: &Draft) -> Result<(), Rejection> {
    if new.spec.is_none() {
        return Err(reject(Code::Invalid, "the network has no spec"));
    }
    let name = new.name();
    if name.is_empty() {
        return Err(reject(Code::Invalid, "the network has no name"));
    }
    match draft.state.id_of(ObjectKind::Network, name) {
        Some(other) if other != new.id => {
            let message = format!("network with name {name} already exists");
            Err(reject(Code::NameTaken, message))
        }
        _ => Ok(()),
    }
}

fn mtu_of(network: &Network) -> Result<u32, Rejection> {
    let options = network.spec.as_ref().map(|spec| &spec.driver_opts);
    let Some(text) = options.and_then(|options| options.get(MTU)) else {
        return Ok(0);
    };
    let mtu = text.parse().ok().filter(|mtu| (68..=65_535).contains(mtu));
    mtu.ok_or_else(|| {
        let message = format!("invalid {MTU} {text}: it should be 68 to 65535");
        reject(Code::Invalid, message)
    })
}

/// Describes what blocks the network's removal: a service that references the network, or else a
/// task that should keep running on it. Ignores tasks that are stopping or whose service is gone.
fn user_of(state: &State, id: &str) -> Option<String> {
    let service = state.services_by_network.get(id).and_then(OrdSet::get_min);
    let service = service.map(|id| {
        let name = state.service(id).map_or(id.as_str(), |found| found.name());
        format!("service {name}")
    });
    let counts_ending_tasks = old_rules::has_unversioned_manager(state);
    let stays = |task: &&Arc<Task>| {
        let service = task.service_id.as_str();
        counts_ending_tasks
            || (task.desired_state <= TaskState::Running as i32
                && (service.is_empty() || state.service(service).is_some()))
    };
    let waiting = || {
        let mut waiters = state.ipam.waiting().map(|(waiter, _, _)| waiter);
        waiters.find_map(|waiter| match waiter {
            Waiter::Task(task) => {
                let found = state.task(task).filter(stays)?;
                let is_on = networks_of_task(found).any(|named| named == id);
                is_on.then_some(found)
            }
            Waiter::Service(_) => None,
        })
    };
    let task = || {
        let task = state.tasks_on_network(id).find(stays);
        let task = task.or_else(waiting)?;
        Some(format!("task {} ({})", task_short_name(task), task.id))
    };
    service.or_else(task)
}
