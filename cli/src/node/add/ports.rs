//! Tests the cluster's ports between the new machines and the members. Changes nothing.
//!
//! Probes run on the listed machines and on the selected manager. It logs in to no other member, so
//! of those only the managers' TCP port is tested.

mod paths;
mod probe;

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use futures::future::join_all;
use swarm_proto::defaults::API_PORT;
use swarm_proto::routes;
use swarm_proto::v1::{InfoResponse, ListNodesRequest, Node};
use tokio::net::TcpStream;

pub use self::paths::Survey;
use self::paths::{Host, Path, Purpose};
use self::probe::{Description, Probe};
use super::machine::Machine;
use crate::daemon::Daemon;
use crate::engine::Target;
use crate::failure::Result;
use crate::output;
use crate::ssh::{self, Destination};

/// Timeout for a connection from this machine, the same as that of the probes.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(4);

/// The hosts of a test, and the probes on them by the index of the host.
#[derive(Default)]
pub struct PortTest {
    hosts: Vec<Host>,
    probes: Vec<(usize, Probe)>,
    /// The address of the manager that the machines join.
    manager: Option<IpAddr>,
}

impl PortTest {
    /// Adds the nodes that are ready. `target` leads to `manager`, unless that is in `machines`.
    pub async fn add_members(
        &mut self,
        (daemon, manager): &(Daemon, InfoResponse),
        machines: &[Machine],
        target: &Target,
    ) -> Result {
        self.manager = ip(&manager.advertise_addr);
        let nodes = daemon.nodes(ListNodesRequest::default()).await?;
        let mut unlisted = 0;
        for node in nodes.iter().filter(|node| node.is_ready()) {
            let listed = machines.iter().find_map(|machine| {
                let own = machine.membership().filter(|own| own.node_id == node.id)?;
                Some((&machine.name, own))
            });
            let Some(mut host) = member(node, listed.map(|(_, own)| own)) else {
                continue;
            };
            let probed = if let Some((name, _)) = listed {
                host.name = name.to_string();
                self.probe(&host.name, Some(name)).await
            } else if node.id == manager.node_id && target.tls_host().is_none() {
                let name = target.remote().map(str::parse::<Destination>).transpose()?;
                self.probe(&host.name, name.as_ref()).await
            } else {
                unlisted += 1;
                None
            };
            self.push(host, probed);
        }
        if unlisted > 0 {
            output::warn(&format!(
                "The UDP ports of {unlisted} of the swarm's nodes are not tested: list those machines too, or run `swarm net check` afterwards"
            ));
        }
        Ok(())
    }

    /// Adds a new machine. `advertise` is the value of `--advertise-addr`.
    pub async fn add_machine(&mut self, machine: &Machine, advertise: &str) {
        let name = machine.name.to_string();
        let probed = self.probe(&name, Some(&machine.name)).await;
        let unknown = Description::default();
        let description = probed.as_ref().map_or(&unknown, |(_, it)| it);
        let Some(address) = advertised(advertise, description, &machine.facts.address) else {
            output::warn(&format!(
                "WARNING: {name}: its ports are not tested, because its address is unknown: check --advertise-addr"
            ));
            return;
        };
        self.manager = self.manager.or(Some(address));
        let port = advertise
            .parse::<SocketAddr>()
            .map_or(API_PORT, |it| it.port());
        let host = Host {
            name,
            address,
            // Nodes behind one-to-one NAT in the same subnet use their private addresses.
            data_address: description
                .source
                .filter(|_| description.addresses.iter().all(|it| it.1 != address)),
            local: Vec::new(),
            api_port: Some(port),
            is_new: true,
            is_probed: false,
            firewall: None,
        };
        self.push(host, probed);
    }

    async fn probe(
        &self,
        name: &str,
        machine: Option<&Destination>,
    ) -> Option<(Probe, Description)> {
        if let Some(mut probe) = Probe::start(machine).await
            && let Some(description) = probe.describe(self.manager).await
        {
            return Some((probe, description));
        }
        warn_untested(name);
        None
    }

    fn push(&mut self, mut host: Host, probed: Option<(Probe, Description)>) {
        if let Some((probe, description)) = probed {
            (host.is_probed, host.firewall) = (true, description.firewall);
            host.local = description.addresses.iter().map(|it| it.1).collect();
            self.probes.push((self.hosts.len(), probe));
        }
        self.hosts.push(host);
    }

    /// Tests the ports of routes on the only machine, which has no peer to test them from.
    pub async fn run_from_here(mut self, machine: &Destination) -> Survey {
        let Some((own, mut probe)) = self.probes.pop() else {
            return Survey::default();
        };
        let mut paths = Vec::new();
        let planned = routes::PORTS.map(|port| Path {
            from: own,
            to: own,
            purpose: Purpose::Routes,
            port,
            is_open: false,
            source: None,
        });
        if let Some(address) = ssh::direct_address(machine, self.hosts[own].address).await
            && probe.listen("", own, &self.hosts, &planned).await.is_some()
        {
            let tested = planned.map(|path| async move {
                let connect = TcpStream::connect((address, path.port));
                let result = tokio::time::timeout(CONNECT_TIMEOUT, connect).await;
                Path {
                    is_open: matches!(result, Ok(Ok(_))),
                    ..path
                }
            });
            paths = join_all(tested).await;
        }
        probe.stop().await;
        Survey {
            hosts: self.hosts,
            paths,
        }
    }

    /// Tests all paths at once. `data_port` is the first of the cluster's two UDP ports.
    pub async fn run(self, data_port: u16) -> Survey {
        let Self {
            mut hosts,
            mut probes,
            ..
        } = self;
        let mut paths = paths::plan(&hosts, data_port);
        let token = format!("{}:", output::human::now().as_nanos());
        // A probe that fails here fails the next step too.
        join_all(
            probes
                .iter_mut()
                .map(|(own, probe)| probe.listen(&token, *own, &hosts, &paths)),
        )
        .await;
        let results = join_all(
            probes
                .iter_mut()
                .map(|(own, probe)| probe.send(&token, *own, &hosts, &paths)),
        )
        .await;
        let mut failed = Vec::new();
        for ((own, _), observed) in probes.iter().zip(results) {
            let Some(observed) = observed else {
                warn_untested(&hosts[*own].name);
                hosts[*own].is_probed = false;
                failed.push(*own);
                continue;
            };
            let connected = observed.connected.into_iter().map(|index| (index, None));
            let arrived = observed
                .arrived
                .into_iter()
                .map(|(index, from)| (index, Some(from)));
            for (index, source) in connected.chain(arrived) {
                if let Some(path) = paths.get_mut(index) {
                    (path.is_open, path.source) = (true, path.source.or(source));
                }
            }
        }
        paths.retain(|path| !failed.contains(&path.from) && !failed.contains(&path.to));
        join_all(probes.into_iter().map(|(_, probe)| probe.stop())).await;
        Survey { hosts, paths }
    }
}

fn warn_untested(name: &str) {
    output::warn(&format!(
        "WARNING: {name}: its ports are not tested, which needs python3 and root there"
    ));
}

/// Parses an address with or without a port.
fn ip(text: &str) -> Option<IpAddr> {
    let with_port = text.parse::<SocketAddr>().map(|it| it.ip());
    with_port.or_else(|_| text.parse()).ok()
}

/// Describes a node. `own` is what its swarmd reports, if it is listed.
fn member(node: &Node, own: Option<&InfoResponse>) -> Option<Host> {
    let description = node.description.as_ref()?;
    let api = node
        .manager_status
        .as_ref()
        .and_then(|it| it.addr.parse::<SocketAddr>().ok());
    let data_address = ip(&description.data_path_addr);
    let advertised = own.and_then(|own| ip(&own.advertise_addr));
    let address = api.map(|it| it.ip()).or(advertised).or(data_address)?;
    Some(Host {
        name: description.hostname.clone(),
        address,
        data_address: data_address.filter(|it| *it != address),
        local: Vec::new(),
        api_port: api.map(|it| it.port()),
        is_new: false,
        is_probed: false,
        firewall: None,
    })
}

/// Predicts the address that a new machine advertises. `by_ssh` is the one that SSH has reached.
fn advertised(flag: &str, machine: &Description, by_ssh: &str) -> Option<IpAddr> {
    let all = machine.addresses.iter();
    if !flag.is_empty() {
        let of_interface = all.filter(|it| it.0 == flag).map(|it| it.1);
        return ip(flag).or_else(|| of_interface.min_by_key(IpAddr::is_ipv6));
    }
    // swarmd prefers IPv4.
    let reached = ip(by_ssh).filter(|it| !it.is_loopback());
    let candidates = reached.into_iter().chain(all.map(|it| it.1));
    machine
        .source
        .or_else(|| candidates.min_by_key(IpAddr::is_ipv6))
}
