//! Reserves the node's ingress ports, and opens their IPv6 side in the proxy.

use std::collections::{BTreeMap, BTreeSet};
use std::os::fd::OwnedFd;

use super::plan::{Plan, Port};
use crate::error::{NetworkError, failed_to};
use crate::host::Host;
use crate::host::ports::program_at;
use crate::proxy::{Proxy, Publisher};

/// The ingress ports that this node has bound.
#[derive(Debug, Default)]
pub struct Reservations {
    /// The reserved ports, each with its socket unless the proxy has it or it is still missing.
    pub held: BTreeMap<Port, Option<OwnedFd>>,
    /// One message for each port that is not open, or not on IPv6.
    pub problems: Vec<String>,
}

impl Reservations {
    /// Binds the ports of `plan` and releases the others. Returns whether `held` has changed.
    pub fn sync(&mut self, host: &Host, proxy: &Proxy, plan: &Plan) -> Result<bool, NetworkError> {
        let before: BTreeSet<Port> = self.held.keys().copied().collect();
        // Release first, because a new port may overlap an old one.
        self.held.retain(|port, _| plan.ports.contains_key(port));
        let wanted: BTreeSet<_> = plan.proxied.values().collect();
        proxy.retain(Publisher::Ingress, |port| wanted.contains(port));
        self.problems.clear();
        for port in plan.ports.keys() {
            if !matches!(self.held.get(port), Some(Some(_))) {
                self.reserve(host, proxy, plan, *port)?;
            }
        }
        for (port, proxied) in &plan.proxied {
            if !self.held.contains_key(port) {
                // The proxy would relay to the program that has taken the IPv4 port.
                proxy.retain(Publisher::Ingress, |other| other != proxied);
            } else if let Err(error) = proxy.open(Publisher::Ingress, *proxied) {
                self.problems.extend(proxied.problem(host, &error));
            }
        }
        Ok(!before.iter().eq(self.held.keys()))
    }

    fn reserve(
        &mut self,
        host: &Host,
        proxy: &Proxy,
        plan: &Plan,
        port: Port,
    ) -> Result<(), NetworkError> {
        self.held.remove(&port);
        match proxy.reserve(
            host,
            Publisher::Ingress,
            (port.protocol, port.number),
            port.at,
        ) {
            Ok((holder, _)) => drop(self.held.insert(port, holder)),
            Err(error) if error.raw_os_error() == Some(libc::EADDRINUSE) => {
                self.problems.push(in_use(host, plan, port));
            }
            // The host does not have the port's IP address at the moment, so skip the port.
            Err(error) if error.raw_os_error() == Some(libc::EADDRNOTAVAIL) => {}
            Err(error) => return Err(failed_to("bind a published port")(error)),
        }
        Ok(())
    }
}

/// Returns the message for a port that another process uses.
fn in_use(host: &Host, plan: &Plan, port: Port) -> String {
    let program = host.run(|| program_at(port.protocol, port.number));
    let program = program.ok().flatten();
    let protocol = match i32::from(port.protocol) {
        libc::IPPROTO_UDP => "udp",
        _ => "tcp",
    };
    format!(
        "port {}/{protocol} of service {} is not open on this node: in use by {}",
        port.number,
        plan.names.get(&port).map_or("", String::as_str),
        program.as_deref().unwrap_or("another program")
    )
}
