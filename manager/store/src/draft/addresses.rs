//! Who gets an address when there is one, and who waits.

use prost_types::Timestamp;
use swarm_proto::defaults::{RESTART_DELAYED, WAITS_FOR_SERVICE};
use swarm_proto::level;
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
use crate::kinds::ingress_of;
use crate::rejection::refuse;

impl Draft {
    pub(crate) fn give_back(&mut self, network: &str, address: &str) {
        self.state.ipam.give_address(network, address);
        self.freed.insert(network.to_owned());
    }

    /// A place on a network, without addresses yet.
    pub(crate) fn attachment(&self, network: &str) -> NetworkAttachment {
        NetworkAttachment {
            network_id: network.to_owned(),
            level: self
                .state
                .network(network)
                .map_or(0, |network| level::to_join(network)),
            ..NetworkAttachment::default()
        }
    }

    /// An address of each family that the network has: the slot's own, the one that is asked for, or any.
    fn take_addresses(
        &mut self,
        wanted: &NetworkAttachmentConfig,
        slot: Slot<&str>,
        late: bool,
    ) -> Result<Vec<String>, Exhausted> {
        let (ipam, network) = (&mut self.state.ipam, wanted.target.as_str());
        let taken = ipam.families(network).iter().map(|&ipv6| {
            let asked = if ipv6 {
                &wanted.address6
            } else {
                &wanted.address
            };
            match wanted.slot_address(slot.1, ipv6) {
                Some(own) => ipam
                    .hold(network, own, slot)
                    .ok_or_else(|| Exhausted(network.into())),
                None if asked.is_empty() => ipam.take_address(network, ipv6, late),
                None => ipam.take_exactly(network, asked),
            }
        });
        taken.collect()
    }

    /// Makes a service hold the addresses of its slots, instead of those that it held before.
    pub(crate) fn hold_slot_addresses(
        &mut self,
        old: Option<&Service>,
        new: Option<&Service>,
    ) -> Result<(), Rejection> {
        for (network, address, _) in old.into_iter().flat_map(slot_addresses) {
            self.give_back(network, address);
        }
        for (network, address, slot) in new.into_iter().flat_map(slot_addresses) {
            if self.state.ipam.hold(network, address, slot).is_none() {
                return Err(self.not_to_be_had(network, address));
            }
        }
        Ok(())
    }

    /// Gives the task an address on each of its networks and makes it PENDING,
    /// or changes nothing.
    pub(crate) fn allocate_task(&mut self, task: &mut Task, late: bool) -> Result<(), Exhausted> {
        let mut attachments = Vec::new();
        let wanted = task.spec.as_ref().map_or(&[][..], |spec| &spec.networks);
        let service = self.state.service(&task.service_id);
        let ingress = service.and_then(|service| ingress_of(service));
        let ingress = ingress.map(|network| NetworkAttachmentConfig {
            target: network.to_owned(),
            ..NetworkAttachmentConfig::default()
        });
        let before = (!wanted.is_empty() || ingress.is_some()).then(|| self.state.ipam.clone());
        for (at, network) in wanted.iter().chain(&ingress).enumerate() {
            match self.take_addresses(network, (&task.service_id, task.slot), late) {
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
            // It may wait for its time, too.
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

    /// Refuses an address of choice that is not to be had: nobody waits for it.
    pub(crate) fn check_wanted_addresses(&self, task: &Task) -> Result<(), Rejection> {
        let networks = task.spec.iter().flat_map(|spec| &spec.networks);
        for wanted in networks {
            for address in [&wanted.address, &wanted.address6] {
                if !address.is_empty()
                    && self.state.ipam.is_free(&wanted.target, address) != Some(true)
                {
                    return Err(self.not_to_be_had(&wanted.target, address));
                }
            }
        }
        Ok(())
    }

    fn not_to_be_had(&self, network: &str, address: &str) -> Rejection {
        let name = self
            .state
            .network(network)
            .map_or(network, |network| network.name());
        match self.state.ipam.is_free(network, address) {
            Some(_) => refuse(
                Code::InUse,
                format!("address {address} of network {name} is in use"),
            ),
            None => refuse(
                Code::Invalid,
                format!("address {address} is in no subnet of network {name}"),
            ),
        }
    }

    /// The task stays NEW and says why.
    pub(crate) fn keep_waiting(&mut self, task: &mut Task, network: NetworkId) {
        let since = task
            .status
            .as_ref()
            .and_then(|status| status.reason.as_ref()?.since);
        let reason = self.exhausted_reason(&network, since);
        let status = task.status.get_or_insert_default();
        status.err.clone_from(&reason.message);
        status.reason = Some(reason);
        let waiter = Waiter::Task(TaskId::from(&task.id));
        self.state.ipam.wait(waiter, network);
    }

    /// Makes the service's virtual addresses fit its networks: those it still
    /// needs stay as they are. What cannot be had now is waited for.
    pub(crate) fn allocate_vips(&mut self, service: &mut Service, late: bool) {
        let is_overlay = |id: &&str| {
            self.state
                .network(id)
                .is_none_or(|network| network.kind() == Driver::Overlay)
        };
        let networks: Vec<String> = match uses_vips(service) {
            true => networks_of_service(service)
                .filter(is_overlay)
                .map(str::to_owned)
                .collect(),
            false => Vec::new(),
        };
        let mut endpoint = service.endpoint.take().unwrap_or_default();
        let held = std::mem::take(&mut endpoint.virtual_ips);
        let (kept, obsolete): (Vec<_>, Vec<_>) = held
            .into_iter()
            .partition(|vip| networks.contains(&vip.network_id));
        for vip in obsolete {
            self.give_back(&vip.network_id, &vip.addr);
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
                match self.state.ipam.take_address(&network, ipv6, late) {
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

    /// Gives the addresses that this transaction has freed to those who wait
    /// for them, in the order of their turns.
    pub(crate) fn serve_waiters(&mut self) {
        while let Some(network) = self.freed.pop_first() {
            if self.forget_network_if_over(&network) {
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

    /// Tries again. Returns the network that still has no address for it.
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
        let name = (self.state.network(network)).map_or("", |network| network.name());
        format!("no free address on network {name}; remove tasks or use a larger subnet")
    }

    fn exhausted_reason(&self, network: &NetworkId, since: Option<Timestamp>) -> Reason {
        Reason {
            code: "address-pool-exhausted".into(),
            object: format!("network {network}"),
            message: self.exhausted_message(network),
            since: since.or(self.at),
        }
    }
}

/// Nobody has given it addresses yet, and it may still run.
pub(crate) fn wants_addresses(task: &Task) -> bool {
    task.networks.is_empty()
        && !is_terminal(task.state())
        && task.desired_state <= TaskState::Running as i32
}

/// IDs of the networks that the service's tasks are to be on.
pub(crate) fn networks_of_service(service: &Service) -> impl Iterator<Item = &str> {
    let task = service.spec.as_ref().and_then(|spec| spec.task.as_ref());
    let networks = task.into_iter().flat_map(|task| task.networks.iter());
    networks.map(|network| network.target.as_str())
}

/// The addresses that a service's slots have for themselves: network, address, slot.
pub(crate) fn slot_addresses(service: &Service) -> impl Iterator<Item = (&str, &str, Slot<&str>)> {
    let task = service.spec.as_ref().and_then(|spec| spec.task.as_ref());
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
