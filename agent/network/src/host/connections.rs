//! Brings both ends of each TCP connection of a namespace up to date after an outage.

use std::io;
use std::os::fd::BorrowedFd;

use super::reset::{self, Survivor};
use super::sockets::Connections;
use super::{backoff, netns};

/// Retransmits what the outage has held up, and ends the connections that the peer has forgotten.
pub fn check(netns: BorrowedFd<'_>) -> io::Result<()> {
    let connections = netns::run_in(Some(netns), || {
        let connections = Connections::list()?;
        // This comes first, because it needs an answer to its own prompt.
        if let Err(error) = backoff::undo(connections.stalled()) {
            tracing::debug!(%error, "cannot resume the stalled connections");
        }
        Ok(connections)
    })?;
    let survivors: Vec<Survivor> = connections
        .open_to_others()
        .map(|(addr, peer)| Survivor { addr, peer })
        .collect();
    reset::prompt(Some(netns), &survivors);
    Ok(())
}
