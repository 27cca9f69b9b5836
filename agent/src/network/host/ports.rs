//! Ports of the host that lead to containers: taken, so that no other program gets them.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::os::fd::{AsRawFd, OwnedFd};
use std::{fs, io, process};

use nix::sys::socket::{
    AddressFamily, Backlog, SockFlag, SockType, SockaddrStorage, bind, listen, setsockopt, socket,
    sockopt,
};

use swarm_proto::v1::{PortProtocol, TakenPort};

use super::Host;
use super::sockets::{self, Listed};

/// A host with more such ports is described by its first.
const TAKEN_MAX: usize = 256;

/// Takes a port, at one of the host's addresses or at all; 0 = any free one. There is no socket when only the remains of closed
/// connections hold it, whose program has ended: then the port is ours, and the socket can be had later.
///
/// # Errors
/// `EADDRINUSE`: a program has it. `EADDRNOTAVAIL`: the host has not that address.
pub fn hold(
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
                && sockets::of_programs(protocol)?
                    .iter()
                    .all(|found| found.port != port) =>
        {
            Ok((None, port))
        }
        Err(error) => Err(error),
    })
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
    refuse_all(&holder)?;
    if tcp {
        setsockopt(&holder, sockopt::ReuseAddr, &true)?;
    }
    bind(
        holder.as_raw_fd(),
        &SockaddrStorage::from(SocketAddr::new(at, port)),
    )?;
    if tcp {
        // Otherwise others could share the port in the same way.
        listen(&holder, Backlog::new(1)?)?;
    }
    let bound = SocketAddr::try_from(rustix::net::getsockname(&holder)?)?;
    Ok((holder, bound.port()))
}

/// Packets never come here while our rules are in place. While they are not, a client gets no answer
/// and tries again, which is better than a connection to nobody.
fn refuse_all(socket: &OwnedFd) -> io::Result<()> {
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
    // SAFETY: the pointers and lengths describe `program` and its one instruction, which live across the call.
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

/// The program that has a port in the calling thread's namespace; `None` if it is not to be found.
pub fn program_at(protocol: u8, port: u16) -> io::Result<Option<String>> {
    let sockets = sockets::of_programs(protocol)?.into_iter();
    let here = sockets.filter(|socket| socket.port == port);
    let own = process::id() as i32;
    let owners = sockets::owners(&here.map(|socket| socket.inode).collect());
    let mut others = owners.into_values().filter(|(pid, _)| *pid != own);
    Ok(others.next().map(|(_, program)| program))
}

/// Ports at which other programs than this one wait for callers.
#[derive(Debug, Default)]
pub struct Taken {
    /// Numbers of the sockets.
    seen: Vec<u32>,
    ports: Vec<TakenPort>,
}

impl Taken {
    /// Those of the calling thread's namespace now. Only what is new costs a look at all processes.
    pub fn look(mut self) -> io::Result<Self> {
        let range = fs::read_to_string("/proc/sys/net/ipv4/ip_local_port_range")?;
        let first = range.split_whitespace().next();
        let chosen_from: u16 = first
            .and_then(|first| first.parse().ok())
            .unwrap_or(u16::MAX);
        let mut waiting = sockets::of_programs(libc::IPPROTO_TCP as u8)?;
        let datagrams = sockets::of_programs(libc::IPPROTO_UDP as u8)?.into_iter();
        // Who asks by datagrams has a port for the answers, for a moment.
        waiting.extend(datagrams.filter(|socket| socket.port < chosen_from));
        waiting.retain(Listed::waits);
        let seen = waiting.iter().map(|socket| socket.inode).collect();
        if seen != self.seen {
            self.ports = described(&waiting);
            self.seen = seen;
        }
        Ok(self)
    }

    /// In order.
    pub fn ports(&self) -> &[TakenPort] {
        &self.ports
    }
}

fn described(sockets: &[Listed]) -> Vec<TakenPort> {
    let owners = sockets::owners(&sockets.iter().map(|socket| socket.inode).collect());
    let mut taken = Vec::new();
    for socket in sockets {
        let owner = owners.get(&socket.inode);
        if owner.is_some_and(|(pid, _)| *pid == process::id() as i32) {
            continue;
        }
        let protocol = match i32::from(socket.protocol) {
            libc::IPPROTO_UDP => PortProtocol::Udp,
            _ => PortProtocol::Tcp,
        };
        taken.push(TakenPort {
            protocol: protocol.into(),
            port: socket.port.into(),
            program: owner.map_or_else(String::new, |(_, program)| program.clone()),
            address: socket.at.map_or_else(String::new, |at| at.to_string()),
        });
    }
    let key = |port: &TakenPort| (port.protocol, port.port, port.address.clone());
    taken.sort_by_cached_key(key);
    taken.dedup_by_key(|port| key(port));
    taken.truncate(TAKEN_MAX);
    taken
}
