//! Makes TCP retransmit now what it could not deliver in an outage.
//!
//! TCP doubles its timeout with each retransmission, so data and an orderly close can arrive as long
//! after an outage as it lasted. Each ICMP "destination unreachable" for the oldest unacknowledged
//! segment undoes one doubling (RFC 6069), and is no error for an established connection. The kernel
//! does not list that segment's sequence number, so it is derived from a prompted acknowledgement.

use std::io;
use std::net::IpAddr;
use std::os::fd::OwnedFd;

use rustix::io::Errno;
use rustix::net::{AddressFamily, RecvFlags, SocketFlags, SocketType, eth, recv, socket_with};

use super::packets::{Header, Sender, TCP};
use super::ping::checksum;
use super::reset::Survivor;
use super::sockets::Stalled;

/// How many packets are searched for one acknowledgement, in a namespace with other traffic.
const PACKETS_MAX: usize = 256;
/// Room for an IP header with options, and the start of a TCP header.
const HEADERS_MAX: usize = 80;

/// Undoes the backoff of these connections of the calling thread's namespace. One whose
/// acknowledgement is missed is left for the next call.
pub fn undo(connections: impl Iterator<Item = Stalled>) -> io::Result<()> {
    let mut connections = connections.peekable();
    if connections.peek().is_none() {
        return Ok(());
    }
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    let tap = socket_with(
        AddressFamily::PACKET,
        SocketType::DGRAM,
        flags,
        Some(eth::ALL),
    )?;
    let mut sender = Sender::default();
    for connection in connections {
        if let Err(error) = undo_one(&connection, &tap, &mut sender) {
            tracing::debug!(?connection, %error, "cannot resume a connection");
        }
    }
    Ok(())
}

fn undo_one(connection: &Stalled, tap: &OwnedFd, sender: &mut Sender) -> io::Result<()> {
    let Stalled { addr, peer, .. } = *connection;
    // The kernel answers before the call returns.
    Survivor { addr, peer }.prompt(sender)?;
    let Some(next) = last_sequence_number(tap, addr.port())? else {
        return Ok(());
    };
    let (header, message) = unreachable(connection, next.wrapping_sub(connection.in_flight));
    for _ in 0..connection.retransmissions {
        sender.send(&header, &message)?;
    }
    Ok(())
}

/// Empties the tap, and returns the sequence number of the last acknowledgement from `port`.
/// Addresses are not compared, because NAT may have changed them.
fn last_sequence_number(tap: &OwnedFd, port: u16) -> io::Result<Option<u32>> {
    let mut last = None;
    for _ in 0..PACKETS_MAX {
        let mut packet = [0; HEADERS_MAX];
        let length = match recv(tap, &mut packet[..], RecvFlags::empty()) {
            Ok((length, _)) => length,
            Err(Errno::AGAIN) => break,
            Err(error) => return Err(error.into()),
        };
        last = acknowledgement_from(&packet[..length], port).or(last);
    }
    Ok(last)
}

/// Returns the sequence number of an IP packet, if it is a TCP acknowledgement from `port`.
fn acknowledgement_from(packet: &[u8], port: u16) -> Option<u32> {
    const FIN_SYN_RST_ACK: u8 = 0x17;
    const ACK: u8 = 0x10;
    let (protocol, header_length) = match packet.first()? >> 4 {
        4 => (packet.get(9)?, usize::from(packet[0] & 0x0f) * 4),
        6 => (packet.get(6)?, 40),
        _ => return None,
    };
    let tcp = packet.get(header_length..)?.first_chunk::<14>()?;
    let is_wanted =
        *protocol == TCP && tcp[..2] == port.to_be_bytes() && tcp[13] & FIN_SYN_RST_ACK == ACK;
    is_wanted.then(|| u32::from_be_bytes([tcp[4], tcp[5], tcp[6], tcp[7]]))
}

/// Builds the ICMP message that reports no route for the segment with this sequence number.
fn unreachable(connection: &Stalled, sequence_number: u32) -> (Header, Vec<u8>) {
    let Stalled { addr, peer, .. } = *connection;
    let segment = [
        &addr.port().to_be_bytes()[..],
        &peer.port().to_be_bytes(),
        &sequence_number.to_be_bytes(),
    ];
    let quoted = Header {
        from: addr.ip(),
        to: peer.ip(),
        protocol: TCP,
    };
    let (protocol, kind) = match addr.ip() {
        IpAddr::V4(_) => (libc::IPPROTO_ICMP, 3),
        IpAddr::V6(_) => (libc::IPPROTO_ICMPV6, 1),
    };
    let header = Header {
        from: addr.ip(),
        to: addr.ip(),
        protocol: protocol as u8,
    };
    let mut message = vec![kind, 0, 0, 0, 0, 0, 0, 0];
    message.extend(quoted.packet(&segment.concat()));
    let sum = match addr.ip() {
        IpAddr::V4(_) => checksum(&message),
        IpAddr::V6(_) => header.checksum(&message),
    };
    message[2..4].copy_from_slice(&sum);
    (header, message)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_plain_acknowledgement_from_the_port_gives_a_sequence_number() {
        for address in ["10.0.0.2", "fd00::2"] {
            let address = address.parse().unwrap();
            let packet = |protocol, flags| {
                let (from, to) = (address, address);
                let header = Header { from, to, protocol };
                header.packet(&[0, 80, 9, 9, 0, 0, 1, 2, 0, 0, 0, 0, 0x50, flags])
            };
            let acknowledgement = packet(TCP, 0x10);
            assert_eq!(acknowledgement_from(&acknowledgement, 80), Some(258));
            assert_eq!(acknowledgement_from(&acknowledgement, 81), None);
            assert_eq!(acknowledgement_from(&packet(TCP, 0x12), 80), None);
            assert_eq!(acknowledgement_from(&packet(17, 0x10), 80), None);
            for length in 0..acknowledgement.len() {
                assert_eq!(acknowledgement_from(&acknowledgement[..length], 80), None);
            }
        }
    }
}
