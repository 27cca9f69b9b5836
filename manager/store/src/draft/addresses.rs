//! Allocates addresses to tasks and services, and queues them when a network is exhausted.

use prost_types::Timestamp;
use swarm_proto::blocker::Blocker;
use swarm_proto::defaults::{RESTART_DELAYED, WAITS_FOR_SERVICE};
use swarm_proto::network::{Driver, is_ipv6};
use swarm_proto::task_state::is_terminal;
use swarm_proto::v1::rejection::Code;
use swarm_proto::v1::{
    EndpointMode, NetworkAttachment, NetworkAttachmentConfig, Reason, Rejection, Service, Task,
    TaskState, TaskStatus, VirtualIp,
};
use swarm_proto::{NetworkId, ServiceId, TaskId};

use super::Draft;
use crate::allocator::{Exhausted, Slot, Waiter};
use crate::migrations::old_rules;
use crate::ports::ingress_of;
use crate::rejection::reject;

impl Draft {
    pub(crate) fn release_address(&mut self, network: &str, address: &str) {
        self.state.ipam.release_address(network, address);
        self.freed.insert(network.to_owned());
    }

    /// Returns a network attachment without addresses.
    pub(crate) fn attachment(&self, network: &str) -> NetworkAttachment {
        NetworkAttachment {
            network_id: network.to_owned(),
            level: old_rules::attachment_level(&self.state, network),
            ..NetworkAttachment::default()
        }
    }

    /// Allocates one address for each IP version that the network uses. Takes the replica slot's
    /// static address if there is one, else the requested address, else any free address.
    fn take_addresses(
        &mut self,
        wanted: &NetworkAttachmentConfig,
        slot: Slot<&str>,
        has_waited: bool,
    ) -> Result<Vec<String>, Exhausted> {
        let (ipam, network) = (&mut self.state.ipam, wanted.target.as_str());
        let taken = ipam.families(network).iter().map(|&ipv6| {
            let requested = if ipv6 {
                &wanted.address6
            } else {
                &wanted.address
            };
            match wanted.slot_address(slot.1, ipv6) {
                Some(own) => ipam
                    .hold(network, own, slot)
                    .ok_or_else(|| Exhausted(network.into())),
                None if requested.is_empty() => ipam.take_address(network, ipv6, has_waited),
                None => ipam.take_exactly(network, requested),
            }
        });
        taken.collect()
    }

    /// Moves the reservations of static replica addresses from a service's old to its new version.
    pub(crate) fn hold_slot_addresses(
        &mut self,
        old: Option<&Service>,
        new: Option<&Service>,
    ) -> Result<(), Rejection> {
        for (network, address, _) in old.into_iter().flat_map(slot_addresses) {
            self.release_address(network, address);
        }
        for (network, address, slot) in new.into_iter().flat_map(slot_addresses) {
            if self.state.ipam.hold(network, address, slot).is_none() {
                return Err(self.address_unavailable(network, address));
            }
        }
        Ok(())
    }

    /// Allocates an address on each of the task's networks and makes the task PENDING. Changes
    /// nothing on error.
    pub(crate) fn allocate_task(
        &mut self,
        task: &mut Task,
        has_waited: bool,
    ) -> Result<(), Exhausted> {
        let mut attachments = Vec::new();
        let wanted = task.spec.as_ref().map_or(&[][..], |spec| &spec.networks);
        let service = self
            .state
            .service(&task.service_id)
            .filter(|_| !task.is_one_off());
        let ingress = service.and_then(|service| ingress_of(service));
        let ingress = ingress.map(|network| NetworkAttachmentConfig {
            target: network.to_owned(),
            ..NetworkAttachmentConfig::default()
        });
        let before = (!wanted.is_empty() || ingress.is_some()).then(|| self.state.ipam.clone());
        for (at, network) in wanted.iter().chain(&ingress).enumerate() {
            match self.take_addresses(network, (&task.service_id, task.slot), has_waited) {
                Ok(addresses) => attachments.push(NetworkAttachment {
                    addresses,
                    aliases: network.aliases.clone(),
                    ingress: at == wanted.len(),
                    ..self.attachment(&network.target)
                }),
                Err(exhausted) => {
                    if let Some(before) = before {
                        self.state.ipam = before;
                    }
                    return Err(exhausted);
                }
            }
        }
        task.networks = attachments;
        let status = task.status.get_or_insert_default();
        if status.state() == TaskState::New {
            // Keep the status reason if it reports a restart delay or a wait for another service.
            let reason = status.reason.take();
            let kept = [RESTART_DELAYED, WAITS_FOR_SERVICE];
            let reason = reason.filter(|reason| kept.contains(&reason.code.as_str()));
            *status = TaskStatus {
                timestamp: self.at,
                state: TaskState::Pending.into(),
                message: "pending task scheduling".into(),
                err: reason
                    .as_ref()
                    .map_or_else(String::new, |r| r.message.clone()),
                reason,
                ..TaskStatus::default()
            };
        }
        Ok(())
    }

    /// Rejects a task that requests an unavailable address. Such a task is not queued.
    pub(crate) fn check_wanted_addresses(&self, task: &Task) -> Result<(), Rejection> {
        let networks = task.spec.iter().flat_map(|spec| &spec.networks);
        for wanted in networks {
            for address in [&wanted.address, &wanted.address6] {
                if !address.is_empty()
                    && self.state.ipam.is_free(&wanted.target, address) != Some(true)
                {
                    return Err(self.address_unavailable(&wanted.target, address));
                }
            }
        }
        Ok(())
    }

    fn address_unavailable(&self, network: &str, address: &str) -> Rejection {
        let name = self
            .state
            .network(network)
            .map_or(network, |network| network.name());
        match self.state.ipam.is_free(network, address) {
            Some(_) => reject(
                Code::InUse,
                format!("address {address} of network {name} is in use"),
            ),
            None => reject(
                Code::Invalid,
                format!("address {address} is in no subnet of network {name}"),
            ),
        }
    }

    /// Queues the task for an address. It stays NEW, with the reason in its status.
    pub(crate) fn keep_waiting(&mut self, task: &mut Task, network: NetworkId) {
        let since = task.reason().and_then(|reason| reason.since);
        let reason = self.exhausted_reason(&network, since);
        let status = task.status.get_or_insert_default();
        status.err.clone_from(&reason.message);
        status.reason = Some(reason);
        let waiter = Waiter::Task(TaskId::from(&task.id));
        self.state.ipam.wait(waiter, network);
    }

    /// Allocates and releases virtual IPs to match the service's networks, keeping those that are
    /// still needed. Queues the service if a network is exhausted.
    pub(crate) fn allocate_vips(&mut self, service: &mut Service, has_waited: bool) {
        let is_overlay = |id: &&str| {
            self.state
                .network(id)
                .is_none_or(|network| network.kind() == Driver::Overlay)
        };
        let networks: Vec<String> = if uses_vips(service) {
            networks_of_service(service)
                .filter(is_overlay)
                .map(str::to_owned)
                .collect()
        } else {
            Vec::new()
        };
        let mut endpoint = service.endpoint.take().unwrap_or_default();
        let held = std::mem::take(&mut endpoint.virtual_ips);
        let (kept, obsolete): (Vec<_>, Vec<_>) = held
            .into_iter()
            .partition(|vip| networks.contains(&vip.network_id));
        for vip in obsolete {
            self.release_address(&vip.network_id, &vip.addr);
        }
        let mut missing = None;
        for network in networks {
            for &ipv6 in self.state.ipam.families(&network) {
                let is_it =
                    |vip: &&VirtualIp| vip.network_id == network && is_ipv6(&vip.addr) == ipv6;
                if let Some(vip) = kept.iter().find(is_it) {
                    endpoint.virtual_ips.push(vip.clone());
                    continue;
                }
                match self.state.ipam.take_address(&network, ipv6, has_waited) {
                    Ok(addr) => endpoint.virtual_ips.push(VirtualIp {
                        network_id: network.clone(),
                        addr,
                    }),
                    Err(Exhausted(network)) => missing = missing.or(Some(network)),
                }
            }
        }
        service.endpoint = Some(endpoint);
        let waiter = Waiter::Service(ServiceId::from(&service.id));
        match missing {
            Some(network) => {
                let since = service.reason.as_ref().and_then(|reason| reason.since);
                service.reason = Some(self.exhausted_reason(&network, since));
                self.state.ipam.wait(waiter, network);
            }
            None => {
                service.reason = None;
                self.state.ipam.stop_waiting(&waiter);
            }
        }
    }

    /// Assigns the addresses freed by this transaction to waiting tasks and services, in queue
    /// order.
    pub(crate) fn serve_waiters(&mut self) {
        while let Some(network) = self.freed.pop_first() {
            if self.delete_network_if_unused(&network) {
                continue;
            }
            while let Some(waiter) = self.state.ipam.first_waiting(&network).cloned() {
                let still_blocked = match &waiter {
                    Waiter::Task(id) => self.serve_task(id),
                    Waiter::Service(id) => self.serve_service(id),
                };
                if still_blocked.is_some_and(|blocked| *blocked == *network) {
                    break;
                }
            }
        }
    }

    /// Retries a task's allocation. Returns the network that is still exhausted, if any.
    fn serve_task(&mut self, id: &TaskId) -> Option<NetworkId> {
        let Some(old) = self.state.task(id).cloned() else {
            let waiter = Waiter::Task(id.clone());
            self.state.ipam.stop_waiting(&waiter);
            return None;
        };
        let mut new = (*old).clone();
        let blocked = match self.allocate_task(&mut new, true) {
            Ok(()) => {
                let waiter = Waiter::Task(id.clone());
                self.state.ipam.stop_waiting(&waiter);
                None
            }
            Err(Exhausted(network)) => {
                self.keep_waiting(&mut new, network.clone());
                Some(network)
            }
        };
        if new != *old {
            new.meta = self.updated_meta(&old.meta);
            self.put(new);
        }
        blocked
    }

    fn serve_service(&mut self, id: &ServiceId) -> Option<NetworkId> {
        let waiter = Waiter::Service(id.clone());
        let Some(old) = self.state.service(id).cloned() else {
            self.state.ipam.stop_waiting(&waiter);
            return None;
        };
        let mut new = (*old).clone();
        self.allocate_vips(&mut new, true);
        if new != *old {
            new.meta = self.updated_meta(&old.meta);
            self.put(new);
        }
        let blocked = self.state.ipam.waits_for(&waiter);
        blocked.cloned()
    }

    pub(crate) fn exhausted_message(&self, network: &NetworkId) -> String {
        let name = self
            .state
            .network(network)
            .map_or("", |network| network.name());
        format!("no free address on network {name}; remove tasks or use a larger subnet")
    }

    fn exhausted_reason(&self, network: &NetworkId, since: Option<Timestamp>) -> Reason {
        Reason {
            code: "address-pool-exhausted".into(),
            object: Blocker::Network(network).to_string(),
            message: self.exhausted_message(network),
            since: since.or(self.at),
            diagnosis: None,
        }
    }
}

/// Returns whether the task has no addresses yet and may still run.
pub(crate) fn wants_addresses(task: &Task) -> bool {
    task.networks.is_empty()
        && !is_terminal(task.state())
        && task.desired_state <= TaskState::Running as i32
}

/// Returns the IDs of the networks in the service's task spec.
pub(crate) fn networks_of_service(service: &Service) -> impl Iterator<Item = &str> {
    let task = service.task_spec();
    let networks = task.into_iter().flat_map(|task| task.networks.iter());
    networks.map(|network| network.target.as_str())
}

/// Returns the static addresses of a service's slots as (network, address, slot).
pub(crate) fn slot_addresses(service: &Service) -> impl Iterator<Item = (&str, &str, Slot<&str>)> {
    let task = service.task_spec();
    task.into_iter()
        .flat_map(|task| &task.networks)
        .flat_map(move |network| {
            let addresses = network.slot_addresses();
            addresses.map(move |(slot, address)| {
                (
                    network.target.as_str(),
                    address,
                    (service.id.as_str(), slot),
                )
            })
        })
}

fn uses_vips(service: &Service) -> bool {
    let endpoint = service
        .endpoint
        .as_ref()
        .and_then(|endpoint| endpoint.spec.as_ref());
    endpoint.is_none_or(|spec| spec.mode() == EndpointMode::Vip)
}
