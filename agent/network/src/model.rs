//! The arguments and results of the [`Dataplane`](crate::Dataplane) trait.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;

use swarm_proto::network::mesh_addr;
use swarm_proto::v1::{EndpointEntry, Network, PortConfig, ServiceEntry};
use swarm_proto::{NetworkId, ServiceId, TaskId};
use swarm_sys::owner::Owner;
use tokio::io::{AsyncRead, AsyncWrite};

use crate::dns::resolvconf::ResolvConf;
use crate::endpoint_options::EndpointOptions;

/// The desired state of one network, as the managers last sent it to this node.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct NetworkView {
    /// The network itself.
    pub network: Network,
    /// The endpoint table: the address, node and readiness of each endpoint on the network.
    pub endpoints: imbl::OrdMap<TaskId, Arc<EndpointEntry>>,
    /// The services that have an endpoint on the network.
    pub services: imbl::OrdMap<ServiceId, Arc<ServiceEntry>>,
}

impl NetworkView {
    /// Whether this is the ingress network.
    pub(crate) fn is_ingress(&self) -> bool {
        self.network.is(|spec| spec.ingress)
    }

    /// Whether the network's traffic between nodes goes through WireGuard.
    pub(crate) fn is_encrypted(&self) -> bool {
        self.network.is_encrypted()
    }

    /// Fills in the VTEPs, which the managers omit if the cluster's setting encrypts the network.
    pub(crate) fn with_mesh_vteps(mut self) -> Self {
        if self.is_encrypted() && self.network.follows_cluster_encryption() {
            self.change_rows(|row| row.vtep = mesh_addr(&row.node_id).to_string());
        }
        self
    }

    /// Returns the network as it would be if it sent on its standby path; `None` if it has none.
    pub(crate) fn standby(&self) -> Option<Self> {
        let stage = self.network.encryption_stage().flipped()?;
        let mut view = self.clone();
        view.network.encryption.as_mut()?.set_stage(stage);
        view.change_rows(|row| {
            std::mem::swap(&mut row.vtep, &mut row.standby_vtep);
            std::mem::swap(&mut row.peer, &mut row.standby_peer);
        });
        Some(view)
    }

    fn change_rows(&mut self, change: impl Fn(&mut EndpointEntry)) {
        let rows = self.endpoints.iter().map(|(id, row)| {
            let mut row = EndpointEntry::clone(row);
            change(&mut row);
            (id.clone(), Arc::new(row))
        });
        self.endpoints = rows.collect();
    }

    /// Returns the endpoint that has this address.
    pub(crate) fn holder(&self, addr: IpAddr) -> Option<&EndpointEntry> {
        let mut rows = self.endpoints.values().map(AsRef::as_ref);
        rows.find(|row| row.addrs().any(|own| own == addr))
    }

    /// Returns an endpoint's display name: "web.1", or the name of a standalone container.
    pub(crate) fn short_name(&self, row: &EndpointEntry) -> String {
        match self.services.get(row.service_id.as_str()) {
            Some(service) if row.slot > 0 => format!("{}.{}", service.name, row.slot),
            Some(service) => service.name.clone(),
            None => row.aliases.first().unwrap_or(&row.task_id).clone(),
        }
    }
}

/// Returns an endpoint's primary address without the prefix length.
#[must_use]
pub fn endpoint_addr(endpoint: &EndpointEntry) -> Option<IpAddr> {
    endpoint.addr.split('/').next()?.parse().ok()
}

/// The desired state of one sandbox.
///
/// A task that lists no network still gets egress through the gateway bridge. A standalone
/// container gets only the listed attachments; with none, it has only loopback (`--network none`).
/// A container that uses the host's network namespace has no sandbox. A container that joins
/// another container's namespace has none either, and uses that container's [`Sandbox::netns`].
#[derive(Clone, Debug, PartialEq)]
pub struct SandboxSpec {
    /// The task, standalone container or node that the sandbox belongs to.
    pub owner: Owner,
    /// The container's DNS name, such as "web.1.<task id>".
    pub name: String,
    /// Attachments in interface order: the first becomes eth0. Each network must have been
    /// registered with `set_network` or `ensure_bridge`.
    pub attachments: Vec<SandboxAttachment>,
    /// The attachment to the ingress network, if ports are published there. For the sandbox of the
    /// node itself, this is the only attachment.
    pub ingress: Option<SandboxAttachment>,
    /// Ports published on this host (mode=host), on one host address or on all.
    pub host_ports: Vec<PortConfig>,
    /// Upstream DNS servers for external names. If empty, the host's servers are used.
    pub nameservers: Vec<IpAddr>,
    /// DNS search domains. If empty, the host's domains are used.
    pub search: Vec<String>,
    /// Whether the sandbox stays off the gateway bridge, whatever its networks are.
    pub isolated: bool,
}

/// A sandbox's requested attachment to one network.
#[derive(Clone, Debug, PartialEq)]
pub struct SandboxAttachment {
    /// The network's ID.
    pub network_id: NetworkId,
    /// The IP address with prefix length. On a bridge the prefix is optional, and an empty string
    /// allocates a free address.
    pub addr: String,
    /// The IPv6 address of a dual-stack endpoint, with prefix length; empty = none.
    pub addr6: String,
    /// The MAC address on a bridge or macvlan network; derived from the IP address if empty.
    pub mac: String,
    /// Extra DNS names of the container on a bridge network. On overlays, managers set the aliases.
    pub aliases: Vec<String>,
    /// Docker links, as (alias, DNS name of the target). Only this sandbox can resolve the aliases.
    pub links: Vec<(String, String)>,
    /// The default route uses the bridge or macvlan network with the highest value. In a tie, it
    /// uses the bridge whose name sorts first, or else the first macvlan network.
    pub gateway_priority: i64,
    /// The name and the sysctls of the interface.
    pub options: EndpointOptions,
}

impl SandboxAttachment {
    /// Creates an attachment with this address and default options.
    pub fn new(network_id: NetworkId, addr: impl Into<String>) -> Self {
        Self {
            network_id,
            addr: addr.into(),
            addr6: String::new(),
            mac: String::new(),
            aliases: Vec::new(),
            links: Vec::new(),
            gateway_priority: 0,
            options: EndpointOptions::default(),
        }
    }
}

/// A sandbox's actual attachment to one network.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Endpoint {
    /// The network's ID.
    pub network_id: NetworkId,
    /// The IP address, with prefix length.
    pub addr: String,
    /// The MAC address, "02:42:ac:11:00:02".
    pub mac: String,
    /// The host's address on the network; `None` if the host has none.
    pub gateway: Option<IpAddr>,
    /// The interface name inside the sandbox, such as "eth0".
    pub link: String,
}

/// The address families over which to connect to a container.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Families {
    /// Only IPv4.
    Ipv4,
    /// IPv4 and IPv6.
    Both,
    /// IPv4 and IPv6, starting with the container's loopback addresses.
    BothWithLoopback,
}

/// A connection to a container's port.
pub trait Connection: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Connection for T {}

/// A fully configured network namespace, ready for its container to start in.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Sandbox {
    /// Path of the network namespace file.
    pub netns: PathBuf,
    /// The endpoints, in the order of the spec's attachments.
    pub endpoints: Vec<Endpoint>,
    /// The address on the gateway bridge; `None` if all networks are internal or another bridge
    /// provides egress.
    pub gateway_addr: Option<IpAddr>,
    /// The host's address on the sandbox's egress bridge, which `host-gateway` resolves to.
    pub host_addr: Option<IpAddr>,
    /// The bound host ports, with dynamically allocated port numbers filled in.
    pub host_ports: Vec<PortConfig>,
    /// The host's DNS resolver configuration.
    pub resolver: ResolvConf,
}

/// Tells the requests that reach a task through its routes from its other connections.
#[derive(Clone, Debug, Default)]
pub struct Routed {
    /// The addresses from which the proxies connect.
    pub proxies: BTreeSet<IpAddr>,
    /// The ports to which they connect.
    pub ports: BTreeSet<u16>,
}
