//! Publishes and unpublishes the host-mode ports of sandboxes.

use std::collections::BTreeMap;
use std::net::IpAddr;

use swarm_sys::owner::Owner;

use super::host_port::{Binding, PublishedPort, Target, encode_target, key};
use crate::error::{NetworkError, failed_to};
use crate::host::Host;
use crate::host::family::Family;
use crate::host::netlink::ignore_gone;
use crate::host::nft::{Batch, Value};
use crate::host::ports::{program_at, reserve};

/// An nftables map element, with the name of its map.
pub type Element = (&'static str, (Vec<u8>, Value));

/// The host-mode ports that are published on this host.
#[derive(Debug, Default)]
pub struct HostPorts {
    bindings: BTreeMap<Owner, Vec<Binding>>,
    /// Ports published before `swarmd` restarted, whose tasks it has not taken over yet.
    unclaimed: Vec<Element>,
}

impl HostPorts {
    /// Returns a sandbox's bindings.
    pub fn of(&self, owner: &Owner) -> &[Binding] {
        self.bindings.get(owner).map_or(&[], Vec::as_slice)
    }

    /// Returns the map elements of all published ports.
    pub fn elements(&self) -> impl Iterator<Item = Element> {
        let bound = self.bindings.values().flatten().map(Binding::element);
        bound.chain(self.unclaimed.iter().cloned())
    }

    /// Keeps ports from before a `swarmd` restart published until their tasks are taken over.
    pub fn keep_unclaimed(&mut self, elements: Vec<Element>) {
        self.unclaimed.extend(elements);
    }

    pub fn drop_unclaimed(&mut self) {
        self.unclaimed.clear();
    }

    /// Retries binding a socket to each published port that has none, to reserve that port.
    pub fn reserve_missing(&mut self, host: &Host) {
        let without = self.bindings.values_mut().flatten();
        for binding in without.filter(|binding| binding.holder.is_none()) {
            if let Ok((holder, _)) = reserve(host, binding.protocol, binding.host_port, binding.at)
            {
                binding.holder = holder;
            }
        }
    }

    /// Returns a sandbox's bound host ports, in the order of its spec.
    pub fn bound(&self, owner: &Owner) -> Vec<u16> {
        self.of(owner)
            .iter()
            .map(|binding| binding.host_port)
            .collect()
    }

    /// Rebuilds a sandbox's port bindings from the kernel's map elements (`known`).
    pub fn adopt(
        &mut self,
        host: &Host,
        known: &[(Vec<u8>, Vec<u8>)],
        owner: &Owner,
        target: Target,
        ports: &[PublishedPort],
    ) {
        let bindings = self.bindings.entry(owner.clone()).or_default();
        for port in ports {
            let at = port.host_address(target.published_at);
            let to = (target.addr, port.target);
            let found = known
                .iter()
                .filter_map(|(found, value)| {
                    let number = found.get(found.len().checked_sub(4)?..)?;
                    let number = u16::from_be_bytes(number.get(..2)?.try_into().ok()?);
                    (*found == key(at, port.protocol, number)
                        && *value == encode_target(to)
                        && (port.published == 0 || port.published == number))
                        .then_some(number)
                })
                .find(|found| !bindings.iter().any(|b| b.host_port == *found));
            // If the rules are gone, fall back to the port in the spec.
            let host_port = found.unwrap_or(port.published);
            let held = match host_port {
                0 => continue,
                _ => reserve(host, port.protocol, host_port, at),
            };
            // If another process has bound the port, keep the binding only if its DNAT rule exists.
            if held.is_err() && found.is_none() {
                continue;
            }
            bindings.push(Binding {
                protocol: port.protocol,
                at,
                host_port,
                target: to,
                holder: held.ok().and_then(|(holder, _)| holder),
            });
        }
    }

    /// Publishes all of a sandbox's ports or none, and returns the host port numbers in order.
    /// Changes nothing if exactly these ports are already published.
    pub fn publish(
        &mut self,
        host: &Host,
        owner: &Owner,
        target: Target,
        ports: &[PublishedPort],
    ) -> Result<Vec<u16>, NetworkError> {
        if let Some(bindings) = self.bindings.get(owner)
            && bindings.len() == ports.len()
            && bindings.iter().zip(ports).all(|(binding, port)| {
                binding.serves(port, target.addr, port.host_address(target.published_at))
            })
        {
            return Ok(self.bound(owner));
        }
        self.unpublish(host, owner)?;
        let mut bindings: Vec<Binding> = Vec::new();
        for port in ports {
            let at = port.host_address(target.published_at);
            let taken = || {
                let program = host.run(|| program_at(port.protocol, port.published));
                NetworkError::PortTaken {
                    port: u32::from(port.published),
                    program: program.ok().flatten().unwrap_or_default(),
                }
            };
            // Check our own published ports too: `reserve` cannot detect those without a socket.
            let mut ours = self.bindings.values().flatten().chain(&bindings);
            if port.published != 0 && ours.any(|b| b.excludes(port.protocol, port.published, at)) {
                return Err(taken());
            }
            let held = reserve(host, port.protocol, port.published, at);
            let (holder, host_port) = held.map_err(|error| match (error.raw_os_error(), at) {
                (Some(libc::EADDRINUSE), _) => taken(),
                (Some(libc::EADDRNOTAVAIL), Some(at)) => NetworkError::Invalid(format!(
                    "cannot publish a port on {at}: this host has no such address"
                )),
                _ => failed_to("bind a published port")(error),
            })?;
            bindings.push(Binding {
                protocol: port.protocol,
                at,
                host_port,
                target: (target.addr, port.target),
                holder,
            });
        }
        let mut batch = Batch::new(Family::of(target.addr));
        for (map, element) in bindings.iter().map(Binding::element) {
            batch.add_elements(map, &[element]);
        }
        host.nft
            .commit(batch)
            .map_err(failed_to("publish a port"))?;
        let opened = bindings.iter().map(|binding| binding.host_port).collect();
        host.nft.delete_udp_flows(&opened).map_err(failed_to(
            "delete the conntrack entries of a published port",
        ))?;
        self.bindings.insert(owner.clone(), bindings);
        Ok(self.bound(owner))
    }

    /// Unpublishes all ports of a sandbox.
    pub fn unpublish(&mut self, host: &Host, owner: &Owner) -> Result<(), NetworkError> {
        let bindings @ [first, ..] = self.of(owner) else {
            return Ok(());
        };
        let mut batch = Batch::new(Family::of(first.target.0));
        for (map, element) in bindings.iter().map(Binding::element) {
            batch.remove_elements(map, &[element]);
        }
        ignore_gone(host.nft.commit(batch)).map_err(failed_to("unpublish a port"))?;
        // Delete UDP conntrack entries, or an active flow would keep going to the removed sandbox
        // after another sandbox publishes the port.
        let udp: Vec<IpAddr> = bindings
            .iter()
            .filter(|binding| i32::from(binding.protocol) == libc::IPPROTO_UDP)
            .map(|binding| binding.target.0)
            .collect();
        self.bindings.remove(owner);
        if udp.is_empty() {
            return Ok(());
        }
        host.nft
            .delete_connections(|protocol, _, reply_source| {
                i32::from(protocol) == libc::IPPROTO_UDP && udp.contains(&reply_source)
            })
            .map_err(failed_to(
                "delete the conntrack entries of a published port",
            ))
    }
}
