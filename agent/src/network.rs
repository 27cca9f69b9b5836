//! The seam to the kernel's networking.
//!
//! A sandbox is the network namespace of a container, or of the node itself. Overlay networks exist in
//! the kernel exactly while a sandbox is attached to them; bridges of this node's own ([`bridges`]) from their
//! creation until their removal. The dataplane is told what the tables say ([`Dataplane::set_network`]) and makes the kernel
//! agree; it validates before it touches anything, undoes what it began when a
//! step fails, and treats "already there" and "already gone" as success.

pub mod bridges;
mod check;
pub mod config;
mod describe;
mod drain;
#[cfg(any(test, feature = "testing"))]
pub mod fake;
#[cfg(feature = "fuzzing")]
pub mod fuzzing;
mod gateway;
pub mod host;
mod ingress;
mod inner;
mod ipv6;
mod keeper;
pub mod kernel;
mod lb;
mod links;
mod mesh;
pub mod names;
mod overlay;
pub use overlay::mac_of;
mod policy;
mod port;
mod publish;
mod reconcile;
pub(crate) mod requests;
mod rules;
mod sandbox;
mod shortcut;
mod tables;
mod tunnel;
mod upkeep;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use names::resolvconf::ResolvConf;
use swarm_proto::defaults::GATEWAY_BRIDGE as BRIDGE;
use swarm_proto::v1::{
    BridgeNetwork, CheckNodeResponse, Denial, EndpointEntry, Hop, Network, PortConfig,
    ServiceEntry, Trial,
};
use swarm_proto::{NetworkId, NodeId, ServiceId, TaskId};
use tokio::sync::watch;

use crate::owner::Owner;

/// Links in the namespace of the host that all nodes have alike.
pub(crate) const OWN_LINKS: [&str; 2] = [BRIDGE, ingress::LINK];

/// Runs the helper that this process was started as, `names` or `tunnel`; `None` if it is neither.
#[must_use]
pub fn reexec() -> Option<ExitCode> {
    let mut args = std::env::args_os().skip(1);
    let ended = match args.next()?.to_str()? {
        "names" => names::names_main(args),
        "tunnel" => tunnel::helper::main().map_err(|error| format!("tunnel: {error}")),
        _ => return None,
    };
    Some(
        ended
            .inspect_err(|error| eprintln!("swarmd {error}"))
            .map_or(ExitCode::FAILURE, |()| ExitCode::SUCCESS),
    )
}

/// Names the step of ours at which the kernel refused.
fn failed_to<E: std::fmt::Display>(step: impl Into<String>) -> impl FnOnce(E) -> NetworkError {
    let step = step.into();
    move |error| NetworkError::Kernel {
        step,
        reason: error.to_string(),
    }
}

/// Everything the dataplane must know of one network: the newest assignments' view.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct NetworkView {
    /// The network itself.
    pub network: Network,
    /// The endpoint table.
    pub endpoints: imbl::OrdMap<TaskId, Arc<EndpointEntry>>,
    /// The services with an endpoint on it.
    pub services: imbl::OrdMap<ServiceId, Arc<ServiceEntry>>,
}

impl NetworkView {
    /// The endpoint that has this address.
    fn holder(&self, addr: IpAddr) -> Option<&EndpointEntry> {
        let mut rows = self.endpoints.values().map(AsRef::as_ref);
        rows.find(|row| row.addrs().any(|own| own == addr))
    }

    /// "web.1", or the name of a person's container.
    fn short_name(&self, row: &EndpointEntry) -> String {
        match self.services.get(row.service_id.as_str()) {
            Some(service) if row.slot > 0 => format!("{}.{}", service.name, row.slot),
            Some(service) => service.name.clone(),
            None => row.aliases.first().unwrap_or(&row.task_id).clone(),
        }
    }
}

/// One sandbox.
///
/// A task has always a way out, if only by the gateway bridge. A person's container has what is listed: without any
/// attachment only its loopback (`--network none`). Containers in the host's namespace, or in that of another container,
/// have no sandbox of their own: they get the path of the other one's, [`Sandbox::netns`].
#[derive(Clone, Debug, PartialEq)]
pub struct SandboxSpec {
    /// Whose it is.
    pub owner: Owner,
    /// "web.1.<task id>", for names.
    pub name: String,
    /// In order: the first becomes eth0. Each network must have been given by `set_network` or `ensure_bridge`.
    pub attachments: Vec<SandboxAttachment>,
    /// Its place on the ingress network, if it is published there. For the node itself, this is all.
    pub ingress: Option<SandboxAttachment>,
    /// Ports published on this host (mode=host): at one of its addresses, or at all.
    pub host_ports: Vec<PortConfig>,
    /// Name servers that other names are forwarded to; empty = the host's.
    pub nameservers: Vec<IpAddr>,
    /// Domains that short names are looked for in; empty = the host's.
    pub search: Vec<String>,
}

/// One network of a sandbox.
#[derive(Clone, Debug, PartialEq)]
pub struct SandboxAttachment {
    /// The network.
    pub network_id: NetworkId,
    /// Its address on it, with prefix length. On a bridge, where the prefix may be left out, empty = any free one.
    pub addr: String,
    /// Its IPv6 address beside an IPv4 one, with prefix length; empty = none.
    pub addr6: String,
    /// On a bridge: its Ethernet address, "02:42:ac:11:00:02"; empty = made of the address.
    pub mac: String,
    /// On a bridge: names by which others on it find this container, besides its own. (Managers tell those of overlays.)
    pub aliases: Vec<String>,
    /// Names that only this sandbox has for others on the network, and the names by which all find these.
    pub links: Vec<(String, String)>,
    /// On a bridge: the one with the highest has the default route; among equals, the first by the network's name.
    pub gateway_priority: i32,
}

impl SandboxAttachment {
    /// A place with this address, and nothing else that is special.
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

/// A sandbox's place on one network, as it is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Endpoint {
    /// The network.
    pub network_id: NetworkId,
    /// Its address, with prefix length.
    pub addr: String,
    /// Ethernet address, "02:42:ac:11:00:02".
    pub mac: String,
    /// The network's own address on this node; `None` if it has none.
    pub gateway: Option<IpAddr>,
    /// Name of the link in the sandbox: "eth0".
    pub link: String,
}

/// A sandbox that is ready for its container.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Sandbox {
    /// Namespace file.
    pub netns: PathBuf,
    /// In the order of the spec.
    pub endpoints: Vec<Endpoint>,
    /// The address on the gateway bridge; `None` if all networks are internal, or a bridge is the way out.
    pub gateway_addr: Option<IpAddr>,
    /// The node's own address where the sandbox's way out begins: "host-gateway" among a container's hosts.
    pub host_addr: Option<IpAddr>,
    /// Host ports as bound (dynamic ones filled in).
    pub host_ports: Vec<PortConfig>,
    /// How the host itself looks names up.
    pub resolver: ResolvConf,
}

fn by(program: &str) -> String {
    match program {
        "" => String::new(),
        program => format!(" by {program}"),
    }
}

/// What went wrong in the kernel.
#[derive(Debug, thiserror::Error)]
pub enum NetworkError {
    /// A published port is in use on this host.
    #[error("port {port} is already in use on this node{}", by(.program))]
    PortTaken {
        /// Host port.
        port: u32,
        /// The program that has it; empty if it is not known.
        program: String,
    },
    /// A bridge's subnet is in use on this host already.
    #[error("Pool overlaps with other one on this address space")]
    PoolOverlaps,
    /// Another container has the address that was asked for, or the bridge has it itself.
    #[error("Address already in use")]
    AddressTaken,
    /// A bridge cannot be removed while containers are on it.
    #[error("network {0} has active endpoints")]
    InUse(String),
    /// A table or spec that makes no sense.
    #[error("{0}")]
    Invalid(String),
    /// A kernel call failed.
    #[error("{step}: {reason}")]
    Kernel {
        /// What was tried, on what: "create vxlan link of network 3k2…".
        step: String,
        /// What the kernel said.
        reason: String,
    },
}

/// Makes the kernel agree with the tables.
#[async_trait::async_trait]
pub trait Dataplane: Send + Sync + 'static {
    /// Adopts what an earlier process left in the kernel for the sandboxes of tasks and of the node, and removes everything
    /// else of ours but what belongs to persons' own containers. Called whenever the node becomes a member, before all
    /// else that concerns tasks. Interrupts no packet of an adopted sandbox.
    async fn reconcile(&self, sandboxes: Vec<SandboxSpec>) -> Result<(), NetworkError>;

    /// The same for persons' own containers: adopts their sandboxes, makes these bridges what they should be, and removes all
    /// other bridges and sandboxes of persons. Called once in the life of a process, before `reconcile`.
    /// Afterwards `ensure_sandbox` tells what an adopted sandbox has.
    async fn reconcile_own(
        &self,
        bridges: Vec<BridgeNetwork>,
        sandboxes: Vec<SandboxSpec>,
    ) -> Result<(), NetworkError>;

    /// Makes a bridge of this node's own, if it is not there. Returns it with its subnet and gateway, chosen where none
    /// were given: it is to be kept, and given again, like this. [`bridges::default_bridge`] is the one that is called "bridge".
    async fn ensure_bridge(&self, bridge: &BridgeNetwork) -> Result<BridgeNetwork, NetworkError>;

    /// Removes it. Already gone is success; refused while a sandbox is on it.
    async fn remove_bridge(&self, id: &NetworkId) -> Result<(), NetworkError>;

    /// Who this node is, the address that VXLAN packets leave from, and the port; before the first `ensure_sandbox`.
    async fn set_underlay(
        &self,
        node: &NodeId,
        addr: IpAddr,
        port: u16,
    ) -> Result<(), NetworkError>;

    /// The newest tables of a network. Returns when every namespace concerned has them, and says for how long clients may
    /// still use addresses that names no longer give.
    async fn set_network(&self, view: NetworkView) -> Result<Duration, NetworkError>;

    /// The network is no longer assigned; its last sandbox is gone or about to go.
    async fn forget_network(&self, network: &NetworkId) -> Result<(), NetworkError>;

    /// Makes the namespace with all its endpoints, names and balancing, and the networks it needs. One that is there gets
    /// the attachments and ports that are new and loses those that are no longer listed; the others are not disturbed.
    async fn ensure_sandbox(&self, spec: &SandboxSpec) -> Result<Sandbox, NetworkError>;

    /// Drains a sandbox: returns when no inbound connection is in use. After `limit` it briefly holds back responses
    /// and returns, so the container must be signalled at once. `say` gets the number of connections if the wait is long.
    async fn callers_gone(&self, owner: &Owner, limit: Duration, say: &(dyn Fn(usize) + Sync));

    /// Removes it, and each network that it was the last one on. A drained sandbox first delivers its last responses.
    async fn remove_sandbox(&self, owner: &Owner) -> Result<(), NetworkError>;

    /// Removes every trace of tasks and their networks: the node leaves its swarm. Persons' own containers and bridges stay.
    async fn teardown(&self) -> Result<(), NetworkError>;

    /// For `network ls` on a worker: the gateway bridge, and the networks that exist in the kernel now.
    async fn held_networks(&self) -> BTreeMap<NetworkId, Network>;

    /// CIDR of the gateway bridge, once it is there.
    fn gateway_subnet(&self) -> Option<String>;

    /// CIDRs of networks that every node has for itself: what routes lead there is nobody else's business.
    fn own_subnets(&self) -> Vec<String> {
        self.gateway_subnet().into_iter().collect()
    }

    /// What on this host stands in the way of containers' traffic and only people can change, now and later:
    /// one sentence each, for the node's status.
    fn problems(&self) -> watch::Receiver<Vec<String>>;

    /// The node's newest public WireGuard key, now and later; empty if it has none.
    fn tunnel_key(&self) -> watch::Receiver<Bytes> {
        watch::channel(Bytes::new()).1
    }

    /// What the checks in the background have found: broken now, or mended of late.
    fn faults(&self) -> Vec<Hop> {
        Vec::new()
    }

    /// Checks everything now, and tries these connections. Takes some seconds if something is broken.
    async fn check(&self, _trials: Vec<Trial>) -> Result<CheckNodeResponse, NetworkError> {
        Ok(CheckNodeResponse::default())
    }

    /// What policies have kept from the containers of this node.
    async fn denials(&self) -> Result<Vec<Denial>, NetworkError> {
        Ok(Vec::new())
    }
}
