//! Which paths between machines are tested, and what their results require of the user. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use swarm_proto::address::is_public;
use swarm_proto::routes;

/// A program that manages a machine's firewall.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Deserialize)]
pub enum Firewall {
    Ufw,
    Firewalld,
}

/// A new machine or a member of the cluster.
#[derive(Clone, Debug)]
pub struct Host {
    pub name: String,
    /// The address that it advertises, or will.
    pub address: IpAddr,
    /// Its address for overlay traffic, if that is another.
    pub data_address: Option<IpAddr>,
    /// The addresses on its interfaces.
    pub local: Vec<IpAddr>,
    /// The port of the control plane, if it is a manager or may become one.
    pub api_port: Option<u16>,
    pub is_new: bool,
    /// Whether a probe runs on it.
    pub is_probed: bool,
    pub firewall: Option<Firewall>,
}

/// What a port is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Purpose {
    Control,
    Overlay,
    EncryptedOverlay,
    Routes,
}

impl Purpose {
    /// Returns whether the protocol is UDP, and not TCP.
    pub fn is_udp(self) -> bool {
        matches!(self, Self::Overlay | Self::EncryptedOverlay)
    }
}

/// One port in one direction between two hosts, which are given by index.
#[derive(Clone, Debug)]
pub struct Path {
    pub from: usize,
    pub to: usize,
    pub purpose: Purpose,
    pub port: u16,
    pub is_open: bool,
    /// The source address that the receiver has seen.
    pub source: Option<IpAddr>,
}

/// Returns the paths that involve a new machine, and whose result can be observed.
pub fn plan(hosts: &[Host], data_port: u16) -> Vec<Path> {
    let mut paths = Vec::new();
    for (from, sender) in hosts.iter().enumerate().filter(|(_, it)| it.is_probed) {
        for (to, receiver) in hosts.iter().enumerate() {
            if from == to || !(sender.is_new || receiver.is_new) {
                continue;
            }
            let api_port = receiver
                .api_port
                .filter(|_| receiver.is_probed || !receiver.is_new);
            let mut ports = Vec::from_iter(api_port.map(|port| (Purpose::Control, port)));
            if receiver.is_probed {
                ports.push((Purpose::Overlay, data_port));
                ports.push((Purpose::EncryptedOverlay, data_port.saturating_add(1)));
            }
            if receiver.is_probed && receiver.is_new {
                ports.extend(routes::PORTS.map(|port| (Purpose::Routes, port)));
            }
            paths.extend(ports.into_iter().map(|(purpose, port)| Path {
                from,
                to,
                purpose,
                port,
                is_open: false,
                source: None,
            }));
        }
    }
    paths
}

/// The result of the port test.
#[derive(Debug, Default)]
pub struct Survey {
    pub hosts: Vec<Host>,
    pub paths: Vec<Path>,
}

impl Survey {
    fn between(&self, from: usize, to: usize) -> impl Iterator<Item = &Path> {
        self.paths
            .iter()
            .filter(move |path| (path.from, path.to) == (from, to))
    }

    /// Returns the address from which `to` gets the packets of `from`; `None` if it is a router's.
    fn source(&self, from: usize, to: usize) -> Option<IpAddr> {
        let sender = &self.hosts[from];
        match self.between(from, to).find_map(|path| path.source) {
            Some(seen) => (seen == sender.address || sender.local.contains(&seen)).then_some(seen),
            None => (is_public(sender.address) || !is_public(self.hosts[to].address))
                .then_some(sender.address),
        }
    }

    /// Returns whether a host reaches another one through NAT, which does not reach it in turn.
    pub fn is_behind_nat(&self, host: usize) -> bool {
        // A connection to a new machine's private address may have reached another machine.
        let has_arrived =
            |path: &Path| path.source.is_some() || (path.is_open && !self.hosts[host].is_new);
        let is_reached_by = |peer: usize| self.between(peer, host).any(has_arrived);
        let peers = || self.hosts.iter().enumerate();
        // The public peers with a probe stand in for those without one.
        let is_routed = peers().any(|(peer, it)| is_public(it.address) && is_reached_by(peer));
        peers().any(|(peer, it)| {
            self.source(host, peer).is_none()
                && self.between(host, peer).next().is_some()
                && !is_reached_by(peer)
                && (it.is_probed || !is_routed)
        })
    }

    /// Returns a message about the closed ports that the cluster needs, with the commands that open
    /// them. `managers` has the names of the new machines that become managers.
    pub fn problems(&self, managers: &[String], is_encrypted: bool) -> Vec<String> {
        let is_behind_nat = Vec::from_iter((0..self.hosts.len()).map(|it| self.is_behind_nat(it)));
        let mut lines = Vec::new();
        for (to, host) in self.hosts.iter().enumerate() {
            let is_manager =
                host.api_port.is_some() && (!host.is_new || managers.contains(&host.name));
            if is_behind_nat[to] {
                if is_manager {
                    lines.push(format!("{}: it is behind NAT, but all nodes must reach a manager: make it a worker, or forward its ports and advertise the public address with --advertise-addr", host.name));
                }
                continue;
            }
            lines.extend(self.closed(to, |path| match path.purpose {
                Purpose::Control => is_manager,
                Purpose::Overlay => !is_encrypted && !is_behind_nat[path.from],
                Purpose::EncryptedOverlay => is_encrypted,
                Purpose::Routes => false,
            }));
        }
        lines
    }

    /// Describes the closed paths to a host that pass `is_needed`, and how to open them.
    fn closed(&self, to: usize, is_needed: impl Fn(&Path) -> bool) -> Vec<String> {
        let (host, mut lines) = (&self.hosts[to], Vec::new());
        let mut closed: BTreeMap<_, BTreeSet<usize>> = BTreeMap::new();
        for path in &self.paths {
            if path.to == to && !path.is_open && is_needed(path) {
                let protocol = if path.purpose.is_udp() { "udp" } else { "tcp" };
                closed
                    .entry((protocol, path.port))
                    .or_default()
                    .insert(path.from);
            }
        }
        let mut rules = Vec::new();
        for ((protocol, port), mut peers) in closed {
            let names = Vec::from_iter(peers.iter().map(|it| self.hosts[*it].name.as_str()));
            lines.push(format!(
                "{}: {} port {port} of {} is not reachable from {}",
                host.name,
                protocol.to_uppercase(),
                host.address,
                names.join(", ")
            ));
            // The nodes that could not be tested need the port too.
            peers.extend(
                (0..self.hosts.len()).filter(|it| host.is_new && !self.hosts[*it].is_probed),
            );
            let sources = BTreeSet::from_iter(peers.iter().map(|it| self.source(*it, to)));
            // A router's address may change, so its rule allows all sources.
            if sources.contains(&None) {
                rules.push((protocol, port, None))
            } else {
                rules.extend(sources.into_iter().map(|it| (protocol, port, it)))
            }
        }
        lines.extend(remedy(host, &rules));
        lines
    }

    /// Returns a message about the closed ports that only encrypted networks or routes need.
    pub fn warnings(&self, is_encrypted: bool) -> Vec<String> {
        let mut lines = Vec::new();
        for (to, host) in self.hosts.iter().enumerate() {
            if self.is_behind_nat(to) {
                continue;
            }
            let mut closed = self.closed(to, |it| {
                !is_encrypted && it.purpose == Purpose::EncryptedOverlay
            });
            if let Some(first) = closed.first_mut() {
                *first = format!("WARNING: {first}, which encrypted networks need");
            }
            lines.extend(closed);
            let mut rules = Vec::new();
            for port in routes::PORTS {
                let paths = self
                    .paths
                    .iter()
                    .filter(|it| (it.to, it.purpose, it.port) == (to, Purpose::Routes, port));
                if paths.map(|it| it.is_open).max() == Some(false) {
                    lines.push(format!("WARNING: {}: TCP port {port} is not reachable, which HTTPS routes on this node need", host.name));
                    rules.push(("tcp", port, None));
                }
            }
            lines.extend(remedy(host, &rules));
        }
        lines
    }
}

/// Returns the lines that say how to allow each protocol and port from its source, or from all.
fn remedy(host: &Host, rules: &[(&str, u16, Option<IpAddr>)]) -> Vec<String> {
    if rules.is_empty() {
        return Vec::new();
    }
    let name = &host.name;
    let Some(firewall) = host.firewall else {
        return vec![if host.is_probed {
            format!(
                "  Neither ufw nor firewalld is active on {name}: check your provider's firewall or security group, and the nftables rules of the machines"
            )
        } else {
            format!(
                "  Check the firewall of {name} and that of your provider; list the machine too, to get the commands"
            )
        }];
    };
    let mut lines = vec![format!("  Run as root on {name}:")];
    lines.extend(rules.iter().map(|(protocol, port, source)| match (firewall, source) {
        (Firewall::Ufw, None) => format!("    ufw allow {port}/{protocol}"),
        (Firewall::Ufw, Some(source)) => format!("    ufw allow from {source} to any port {port} proto {protocol}"),
        (Firewall::Firewalld, None) => format!("    firewall-cmd --permanent --add-port={port}/{protocol}"),
        (Firewall::Firewalld, Some(source)) => {
            let family = if source.is_ipv4() { "ipv4" } else { "ipv6" };
            format!("    firewall-cmd --permanent --add-rich-rule='rule family={family} source address={source} port port={port} protocol={protocol} accept'")
        }
    }));
    if firewall == Firewall::Firewalld {
        lines.push("    firewall-cmd --reload".to_owned());
    }
    lines
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Tests the new machines h0 and h1. `seen` returns the source of a path that is open.
    fn survey(addresses: [&str; 2], seen: impl Fn(&Path) -> Option<&'static str>) -> Survey {
        let hosts = Vec::from_iter(addresses.iter().enumerate().map(|(index, address)| Host {
            name: format!("h{index}"),
            address: address.parse().unwrap(),
            data_address: None,
            local: Vec::new(),
            api_port: Some(2377),
            is_new: true,
            is_probed: true,
            firewall: Some([Firewall::Ufw, Firewall::Firewalld][index]),
        }));
        let mut paths = plan(&hosts, 4789);
        for path in &mut paths {
            path.source = seen(path).map(|it| it.parse().unwrap());
            path.is_open = path.source.is_some();
        }
        Survey { hosts, paths }
    }

    #[test]
    fn only_the_missing_rules_are_printed() {
        let addresses = ["10.0.0.1", "10.0.0.2"];
        let mut found = survey(addresses, |it| {
            (it.port == 4790).then_some(addresses[it.from])
        });
        let managers = ["h0".to_owned()];
        assert_eq!(
            found.problems(&managers, true),
            [
                "h0: TCP port 2377 of 10.0.0.1 is not reachable from h1",
                "  Run as root on h0:",
                "    ufw allow from 10.0.0.2 to any port 2377 proto tcp",
            ]
        );
        let text = found.problems(&managers, false).concat();
        assert!(text.contains("address=10.0.0.1 port port=4789 protocol=udp"));
        assert!(found.warnings(true).concat().contains("ufw allow 443/tcp"));
        found.hosts[0].firewall = None;
        assert!(found.problems(&managers, true)[1].contains("provider"));
    }

    #[test]
    fn the_encrypted_port_is_only_a_warning_without_encryption() {
        let addresses = ["10.0.0.1", "10.0.0.2"];
        let found = survey(addresses, |it| {
            (it.port != 4790).then_some(addresses[it.from])
        });
        assert!(found.problems(&[], false).is_empty());
        assert!(found.warnings(false)[2].ends_with("port 4790 proto udp"));
        assert!(found.problems(&[], true)[0].contains("4790"));
        assert!(found.warnings(true).is_empty());
    }

    #[test]
    fn an_unlisted_manager_does_not_put_a_reachable_machine_behind_nat() {
        let addresses = ["203.0.113.1", "10.0.0.2"];
        let mut found = survey(addresses, |it| Some(addresses[it.from]));
        let unlisted = Host {
            is_new: false,
            is_probed: false,
            ..found.hosts[0].clone()
        };
        found.hosts.push(unlisted);
        let paths = plan(&found.hosts, 4789);
        found
            .paths
            .extend(paths.into_iter().filter(|it| it.to == 2));
        assert!(!found.is_behind_nat(1));
    }

    #[test]
    fn a_machine_behind_nat_only_has_to_dial_out() {
        let found = survey(["10.0.0.1", "192.168.1.2"], |it| {
            (it.to == 0).then_some("10.0.0.9")
        });
        assert!(found.is_behind_nat(1) && !found.is_behind_nat(0));
        assert!(found.problems(&["h0".to_owned()], true).is_empty());
        assert!(found.warnings(true).is_empty());
        assert!(found.problems(&["h1".to_owned()], true)[0].contains("behind NAT"));

        let closed = survey(["203.0.113.1", "192.168.1.2"], |_| None);
        let text = closed.problems(&["h0".to_owned()], true).concat();
        assert!(text.ends_with("ufw allow 4790/udp"), "{text}");
    }
}
