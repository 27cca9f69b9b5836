//! The control protocol between the agent and the DNS server, over a Unix socket.
//!
//! A frame is a 4-byte big-endian length and a postcard message. The agent starts with
//! [`Request::Hello`], and each request gets one [`Reply`], in order. Requests carry complete
//! state, so they are idempotent. A server with a different [`VERSION`] is replaced.

use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::path::PathBuf;
use std::time::Duration;

use ipnet::IpNet;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

/// The address of the embedded DNS server inside each container.
pub const DNS_ADDR: IpAddr = IpAddr::V4(Ipv4Addr::new(127, 0, 0, 11));
/// The DNS server's real port. Queries are DNATed to it, so the container can bind port 53 itself.
pub const DNS_PORT: u16 = 40053;

/// The protocol version.
pub const VERSION: u32 = 9;
/// Maximum frame size in bytes: enough for several hundred thousand endpoints.
const FRAME_MAX: u32 = 32 << 20;
/// Length of the prefix of a container's ID that is its default hostname.
const SHORT_ID: usize = 12;

/// A message from the agent.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Request {
    /// The first request, with the agent's version. Its encoding must never change.
    Hello(u32),
    /// Forget all sandboxes and networks except the listed ones.
    Retain {
        /// The IDs of the sandboxes to keep.
        sandboxes: Vec<String>,
        /// The IDs of the networks to keep.
        networks: Vec<String>,
    },
    /// Add or replace a sandbox.
    Sandbox(SandboxDns),
    /// Forget a sandbox; its sockets are closed before the reply.
    RemoveSandbox(String),
    /// Add or replace a network's table.
    Network(NetworkRecords),
    /// Forget a network.
    RemoveNetwork(String),
    /// Makes the DNS server process exit.
    End,
}

/// A message from the DNS server.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Reply {
    /// The server's version. Its encoding must never change.
    Hello(u32),
    /// The request succeeded. Holds how long DNS caches may keep the addresses it removed.
    Done(Duration),
    /// Failure, with the reason.
    Failed(String),
}

/// The DNS configuration of one sandbox.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(Default))]
pub struct SandboxDns {
    /// The sandbox's identifier, derived from the ID of its task or container.
    pub id: String,
    /// The path of the sandbox's network namespace file.
    pub netns: PathBuf,
    /// The networks whose records the sandbox can resolve, in lookup order.
    pub networks: Vec<String>,
    /// The sandbox's own names, which resolve to its first address.
    pub own: Vec<String>,
    /// Like `own`, but chosen by the user, so they may also exist outside the cluster.
    pub aliases: Vec<String>,
    /// Docker links, as (alias, DNS name of the target). Only this sandbox can resolve the aliases.
    pub links: Vec<(String, String)>,
    /// The sandbox's addresses.
    pub addrs: Vec<IpAddr>,
    /// The subnets of the host's bridges and of the ingress network. Reverse lookups in them are
    /// not forwarded.
    pub subnets: Vec<Subnet>,
    /// Whether queries for external names are forwarded.
    pub external: bool,
    /// Upstream servers, queried from inside the sandbox. If empty, the host's servers are used.
    pub nameservers: Vec<IpAddr>,
    /// Search domains. If empty, the host's domains are used.
    pub search: Vec<String>,
}

/// The DNS records of one network.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NetworkRecords {
    /// The network's ID.
    pub id: String,
    /// The network's name. Clients may append it to any name on the network, as in "web.backend".
    pub name: String,
    /// The subnets that exist only in the cluster. Reverse lookups in them are not forwarded.
    pub subnets: Vec<Subnet>,
    /// The services on the network.
    pub services: Vec<ServiceRecord>,
    /// The tasks and standalone containers on the network.
    pub tasks: Vec<TaskRecord>,
}

/// The DNS record of a service on a network. A service has one record per virtual IP.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceRecord {
    /// The service's ID.
    pub id: String,
    /// The service's name and aliases.
    pub names: Vec<String>,
    /// The virtual IP; `None` in dnsrr mode, where the name resolves to the tasks.
    pub vip: Option<IpAddr>,
    /// The hostnames of the service's slots, whether or not those have a task.
    pub slots: Option<SlotNames>,
}

/// The hostnames of one service's slots.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SlotNames {
    /// The hostname, with "*" in place of the slot's number. Without a "*", all slots have that name.
    pub pattern: String,
    /// The slots are numbered from 1 to this.
    pub last_slot: u64,
}

/// The DNS record for one address of a task or standalone container on a network.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TaskRecord {
    /// The task's or container's ID.
    pub id: String,
    /// The service's ID; empty for a standalone container.
    pub service: String,
    /// The task's slot number, or its node's ID if the service is global.
    pub slot: String,
    /// The endpoint's address.
    pub addr: IpAddr,
    /// Additional DNS names of the endpoint.
    pub aliases: Vec<String>,
    /// The hostnames that the user chose. They resolve unless they are another kind of name too.
    pub hostnames: Vec<String>,
    /// Whether the task is ready for traffic, and so is included in DNS answers for its service.
    pub ready: bool,
}

impl TaskRecord {
    /// Splits the DNS names of a standalone container into (aliases, hostnames). They are stored as
    /// one list: the container's name, its aliases, its short ID, and then its hostnames.
    pub fn split_names(names: &[String]) -> (Vec<String>, Vec<String>) {
        let is_short_id = |name: &String| {
            name.len() == SHORT_ID && name.bytes().all(|byte| byte.is_ascii_hexdigit())
        };
        let id = names.iter().rposition(is_short_id);
        let (aliases, hostnames) = names.split_at(id.map_or(names.len(), |id| id + 1));
        (aliases.to_vec(), hostnames.to_vec())
    }
}

/// A subnet, as its first and last address.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Subnet(IpAddr, IpAddr);

impl Subnet {
    /// Whether `addr` is in the subnet.
    pub fn contains(self, addr: IpAddr) -> bool {
        (self.0..=self.1).contains(&addr)
    }
}

impl From<IpNet> for Subnet {
    fn from(net: IpNet) -> Self {
        Self(net.network(), net.broadcast())
    }
}

/// Writes one frame.
pub async fn send<T: Serialize>(to: &mut (impl AsyncWrite + Unpin), message: &T) -> io::Result<()> {
    let body = postcard::to_vec(message).map_err(io::Error::other)?;
    let length = u32::try_from(body.len())
        .ok()
        .filter(|length| *length <= FRAME_MAX)
        .ok_or_else(|| io::Error::other("DNS control message exceeds the size limit"))?;
    let mut frame = length.to_be_bytes().to_vec();
    frame.extend(body);
    to.write_all(&frame).await?;
    to.flush().await
}

/// Reads one frame; `None` at the end of the stream.
pub async fn receive<T: DeserializeOwned>(
    from: &mut (impl AsyncRead + Unpin),
) -> io::Result<Option<T>> {
    let mut length = [0; 4];
    match from.read_exact(&mut length).await {
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(None),
        other => other?,
    };
    let length = u32::from_be_bytes(length);
    if length > FRAME_MAX {
        return Err(io::Error::other(format!(
            "DNS control message of {length} bytes is too large"
        )));
    }
    // Grow the buffer as data arrives, instead of trusting the announced length.
    let mut body = Vec::new();
    from.take(u64::from(length)).read_to_end(&mut body).await?;
    postcard::from_bytes(&body)
        .map(Some)
        .map_err(io::Error::other)
}
