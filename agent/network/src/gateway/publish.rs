//! Publishes and unpublishes the host-mode ports of sandboxes.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;

use swarm_sys::owner::Owner;

use super::host_port::{Binding, PublishedPort, Target, encode_target, key};
use crate::error::{NetworkError, failed_to};
use crate::host::Host;
use crate::host::family::Family;
use crate::host::netlink::ignore_gone;
use crate::host::nft::{Batch, Value};
use crate::host::ports::program_at;
use crate::naming::is_standalone;
use crate::proxy::{Proxy, ProxyPort, Publisher, ipv4_side};

/// Maximum number of attempts to find a port number that is free in both address families.
const ATTEMPTS_MAX: usize = 10;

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

    /// Retries binding each socket that a published port lacks. Returns one message for each port
    /// that stays closed to IPv6 clients.
    pub fn reserve_missing(&mut self, host: &Host, proxy: &Proxy) -> Vec<String> {
        let mut problems = Vec::new();
        for (owner, bindings) in &mut self.bindings {
            let publisher = publisher(owner);
            for binding in bindings {
                let port = (binding.protocol, binding.host_port);
                if binding.holder.is_none()
                    && let Ok((holder, _)) = proxy.reserve(host, publisher, port, binding.at)
                {
                    binding.holder = holder;
                }
                if let Some(port) = binding.proxy_port() {
                    let opened = proxy.open(publisher, port);
                    binding.is_proxied = opened.is_ok();
                    problems.extend(opened.err().and_then(|error| port.problem(host, &error)));
                }
            }
        }
        problems
    }

    /// Closes the IPv6 proxy's ports of `publisher` that belong to no binding.
    pub fn release_unused(&self, proxy: &Proxy, publisher: Publisher) {
        let owners = self
            .bindings
            .iter()
            .filter(|(owner, _)| self::publisher(owner) == publisher);
        let bindings = owners.flat_map(|(_, bindings)| bindings);
        let used: BTreeSet<ProxyPort> = bindings.filter_map(Binding::proxy_port).collect();
        proxy.retain(publisher, |port| used.contains(port));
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
        proxy: &Proxy,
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
                    (*found == key(ipv4_side(at), port.protocol, number)
                        && *value == encode_target(to)
                        && (port.published == 0 || port.published == number))
                        .then_some(number)
                })
                .find(|found| {
                    !bindings
                        .iter()
                        .any(|b| b.excludes(port.protocol, *found, at))
                });
            // If the rules are gone, fall back to the port in the spec.
            let host_port = found.unwrap_or(port.published);
            let held = match host_port {
                0 => continue,
                _ => proxy.reserve(host, publisher(owner), (port.protocol, host_port), at),
            };
            // If another process has bound the port, keep the binding only if its DNAT rule exists.
            if held.is_err() && found.is_none() {
                continue;
            }
            let mut binding = Binding {
                protocol: port.protocol,
                at,
                host_port,
                target: to,
                holder: held.ok().and_then(|(holder, _)| holder),
                dual_stack: port.dual_stack,
                is_proxied: false,
            };
            let opened = binding
                .proxy_port()
                .map(|port| proxy.open(publisher(owner), port));
            binding.is_proxied = matches!(opened, Some(Ok(_)));
            bindings.push(binding);
        }
    }

    /// Publishes all of a sandbox's ports or none, and returns the host port numbers in order.
    /// Changes nothing if exactly these ports are already published.
    pub fn publish(
        &mut self,
        host: &Host,
        proxy: &Proxy,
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
        self.unpublish(host, proxy, owner)?;
        let bindings = self
            .bind_all(host, proxy, owner, target, ports)
            .inspect_err(|_| {
                self.release_unused(proxy, publisher(owner));
            })?;
        self.bindings.insert(owner.clone(), bindings);
        Ok(self.bound(owner))
    }

    /// Reserves the ports and adds their DNAT rules.
    fn bind_all(
        &self,
        host: &Host,
        proxy: &Proxy,
        owner: &Owner,
        target: Target,
        ports: &[PublishedPort],
    ) -> Result<Vec<Binding>, NetworkError> {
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
            let binding =
                bind(host, proxy, publisher(owner), port, target).map_err(|error| {
                    match (error.raw_os_error(), at) {
                        (Some(libc::EADDRINUSE), _) => taken(),
                        (Some(libc::EADDRNOTAVAIL), Some(at)) => NetworkError::NoHostAddress(at),
                        _ => failed_to("bind a published port")(error),
                    }
                })?;
            bindings.push(binding);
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
        Ok(bindings)
    }

    /// Unpublishes all ports of a sandbox.
    pub fn unpublish(
        &mut self,
        host: &Host,
        proxy: &Proxy,
        owner: &Owner,
    ) -> Result<(), NetworkError> {
        let bindings @ [first, ..] = self.of(owner) else {
            self.bindings.remove(owner);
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
        self.release_unused(proxy, publisher(owner));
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

fn publisher(owner: &Owner) -> Publisher {
    if is_standalone(owner) {
        Publisher::Standalone
    } else {
        Publisher::Task
    }
}

/// Reserves a port in each address family that it needs and that the host has.
///
/// If only the IPv6 side of a dual-stack port is taken, another number is tried for a dynamic port.
/// Otherwise a standalone container fails, as in Docker, and a task is published on IPv4 until the
/// repair loop gets the IPv6 side.
fn bind(
    host: &Host,
    proxy: &Proxy,
    publisher: Publisher,
    port: &PublishedPort,
    target: Target,
) -> io::Result<Binding> {
    let at = port.host_address(target.published_at);
    // Rejected numbers stay reserved meanwhile, so that the kernel does not offer them again.
    let mut rejected = Vec::new();
    loop {
        let (holder, host_port) =
            proxy.reserve(host, publisher, (port.protocol, port.published), at)?;
        let mut binding = Binding {
            protocol: port.protocol,
            at,
            host_port,
            target: (target.addr, port.target),
            holder,
            dual_stack: port.dual_stack,
            is_proxied: false,
        };
        match binding.proxy_port().map(|port| proxy.open(publisher, port)) {
            Some(Err(error)) if error.raw_os_error() == Some(libc::EADDRINUSE) => {
                if port.published == 0 && rejected.len() < ATTEMPTS_MAX {
                    rejected.push(binding);
                    continue;
                }
                if publisher == Publisher::Standalone {
                    return Err(error);
                }
            }
            opened => binding.is_proxied = matches!(opened, Some(Ok(_))),
        }
        return Ok(binding);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::DataplaneConfig;

    #[test]
    fn a_sandbox_without_ports_is_forgotten_too() {
        let dir = tempfile::tempdir().unwrap();
        let config = DataplaneConfig::new(dir.path().to_owned(), "unused".into());
        let (host, proxy) = (Host::open(None).unwrap(), Proxy::new(&config));
        let (mut ports, owner) = (HostPorts::default(), Owner::Task("t".into()));
        let target = Target {
            addr: [172, 18, 0, 2].into(),
            published_at: None,
        };
        ports.adopt(&host, &proxy, &[], &owner, target, &[]);
        ports.unpublish(&host, &proxy, &owner).unwrap();
        assert!(ports.bindings.is_empty());
    }
}
