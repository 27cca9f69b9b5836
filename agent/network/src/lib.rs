//! The data plane: container networking in the Linux kernel, behind the [`Dataplane`] trait.
//!
//! A sandbox is the network namespace of a container, or of the node itself. An overlay network
//! exists in the kernel only while a sandbox is attached to it; a node-local bridge ([`bridges`])
//! exists from its creation until its removal. The agent passes in each network's endpoint table
//! ([`Dataplane::set_network`]), and the data plane programs the kernel to match. It validates
//! input before changing anything, rolls back when a step fails, and treats "already exists" and
//! "already removed" as success.
//!
//! | Subject | Modules |
//! |---|---|
//! | The [`Dataplane`] implementation and its state | [`kernel`], `inner`, `tables`, `sandbox` |
//! | VXLAN overlays | `overlay`, `links`, `fast_path` |
//! | Service discovery and load balancing | [`dns`], `lb`, `drain` |
//! | Egress, bridges and host-mode ports | `gateway`, [`bridges`], `host_port`, `ipv6` |
//! | The routing mesh | `ingress` |
//! | Encryption and network policies | `tunnel`, `policy` |
//! | Recovery after a restart or an external change | `adopt`, `repair` |
//! | Diagnostics | `check`, `mesh` |
//! | Netlink, nftables and namespaces | [`host`] |

mod adopt;
pub mod bridges;
mod check;
pub mod config;
mod describe;
pub mod dns;
mod drain;
#[cfg(any(test, feature = "testing"))]
pub mod fake;
mod fast_path;
#[cfg(feature = "fuzzing")]
pub mod fuzzing;
mod gateway;
pub mod host;
mod host_port;
mod ingress;
mod inner;
mod ipv6;
pub mod kernel;
mod lb;
mod links;
mod mesh;
mod overlay;
mod policy;
mod repair;
pub mod request_counter;
mod sandbox;
mod tables;
mod timing;
mod tunnel;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use dns::resolvconf::ResolvConf;
pub use overlay::mac_of;
use swarm_proto::defaults::GATEWAY_BRIDGE as BRIDGE;
use swarm_proto::v1::{
    BridgeNetwork, CheckNodeResponse, Denial, EndpointEntry, Hop, Network, PortConfig,
    ServiceEntry, Trial,
};
use swarm_proto::{NetworkId, NodeId, ServiceId, TaskId};
use swarm_sys::owner::Owner;
use tokio::sync::watch;

/// Host interfaces that the data plane creates under the same name on every node.
pub(crate) const OWN_LINKS: [&str; 2] = [BRIDGE, ingress::LINK];

/// Runs the DNS helper (`names`) or the WireGuard helper (`tunnel`) if the first command-line
/// argument selects one. Returns `None` otherwise.
#[must_use]
pub fn reexec() -> Option<ExitCode> {
    let mut args = std::env::args_os().skip(1);
    let ended = match args.next()?.to_str()? {
        "names" => dns::helper_main(args),
        "tunnel" => tunnel::userspace::main().map_err(|error| format!("tunnel: {error}")),
        _ => return None,
    };
    Some(
        ended
            .inspect_err(|error| eprintln!("swarmd {error}"))
            .map_or(ExitCode::FAILURE, |()| ExitCode::SUCCESS),
    )
}

/// Returns a closure that wraps an error in [`NetworkError::Kernel`], naming the failed step.
fn failed_to<E: std::fmt::Display>(step: impl Into<String>) -> impl FnOnce(E) -> NetworkError {
    let step = step.into();
    move |error| NetworkError::Kernel {
        step,
        reason: error.to_string(),
    }
}

/// The desired state of one network, from the node's latest assignments.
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
    /// Returns the endpoint that has this address.
    fn holder(&self, addr: IpAddr) -> Option<&EndpointEntry> {
        let mut rows = self.endpoints.values().map(AsRef::as_ref);
        rows.find(|row| row.addrs().any(|own| own == addr))
    }

    /// Returns an endpoint's display name: "web.1", or the name of a standalone container.
    fn short_name(&self, row: &EndpointEntry) -> String {
        match self.services.get(row.service_id.as_str()) {
            Some(service) if row.slot > 0 => format!("{}.{}", service.name, row.slot),
            Some(service) => service.name.clone(),
            None => row.aliases.first().unwrap_or(&row.task_id).clone(),
        }
    }
}

/// The desired state of one sandbox.
///
/// A task that lists no network still gets egress through the gateway bridge. A standalone
/// container gets only the listed attachments; with none, it has only loopback (`--network none`).
/// A container that uses the host's network namespace has no sandbox. Neither has one that shares
/// another container's namespace: it uses that container's [`Sandbox::netns`].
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
}

/// A sandbox's requested attachment to one network.
#[derive(Clone, Debug, PartialEq)]
pub struct SandboxAttachment {
    /// The network.
    pub network_id: NetworkId,
    /// The IP address with prefix length. On a bridge the prefix is optional, and an empty string
    /// allocates a free address.
    pub addr: String,
    /// The IPv6 address of a dual-stack endpoint, with prefix length; empty = none.
    pub addr6: String,
    /// The MAC address on a bridge network; derived from the IP address if empty.
    pub mac: String,
    /// Extra DNS names of the container on a bridge network. On overlays, managers set the aliases.
    pub aliases: Vec<String>,
    /// Docker links, as (alias, DNS name of the target). Only this sandbox can resolve the aliases.
    pub links: Vec<(String, String)>,
    /// The default route uses the bridge network with the highest priority; in a tie, the one whose
    /// name sorts first. Ignored for other networks.
    pub gateway_priority: i32,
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
        }
    }
}

/// A sandbox's actual attachment to one network.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Endpoint {
    /// The network.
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

/// A sandbox that is ready for its container.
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

fn used_by(program: &str) -> String {
    match program {
        "" => String::new(),
        program => format!(" by {program}"),
    }
}

/// An error of the data plane.
#[derive(Debug, thiserror::Error)]
pub enum NetworkError {
    /// A published port is in use on this host.
    #[error("port {port} is already in use on this node{}", used_by(.program))]
    PortTaken {
        /// Host port.
        port: u32,
        /// The process that uses the port; empty if unknown.
        program: String,
    },
    /// A bridge's subnet is in use on this host already.
    #[error("Pool overlaps with other one on this address space")]
    PoolOverlaps,
    /// The requested address belongs to another container or to the bridge.
    #[error("Address already in use")]
    AddressTaken,
    /// A bridge cannot be removed while containers are attached to it.
    #[error("network {0} has active endpoints")]
    InUse(String),
    /// An endpoint table or a spec is invalid, or conflicts with the host's configuration.
    #[error("{0}")]
    Invalid(String),
    /// A kernel call failed.
    #[error("{step}: {reason}")]
    Kernel {
        /// The failed operation and its object: "create vxlan link of network 3k2…".
        step: String,
        /// The kernel's error message.
        reason: String,
    },
}

/// Programs the kernel to match the desired state of networks and sandboxes.
#[async_trait::async_trait]
pub trait Dataplane: Send + Sync + 'static {
    /// Takes over the listed task and node sandboxes, which a previous process created, without
    /// interrupting their traffic. Removes all other kernel state of the data plane, except that of
    /// standalone containers. Called whenever the node becomes a cluster member, before any other
    /// call that concerns tasks.
    async fn reconcile(&self, sandboxes: Vec<SandboxSpec>) -> Result<(), NetworkError>;

    /// Adopts the listed sandboxes of standalone containers, creates or repairs the listed bridges,
    /// and removes all other standalone sandboxes and bridges. Called once per process, before
    /// `reconcile`. Afterwards `ensure_sandbox` returns the state of an adopted sandbox.
    async fn reconcile_standalone(
        &self,
        bridges: Vec<BridgeNetwork>,
        sandboxes: Vec<SandboxSpec>,
    ) -> Result<(), NetworkError>;

    /// Creates a node-local bridge if it does not exist. Returns the network with its subnet and
    /// gateway, which are allocated if unset; the caller must store the result and pass it in later
    /// calls. [`bridges::default_bridge`] describes the network named "bridge".
    async fn ensure_bridge(&self, bridge: &BridgeNetwork) -> Result<BridgeNetwork, NetworkError>;

    /// Removes a bridge. Succeeds if it is already gone; fails while a sandbox is attached.
    async fn remove_bridge(&self, id: &NetworkId) -> Result<(), NetworkError>;

    /// Sets the node's ID and the source address and UDP port of VXLAN packets. Must be called
    /// before the first `ensure_sandbox`.
    async fn set_underlay(
        &self,
        node: &NodeId,
        addr: IpAddr,
        port: u16,
    ) -> Result<(), NetworkError>;

    /// Applies a network's latest endpoints and services to every affected namespace. Returns how
    /// long clients may still have removed addresses in their DNS caches.
    async fn set_network(&self, view: NetworkView) -> Result<Duration, NetworkError>;

    /// Forgets a network that is no longer assigned. Its last sandbox is gone or being removed.
    async fn forget_network(&self, network: &NetworkId) -> Result<(), NetworkError>;

    /// Creates a sandbox with its endpoints, DNS and load balancing, and the networks it needs.
    /// Updates an existing sandbox by adding and removing attachments and ports; unchanged ones
    /// are not interrupted.
    async fn ensure_sandbox(&self, spec: &SandboxSpec) -> Result<Sandbox, NetworkError>;

    /// Waits until no inbound connection of a sandbox is in use. If `limit` expires first, it
    /// briefly delays outgoing responses and returns; the caller must then send the stop signal at
    /// once. If the wait is long, calls `on_wait` with the number of connections in use.
    async fn drain_sandbox(&self, owner: &Owner, limit: Duration, on_wait: &(dyn Fn(usize) + Sync));

    /// Removes a sandbox, and each of its networks that no other sandbox uses. If the sandbox was
    /// drained, waits for its last responses to be delivered before removing it.
    async fn remove_sandbox(&self, owner: &Owner) -> Result<(), NetworkError>;

    /// Removes all tasks' sandboxes and networks when the node leaves the swarm. Standalone
    /// containers and their bridges stay.
    async fn teardown(&self) -> Result<(), NetworkError>;

    /// Returns the cluster networks that exist on this node, for `network ls` on a worker.
    async fn held_networks(&self) -> BTreeMap<NetworkId, Network>;

    /// Returns the subnet (CIDR) of the gateway bridge, if the bridge exists.
    fn gateway_subnet(&self) -> Option<String>;

    /// Returns the node-local subnets (CIDRs). Host routes to them are not reported to managers.
    fn local_subnets(&self) -> Vec<String> {
        self.gateway_subnet().into_iter().collect()
    }

    /// Subscribes to host problems that block container traffic and need an operator. Each entry
    /// is one sentence for the node's status.
    fn problems(&self) -> watch::Receiver<Vec<String>>;

    /// Subscribes to the node's latest public WireGuard key, which is empty if it has none.
    fn tunnel_key(&self) -> watch::Receiver<Bytes> {
        watch::channel(Bytes::new()).1
    }

    /// Returns the current and the recently repaired faults that the background checks found.
    fn faults(&self) -> Vec<Hop> {
        Vec::new()
    }

    /// Runs all checks now and tests the given connections. Takes a few seconds if there is a
    /// fault.
    async fn check(&self, _trials: Vec<Trial>) -> Result<CheckNodeResponse, NetworkError> {
        Ok(CheckNodeResponse::default())
    }

    /// Returns the connections to this node's containers that network policies have denied.
    async fn denials(&self) -> Result<Vec<Denial>, NetworkError> {
        Ok(Vec::new())
    }
}
