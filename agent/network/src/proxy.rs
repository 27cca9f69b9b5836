//! Opens published ports to IPv6 clients of containers that have only IPv4.
//!
//! The kernel cannot translate between address families, so one helper process per node
//! (`swarmd proxy`, [`server`]) accepts IPv6 traffic and relays it to the same port number on an
//! IPv4 loopback address ([`ProxyPort::upstream`]). The port's DNAT rules take it from there, so the
//! helper knows nothing of backends. Where an IPv6 DNAT rule exists, packets never reach the helper.
//!
//! `swarmd` binds the listening sockets and passes them to the helper ([`client`], [`control`]).
//! Both keep them open, so a port stays reserved while either process restarts. The helper exits
//! when it has no port and no connection left.

mod client;
mod control;
mod port;
pub(crate) mod server;
mod tcp;
mod udp;

pub use self::client::Proxy;
pub use self::control::Publisher;
pub use self::port::{ProxyPort, RELAY_SUBNET, exempt_relay_subnet, ipv4_side};
