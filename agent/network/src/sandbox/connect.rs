//! Connects to a container's port from inside its sandbox, for health checks and port forwarding.
//!
//! The sockets belong to the sandbox and go to its own addresses, so they reach no other program and
//! depend on no endpoint table. Like the rules in [`super::listeners`], which deliver the requests
//! of routes, a health check tries each address except loopback.

use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::os::fd::AsFd as _;
use std::path::PathBuf;

use nix::ifaddrs::getifaddrs;
use swarm_proto::task_model::Port;
use swarm_proto::v1::PortProtocol;
use tokio::net::{TcpSocket, TcpStream};

use crate::host::netns::run_in;
use crate::host::sockets::listeners;
use crate::model::Families;

/// Maximum number of addresses tried. A privileged container can add any number.
const ADDRS_MAX: usize = 32;

/// Connects to `port` at the first address of the namespace `netns` that accepts the connection.
pub async fn connect(netns: PathBuf, port: u16, families: Families) -> io::Result<TcpStream> {
    let open = move || {
        let netns = File::open(netns)?;
        run_in(Some(netns.as_fd()), || open_sockets(families))
    };
    let mut first_error = None;
    for (socket, addr) in tokio::task::spawn_blocking(open).await?? {
        let target = SocketAddr::new(addr, port);
        match socket.connect(target).await {
            // A socket that gets `port` as its source port connects to itself.
            Ok(stream) if stream.local_addr()? == target => {}
            Ok(stream) => return stream.set_nodelay(true).map(|()| stream),
            Err(error) => first_error = first_error.or(Some(error)),
        }
    }
    Err(first_error.unwrap_or_else(|| io::ErrorKind::ConnectionRefused.into()))
}

/// Returns the ports at which the namespace `netns` accepts connections or datagrams from outside.
pub async fn listening_ports(netns: PathBuf) -> io::Result<BTreeSet<Port>> {
    let list = move || {
        run_in(Some(File::open(netns)?.as_fd()), || {
            let mut sockets = listeners(libc::IPPROTO_TCP as u8)?;
            // Some kernels cannot list UDP sockets.
            sockets.extend(listeners(libc::IPPROTO_UDP as u8).unwrap_or_default());
            Ok(sockets)
        })
    };
    let sockets = tokio::task::spawn_blocking(list).await??.into_iter();
    let reachable = sockets.filter(|it| it.at.is_none_or(|at| !at.to_canonical().is_loopback()));
    let ports = reachable.map(|it| match i32::from(it.protocol) {
        libc::IPPROTO_TCP => (PortProtocol::Tcp, it.port),
        _ => (PortProtocol::Udp, it.port),
    });
    Ok(ports.collect())
}

/// Opens a socket for each address to try in the calling thread's namespace.
fn open_sockets(families: Families) -> io::Result<Vec<(TcpSocket, IpAddr)>> {
    let addrs = getifaddrs()?.filter_map(|interface| {
        let addr = interface.address?;
        let ipv4 = addr.as_sockaddr_in().map(|addr| IpAddr::V4(addr.ip()));
        ipv4.or_else(|| addr.as_sockaddr_in6().map(|addr| IpAddr::V6(addr.ip())))
    });
    let open = |addr: IpAddr| {
        let socket = match addr {
            IpAddr::V4(_) => TcpSocket::new_v4(),
            IpAddr::V6(_) => TcpSocket::new_v6(),
        };
        socket.map(|socket| (socket, addr))
    };
    candidates(addrs, families).into_iter().map(open).collect()
}

/// Selects the addresses that clients can reach, or loopback in a sandbox without any network.
fn candidates(addrs: impl Iterator<Item = IpAddr>, families: Families) -> Vec<IpAddr> {
    let reachable = addrs.filter(|addr| match addr {
        // Other loopback addresses are not the container's: the DNS server has one.
        _ if addr.is_loopback() => {
            families == Families::BothWithLoopback
                && (addr.is_ipv6() || *addr == IpAddr::V4(Ipv4Addr::LOCALHOST))
        }
        IpAddr::V4(_) => true,
        IpAddr::V6(addr) => families != Families::Ipv4 && !addr.is_unicast_link_local(),
    });
    let mut addrs: Vec<IpAddr> = reachable.take(ADDRS_MAX).collect();
    addrs.sort_by_key(|addr| !addr.is_loopback());
    if addrs.is_empty() {
        addrs.push(Ipv4Addr::LOCALHOST.into());
    }
    addrs
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn port_forwarding_tries_loopback_first_but_not_the_dns_server() {
        let all: [IpAddr; 4] =
            ["127.0.0.1", "127.0.0.11", "10.0.0.2", "::1"].map(|addr| addr.parse().unwrap());
        assert_eq!(
            candidates(all.into_iter(), Families::BothWithLoopback),
            [all[0], all[3], all[2]]
        );
    }

    #[test]
    fn loopback_is_tried_only_without_any_network() {
        let all: [IpAddr; 5] = ["127.0.0.1", "::1", "fe80::1", "10.0.0.2", "fd00::2"]
            .map(|addr| addr.parse().unwrap());
        assert_eq!(candidates(all.into_iter(), Families::Both), all[3..]);
        assert_eq!(candidates(all.into_iter(), Families::Ipv4), [all[3]]);
        assert_eq!(
            candidates(all.into_iter().take(2), Families::Both),
            [all[0]]
        );
    }
}
