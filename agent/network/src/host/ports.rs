//! Reserves published host ports by binding them, and lists the ports of other programs.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::os::fd::{AsRawFd, OwnedFd};
use std::{fs, io, process};

use nix::sys::socket::{
    AddressFamily, Backlog, SockFlag, SockType, SockaddrStorage, bind, listen, setsockopt, socket,
    sockopt,
};
use swarm_proto::v1::{PortProtocol, TakenPort};

use super::Host;
use super::sockets::{self, SocketInfo};

/// Maximum number of other programs' listening ports that a node reports to the managers.
const TAKEN_MAX: usize = 256;

/// The file name of the IPv6 proxy's control socket, which is the last argument of its process.
pub(crate) const PROXY_SOCKET: &str = "proxy.sock";
/// The same for the HTTPS proxy.
pub(crate) const HTTPS_SOCKET: &str = "https.sock";

/// Reserves a port (0 = any free one) on the IPv4 address `at` (`None` = all addresses). Returns
/// the socket and the port number. If only connections that no process owns (such as TIME_WAIT)
/// block the bind, succeeds without a socket, and the caller must retry later to get one.
///
/// # Errors
/// Fails with `EADDRINUSE` if a process uses the port, and with `EADDRNOTAVAIL` if the host does
/// not have the address.
pub fn reserve(
    host: &Host,
    protocol: u8,
    port: u16,
    at: Option<IpAddr>,
) -> io::Result<(Option<OwnedFd>, u16)> {
    let at = at.unwrap_or(Ipv4Addr::UNSPECIFIED.into());
    host.run(move || match take(protocol, port, at) {
        Ok((holder, port)) => Ok((Some(holder), port)),
        Err(error)
            if error.raw_os_error() == Some(libc::EADDRINUSE)
                && i32::from(protocol) == libc::IPPROTO_TCP
                && sockets::owned_by_processes(protocol)?
                    .iter()
                    .all(|found| found.port != port || found.is_ipv6_only) =>
        {
            Ok((None, port))
        }
        Err(error) => Err(error),
    })
}

/// Whether the process is this one or one of its proxies.
fn is_ours(pid: i32) -> bool {
    let line = fs::read_to_string(format!("/proc/{pid}/cmdline")).unwrap_or_default();
    let arguments: Vec<&str> = line.split_terminator('\0').collect();
    pid == process::id().cast_signed()
        || matches!(arguments[..], [_, "proxy", socket] if socket.ends_with(PROXY_SOCKET))
        || matches!(arguments[..], [_, "https", _, socket] if socket.ends_with(HTTPS_SOCKET))
}

fn take(protocol: u8, port: u16, at: IpAddr) -> io::Result<(OwnedFd, u16)> {
    let tcp = i32::from(protocol) == libc::IPPROTO_TCP;
    let kind = if tcp {
        SockType::Stream
    } else {
        SockType::Datagram
    };
    let family = if at.is_ipv4() {
        AddressFamily::Inet
    } else {
        AddressFamily::Inet6
    };
    let holder = socket(family, kind, SockFlag::SOCK_CLOEXEC, None)?;
    drop_all_packets(&holder)?;
    if tcp {
        setsockopt(&holder, sockopt::ReuseAddr, &true)?;
    }
    bind(
        holder.as_raw_fd(),
        &SockaddrStorage::from(SocketAddr::new(at, port)),
    )?;
    if tcp {
        // Without listening, another socket with SO_REUSEADDR could bind the same port.
        listen(&holder, Backlog::new(1)?)?;
    }
    let bound = SocketAddr::try_from(rustix::net::getsockname(&holder)?)?;
    Ok((holder, bound.port()))
}

/// Attaches a socket filter that drops all packets. Packets reach the socket only while our DNAT
/// rules are missing. Dropping them makes the client retransmit, instead of opening a connection
/// that is never served.
fn drop_all_packets(socket: &OwnedFd) -> io::Result<()> {
    let mut drop_packet = libc::sock_filter {
        code: (libc::BPF_RET | libc::BPF_K) as u16,
        jt: 0,
        jf: 0,
        k: 0,
    };
    let program = libc::sock_fprog {
        len: 1,
        filter: &raw mut drop_packet,
    };
    // SAFETY: the pointers and lengths describe `program` and its one instruction, which live
    // across the call.
    let done = unsafe {
        libc::setsockopt(
            socket.as_raw_fd(),
            libc::SOL_SOCKET,
            libc::SO_ATTACH_FILTER,
            (&raw const program).cast(),
            size_of::<libc::sock_fprog>() as u32,
        )
    };
    if done < 0 {
        return Err(io::Error::last_os_error());
    }
    Ok(())
}

/// Returns the process that uses a port in the calling thread's namespace; `None` if unknown.
pub fn program_at(protocol: u8, port: u16) -> io::Result<Option<String>> {
    let sockets = sockets::owned_by_processes(protocol)?.into_iter();
    let here = sockets.filter(|socket| socket.port == port);
    let owners = sockets::owners(&here.map(|socket| socket.inode).collect());
    let mut others = owners.into_values().filter(|(pid, _)| !is_ours(*pid));
    Ok(others.next().map(|(_, program)| program))
}

/// The host ports on which other processes listen.
#[derive(Debug, Default)]
pub struct Taken {
    /// Socket inodes from the last scan.
    seen: Vec<u32>,
    ports: Vec<TakenPort>,
}

impl Taken {
    /// Rescans the calling thread's namespace. Searches `/proc` only if the sockets have changed.
    pub fn look(mut self) -> io::Result<Self> {
        let waiting = listening()?;
        let seen = waiting.iter().map(|socket| socket.inode).collect();
        if seen != self.seen {
            self.ports = described(&waiting)?;
            self.seen = seen;
        }
        Ok(self)
    }

    /// Returns the ports, sorted by protocol, number and address.
    pub fn ports(&self) -> &[TakenPort] {
        &self.ports
    }
}

/// Lists the listening sockets of the calling thread's namespace.
fn listening() -> io::Result<Vec<SocketInfo>> {
    let range = fs::read_to_string("/proc/sys/net/ipv4/ip_local_port_range")?;
    let first = range.split_whitespace().next();
    let chosen_from: u16 = first
        .and_then(|first| first.parse().ok())
        .unwrap_or(u16::MAX);
    let mut waiting = sockets::listeners(libc::IPPROTO_TCP as u8)?;
    let datagrams = sockets::listeners(libc::IPPROTO_UDP as u8)?.into_iter();
    // Skip ephemeral ports, which UDP clients bind only briefly.
    waiting.extend(datagrams.filter(|socket| socket.port < chosen_from));
    Ok(waiting)
}

/// Returns the program of each socket that is not ours, by inode; empty if none is visible.
fn foreign(sockets: &[SocketInfo]) -> BTreeMap<u32, String> {
    let mut owners = sockets::owners(&sockets.iter().map(|socket| socket.inode).collect());
    let programs = sockets
        .iter()
        .filter_map(|socket| match owners.remove(&socket.inode) {
            Some((pid, program)) => (!is_ours(pid)).then_some((socket.inode, program)),
            None => Some((socket.inode, String::new())),
        });
    programs.collect()
}

/// Describes the sockets of other programs. One of ours also looks foreign if it is closed or passed
/// to a proxy during the search for its owner, so a socket must be found foreign twice.
fn described(listed: &[SocketInfo]) -> io::Result<Vec<TakenPort>> {
    let suspects = foreign(listed);
    let mut sockets = listening()?;
    sockets.retain(|socket| suspects.contains_key(&socket.inode));
    let mut programs = foreign(&sockets);
    let mut taken = Vec::new();
    for socket in sockets {
        let Some(program) = programs.remove(&socket.inode) else {
            continue;
        };
        let protocol = match i32::from(socket.protocol) {
            libc::IPPROTO_UDP => PortProtocol::Udp,
            _ => PortProtocol::Tcp,
        };
        taken.push(TakenPort {
            protocol: protocol.into(),
            port: socket.port.into(),
            program,
            address: socket.at.map_or_else(String::new, |at| at.to_string()),
        });
    }
    let key = |port: &TakenPort| (port.protocol, port.port, port.address.clone());
    taken.sort_by_cached_key(key);
    taken.dedup_by_key(|port| key(port));
    taken.truncate(TAKEN_MAX);
    Ok(taken)
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use super::*;

    #[test]
    fn a_port_that_we_release_during_a_scan_is_not_that_of_another_program() {
        let ours = TcpListener::bind("127.0.0.1:0").unwrap();
        let port = ours.local_addr().unwrap().port();
        let mut listed = listening().unwrap();
        listed.retain(|socket| socket.port == port);
        assert_eq!(listed.len(), 1);
        drop(ours);
        assert_eq!(described(&listed).unwrap(), []);
    }
}
