//! The data plane: container networking in the Linux kernel, behind the [`Dataplane`] trait.
//!
//! A sandbox is the network namespace of a container, or of the node itself. An overlay network
//! exists in the kernel only while a sandbox is attached to it; a node-local bridge ([`bridges`])
//! exists from its creation until its removal. The agent passes in each network's endpoint table
//! ([`Dataplane::set_network`]), which lists the address, node and readiness of each container.
//! The data plane programs the kernel to match. It validates input before changing anything, rolls
//! back when a step fails, and treats "already exists" and "already removed" as success.
//!
//! [`kernel::KernelDataplane`] implements the trait by composing the parts below, and documents the
//! lock order. Each part owns its state and its locks, and uses only parts listed after it. Pure
//! functions, most of them named `plan`, compute the desired state; the parts apply it.
//!
//! | Module | Part | Responsibility |
//! |---|---|---|
//! | `check` | `Checker` | Probes, audits and test connections |
//! | `reconcile` | `Updater`, `Repairer`, `Adopter` | Table updates, external changes, restarts |
//! | `sandbox` | `Sandboxes`, `Drains` | Interfaces, routes, load balancing, policies, draining |
//! | `ingress` | `Ingress` | The routing mesh: ports published on every node |
//! | `https` | `Https` | The process that serves routes |
//! | `gateway` | `Gateway` | Host bridges, egress and host-mode ports |
//! | `proxy` | `Proxy` | Published ports for IPv6 clients of IPv4-only containers |
//! | `overlay` | `Overlays` | VXLAN devices, forwarding entries and the eBPF fast path |
//! | `mesh` | `Meshes` | Paths to other nodes, and the WireGuard device (`tunnel`) |
//! | [`dns`] | `DnsClient` | The embedded DNS server |
//! | `tables` | `Tables` | The desired state of each network |
//! | [`failover`] | `FailureDetector` | Which nodes are unreachable, and which backends to skip |
//! | `underlay` | `DataPath` | The host interface that carries overlay traffic |
//! | [`host`] | `Host` | Netlink, nftables, namespaces and sysctls |

pub mod bridges;
mod check;
pub mod config;
pub mod connection_rates;
mod control_socket;
pub mod dns;
mod endpoint_options;
mod error;
pub mod failover;
#[cfg(any(test, feature = "testing"))]
pub mod fake;
#[cfg(feature = "testing")]
pub mod fuzzing;
mod gateway;
mod helper;
pub mod host;
mod https;
mod ingress;
mod interfaces;
pub mod kernel;
mod mesh;
mod migrations;
mod model;
mod naming;
mod overlay;
mod proxy;
mod reconcile;
mod repeats;
pub mod request_counter;
mod sandbox;
mod sync;
mod tables;
#[cfg(test)]
mod testing;
mod timing;
mod tunnel;
mod underlay;

use std::collections::BTreeMap;
use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;
use std::process::ExitCode;
use std::time::Duration;

use bytes::Bytes;
use swarm_proto::defaults::GATEWAY_BRIDGE as BRIDGE;
use swarm_proto::task_model::Port;
use swarm_proto::v1::{
    BridgeNetwork, CheckNodeResponse, Denial, EncryptionReport, Hop, HostCertificates, Network,
    ProxyMetrics, Trial,
};
use swarm_proto::{NetworkId, NodeId};
use swarm_sys::owner::Owner;
use tokio::sync::watch;

pub use self::endpoint_options::EndpointOptions;
pub use self::error::NetworkError;
pub use self::model::{
    Connection, Endpoint, Families, NetworkView, Routed, Sandbox, SandboxAttachment, SandboxSpec,
};
pub use self::naming::mac_of;
pub use self::sandbox::parse_mac;
use failover::EndpointStates;

/// Host interfaces that the data plane creates under the same name on every node.
const OWN_LINKS: [&str; 2] = [BRIDGE, ingress::LINK];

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

    /// Sets the endpoints on this node that have stopped serving, or have resumed. While a table
    /// lists one as ready, this node tells the others, and all of them skip it if it is down.
    fn set_failed_endpoints(&self, failed: EndpointStates);

    /// Forgets a network that this node no longer needs. The network's last sandbox must be gone or
    /// being removed.
    async fn forget_network(&self, network: &NetworkId) -> Result<(), NetworkError>;

    /// Creates a sandbox with its endpoints, DNS and load balancing, and the networks it needs.
    /// Updates an existing sandbox by adding and removing attachments and ports; unchanged ones
    /// are not interrupted.
    async fn ensure_sandbox(&self, spec: &SandboxSpec) -> Result<Sandbox, NetworkError>;

    /// Returns an existing sandbox, and changes nothing.
    async fn sandbox(&self, owner: &Owner) -> Option<Sandbox>;

    /// Connects to a TCP port at one of the sandbox's own addresses. Tries loopback only if it has
    /// no other, or if `families` says so. Fails if `owner` has no sandbox.
    /// The caller sets the time limit.
    async fn connect(
        &self,
        owner: &Owner,
        port: u16,
        families: Families,
    ) -> io::Result<Box<dyn Connection>>;

    /// Waits until no inbound connection of a sandbox is in use. If `limit` expires first, briefly
    /// delays the container's responses and returns; the caller must then stop the container at
    /// once. If the wait is long, calls `on_wait` with the number of connections in use.
    async fn drain_sandbox(&self, owner: &Owner, limit: Duration, on_wait: &(dyn Fn(usize) + Sync));

    /// Like [`Self::drain_sandbox`], for a task that still gets new connections. Only requests through
    /// a route get the whole `limit`.
    async fn drain_last_backend(
        &self,
        owner: &Owner,
        limit: Duration,
        routed: &Routed,
        on_wait: &(dyn Fn(usize) + Sync),
    );

    /// Returns the ports at which a sandbox accepts connections or datagrams from others.
    async fn listening_ports(&self, owner: &Owner) -> io::Result<BTreeSet<Port>>;

    /// Removes a sandbox, and each of its networks that no other sandbox uses. If the sandbox was
    /// drained, waits for its last responses to be delivered before removing it.
    async fn remove_sandbox(&self, owner: &Owner) -> Result<(), NetworkError>;

    /// Removes all tasks' sandboxes and networks when the node leaves the swarm or shuts down.
    /// Standalone containers and their bridges stay.
    async fn teardown(&self) -> Result<(), NetworkError>;

    /// Deletes the node's WireGuard key, when the node leaves the swarm or may be a copy.
    async fn forget_tunnel_key(&self) {}

    /// Returns the cluster networks that exist on this node, for `network ls` on a worker.
    async fn held_networks(&self) -> BTreeMap<NetworkId, Network>;

    /// Returns the subnet (CIDR) of the gateway bridge, if the bridge exists.
    fn gateway_subnet(&self) -> Option<String>;

    /// Returns the node-local subnets (CIDRs), which the agent omits when it reports the host's
    /// routes to the managers.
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

    /// Subscribes to the node's progress in a change of the cluster's encryption setting.
    fn encryption(&self) -> watch::Receiver<Option<EncryptionReport>> {
        watch::channel(None).1
    }

    /// Subscribes to whether the node lacks a direct WireGuard path to one of its peers.
    fn needs_relay(&self) -> watch::Receiver<bool> {
        watch::channel(false).1
    }

    /// Whether this node serves routes, and so needs their certificates.
    fn serves_routes(&self) -> bool {
        false
    }

    /// Sets the certificates of routes. They are kept only in memory.
    async fn set_certificates(&self, _certificates: HostCertificates) {}

    /// Returns the certificates that the HTTPS proxy serves, if it runs.
    async fn certificates(&self) -> Option<HostCertificates> {
        None
    }

    /// Returns those of [`Self::problems`] that keep this node from serving routes.
    fn route_problems(&self) -> Vec<String> {
        Vec::new()
    }

    /// Returns the counters of the HTTPS proxy, if it runs.
    async fn https_metrics(&self) -> Option<ProxyMetrics> {
        None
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

/// Removes the nftables tables of [`swarm_proto::level::Gate::PacketFilters`], before a downgrade.
/// No data plane may be running on this host.
///
/// # Errors
/// Fails if nftables cannot be changed.
pub fn remove_newer_tables() -> io::Result<()> {
    use host::nft::{Nft, RESETS_TABLE, VXLAN_TABLE};
    Nft::open()?.remove_tables(&[VXLAN_TABLE, RESETS_TABLE])
}

/// Runs the DNS helper (`names`), the WireGuard helper (`tunnel`), the IPv6 proxy (`proxy`) or the
/// HTTPS proxy (`https`) if the first command-line argument selects one. Returns `None` otherwise.
#[must_use]
pub fn reexec() -> Option<ExitCode> {
    let mut args = std::env::args_os().skip(1);
    let ended = match args.next()?.to_str()? {
        "names" => dns::helper_main(args).map_err(|error| format!("names: {error}")),
        "tunnel" => tunnel::userspace::main().map_err(|error| format!("tunnel: {error}")),
        "proxy" => proxy::server::main().map_err(|error| format!("proxy: {error}")),
        "https" => https::server::main(args.next()).map_err(|error| format!("https: {error}")),
        _ => return None,
    };
    Some(
        ended
            .inspect_err(|error| eprintln!("swarmd {error}"))
            .map_or(ExitCode::FAILURE, |()| ExitCode::SUCCESS),
    )
}
