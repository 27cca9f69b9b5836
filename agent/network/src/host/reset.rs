//! Ends the TCP connections whose other end is gone, including those that wait without sending anything.
//!
//! A reset needs the connection's sequence number, which conntrack does not reveal. But TCP answers a
//! stray SYN with an acknowledgement (RFC 5961, 4.2). A reject rule, another backend, or a peer that
//! has forgotten the connection answers that with the reset. A peer that has it ignores the packet.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::BorrowedFd;

use rustix::net::{
    AddressFamily, SendFlags, SocketFlags, SocketType, ipproto, sendto, socket_with,
};

use super::family::octets;
use super::netns;
use super::ping::checksum;
use super::sockets::Connections;

const TCP: u8 = libc::IPPROTO_TCP as u8;
const TCP_HEADER: u8 = 20;
const HOP_LIMIT: u8 = 64;
/// Conntrack creates no entry for a SYN-ACK, and firewalls on the way pass it within a connection.
const SYN_ACK: u8 = 0x12;

/// The end of a connection that may have outlived the other.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Survivor {
    pub addr: SocketAddr,
    /// The other end, as the survivor knows it.
    pub peer: SocketAddr,
}

/// Prompts each connection of a namespace to another one, which ends those that the peer has forgotten.
pub fn prompt_all(netns: BorrowedFd<'_>) -> io::Result<()> {
    let connections = netns::run_in(Some(netns), Connections::list)?;
    let survivors: Vec<Survivor> = connections
        .open_to_others()
        .map(|(addr, peer)| Survivor { addr, peer })
        .collect();
    prompt(Some(netns), &survivors);
    Ok(())
}

/// Prompts each survivor to send a packet.
pub fn prompt(netns: Option<BorrowedFd<'_>>, survivors: &[Survivor]) {
    let send = |family, is_ipv6| {
        let mut own = (survivors.iter()).filter(|it| it.addr.is_ipv6() == is_ipv6);
        let Some(first) = own.next() else {
            return io::Result::Ok(());
        };
        let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
        let socket = socket_with(family, SocketType::RAW, flags, Some(ipproto::RAW))?;
        for survivor in [first].into_iter().chain(own) {
            let to = SocketAddr::new(survivor.addr.ip(), 0);
            if let Err(error) = sendto(&socket, &packet(survivor), SendFlags::empty(), &to) {
                tracing::debug!(?survivor, %error, "cannot reset a connection");
            }
        }
        Ok(())
    };
    let both = || send(AddressFamily::INET, false).and(send(AddressFamily::INET6, true));
    if !survivors.is_empty()
        && let Err(error) = netns::run_in(netns, both)
    {
        tracing::warn!(%error, "cannot prompt idle connections");
    }
}

/// Builds the IP packet. For IPv4, the kernel fills in its length and its header's checksum.
fn packet(Survivor { addr, peer }: &Survivor) -> Vec<u8> {
    let addresses = [octets(peer.ip()), octets(addr.ip())].concat();
    let mut tcp = [0; TCP_HEADER as usize];
    tcp[0..2].copy_from_slice(&peer.port().to_be_bytes());
    tcp[2..4].copy_from_slice(&addr.port().to_be_bytes());
    tcp[12..14].copy_from_slice(&[(TCP_HEADER / 4) << 4, SYN_ACK]);
    let sum = checksum(&[&addresses[..], &[0, TCP, 0, TCP_HEADER], &tcp].concat());
    tcp[16..18].copy_from_slice(&sum);
    let header: &[u8] = match addr.ip() {
        IpAddr::V4(_) => &[0x45, 0, 0, 0, 0, 0, 0, 0, HOP_LIMIT, TCP, 0, 0],
        IpAddr::V6(_) => &[0x60, 0, 0, 0, 0, TCP_HEADER, TCP, HOP_LIMIT],
    };
    [header, &addresses, &tcp].concat()
}
