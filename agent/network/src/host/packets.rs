//! Builds IP packets with any source address, and sends them through a raw socket.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::OwnedFd;

use rustix::net::{
    AddressFamily, SendFlags, SocketFlags, SocketType, ipproto, sendto, socket_with,
};

use super::family::octets;
use super::ping::checksum;

pub const TCP: u8 = libc::IPPROTO_TCP as u8;
const IPV4_HEADER: u16 = 20;
const HOP_LIMIT: u8 = 64;

/// The header fields of an IP packet. Both addresses are of one family.
#[derive(Clone, Copy, Debug)]
pub struct Header {
    pub from: IpAddr,
    pub to: IpAddr,
    pub protocol: u8,
}

impl Header {
    /// Builds the packet. For IPv4, the kernel fills in the header's checksum.
    pub fn packet(&self, payload: &[u8]) -> Vec<u8> {
        let length = payload.len() as u16;
        let start: &[u8] = if self.to.is_ipv4() {
            let [high, low] = (IPV4_HEADER + length).to_be_bytes();
            &[
                0x45,
                0,
                high,
                low,
                0,
                0,
                0,
                0,
                HOP_LIMIT,
                self.protocol,
                0,
                0,
            ]
        } else {
            let [high, low] = length.to_be_bytes();
            &[0x60, 0, 0, 0, high, low, self.protocol, HOP_LIMIT]
        };
        [start, &octets(self.from), &octets(self.to), payload].concat()
    }

    /// Computes the checksum of TCP or ICMPv6, which also covers these fields.
    pub fn checksum(&self, payload: &[u8]) -> [u8; 2] {
        let [high, low] = (payload.len() as u16).to_be_bytes();
        let rest = [0, self.protocol, high, low];
        checksum(&[&octets(self.from)[..], &octets(self.to), &rest, payload].concat())
    }
}

/// Sends packets in the calling thread's namespace. It opens a family's socket on first use,
/// because the kernel may lack IPv6.
#[derive(Debug, Default)]
pub struct Sender {
    ipv4: Option<OwnedFd>,
    ipv6: Option<OwnedFd>,
}

impl Sender {
    /// Sends a packet without blocking.
    pub fn send(&mut self, header: &Header, payload: &[u8]) -> io::Result<()> {
        let (family, slot) = match header.to {
            IpAddr::V4(_) => (AddressFamily::INET, &mut self.ipv4),
            IpAddr::V6(_) => (AddressFamily::INET6, &mut self.ipv6),
        };
        let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
        let socket = match slot {
            Some(socket) => socket,
            None => slot.insert(socket_with(
                family,
                SocketType::RAW,
                flags,
                Some(ipproto::RAW),
            )?),
        };
        let to = SocketAddr::new(header.to, 0);
        sendto(socket, &header.packet(payload), SendFlags::empty(), &to)?;
        Ok(())
    }
}
