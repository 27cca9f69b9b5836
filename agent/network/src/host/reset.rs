//! Ends the TCP connections whose other end is gone, including those that wait without sending anything.
//!
//! A reset needs the connection's sequence number, which conntrack does not reveal. But TCP answers a
//! stray SYN with an acknowledgement (RFC 5961, 4.2). A reject rule, another backend, or a peer that
//! has forgotten the connection answers that with the reset. A peer that has it ignores the packet.

use std::io;
use std::net::SocketAddr;
use std::os::fd::BorrowedFd;

use super::netns;
use super::nft::{Batch, Hook};
use super::packets::{Header, Sender, TCP};

const TCP_HEADER: u8 = 20;
/// Conntrack creates no entry for a SYN-ACK, and passes one from a server within a connection.
const SYN_ACK: u8 = 0x12;
/// The chain that [`exempt_prompts`] adds.
pub const UNTRACKED: &str = "exempt";

/// The end of a connection that may have outlived the other.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Survivor {
    pub addr: SocketAddr,
    /// The other end, as the survivor knows it.
    pub peer: SocketAddr,
}

impl Survivor {
    /// Makes it send an acknowledgement. TCP answers one prompt in 500 ms.
    pub(super) fn prompt(&self, sender: &mut Sender) -> io::Result<()> {
        let header = Header {
            from: self.peer.ip(),
            to: self.addr.ip(),
            protocol: TCP,
        };
        let mut tcp = [0; TCP_HEADER as usize];
        tcp[0..2].copy_from_slice(&self.peer.port().to_be_bytes());
        tcp[2..4].copy_from_slice(&self.addr.port().to_be_bytes());
        tcp[12..14].copy_from_slice(&[(TCP_HEADER / 4) << 4, SYN_ACK]);
        let sum = header.checksum(&tcp);
        tcp[16..18].copy_from_slice(&sum);
        sender.send(&header, &tcp)
    }
}

/// Adds a chain that hides the namespace's own prompts from conntrack. It would find them invalid,
/// and many firewalls drop such packets.
pub fn exempt_prompts(batch: &mut Batch) {
    let hook = Hook::filter(libc::NF_INET_LOCAL_OUT, libc::NF_IP_PRI_RAW);
    batch.add_chain(UNTRACKED, Some(hook));
    batch.add_rule(UNTRACKED, |rule| {
        rule.is_prompt().notrack();
    });
}

/// Prompts each survivor to send a packet.
pub fn prompt(netns: Option<BorrowedFd<'_>>, survivors: &[Survivor]) {
    let send_all = || {
        let mut sender = Sender::default();
        for survivor in survivors {
            if let Err(error) = survivor.prompt(&mut sender) {
                tracing::debug!(?survivor, %error, "cannot reset a connection");
            }
        }
        Ok(())
    };
    if !survivors.is_empty()
        && let Err(error) = netns::run_in(netns, send_all)
    {
        tracing::warn!(%error, "cannot prompt idle connections");
    }
}
