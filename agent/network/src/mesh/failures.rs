//! Exchanges [`FailedEndpoints`] with the other nodes of a mesh, over UDP.
//!
//! An endpoint that has failed never serves again, because its replacement has another ID. So a
//! message only adds to what the receiver knows, and loss, duplication and reordering are harmless.
//! The receiver forgets a failure when the managers remove the endpoint.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4};
use std::time::Duration;

use prost::Message as _;
use rustix::net::{AddressFamily, SocketFlags, SocketType, socket_with, sockopt};
use swarm_proto::v1::FailedEndpoints;
use swarm_proto::{NodeId, TaskId};
use tokio::net::UdpSocket;
use tokio::time::{Instant, sleep};

use crate::host::ping::enlarge_buffers;
use crate::tables::Tables;
use crate::timing::{ANNOUNCE_DURATION_MIN, ANNOUNCE_INTERVAL, ANNOUNCE_RETRY};

/// The UDP port inside a mesh's namespace. It is below the range of data-path ports, because the
/// encrypted mesh also contains VXLAN sockets.
const PORT: u16 = 790;
/// Maximum IDs per message, so that it fits a path with an MTU of 576 bytes.
const IDS_MAX: usize = 16;
/// Size of the receive buffer in bytes. A longer message is truncated.
const MESSAGE_MAX: usize = 1500;
/// Maximum number of messages that are sent at once, and the pause that follows them.
const BURST_MAX: usize = 64;
const BURST_PAUSE: Duration = Duration::from_millis(10);

/// Opens the non-blocking socket in the calling thread's namespace.
pub fn bind() -> io::Result<std::net::UdpSocket> {
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    let socket = socket_with(AddressFamily::INET, SocketType::DGRAM, flags, None)?;
    // The previous socket may not be closed yet.
    sockopt::set_socket_reuseaddr(&socket, true)?;
    rustix::net::bind(&socket, &SocketAddrV4::new(Ipv4Addr::UNSPECIFIED, PORT))?;
    let socket = socket.into();
    enlarge_buffers(&socket);
    Ok(socket)
}

/// Sends this node's failed endpoints to `peers`: at once when they change, and then at growing
/// intervals while there are any. Never returns.
pub async fn announce(socket: &UdpSocket, tables: &Tables, peers: impl Fn() -> Vec<Ipv4Addr>) {
    let mut failed = tables.failures_to_announce();
    let mut announced = Announced::default();
    let mut pause = ANNOUNCE_RETRY;
    loop {
        let ids = announced.update(&failed.borrow_and_update(), Instant::now());
        send(socket, &encode(&ids), &peers()).await;
        pause = tokio::select! {
            Ok(()) = failed.changed() => ANNOUNCE_RETRY,
            () = sleep(pause), if !ids.is_empty() => ANNOUNCE_INTERVAL.min(2 * pause),
            else => std::future::pending().await,
        };
    }
}

/// The endpoints being announced, each with the time of its first announcement.
#[derive(Default)]
struct Announced(BTreeMap<TaskId, Instant>);

impl Announced {
    /// Returns the endpoints to announce: those in `failed`, and those that were in it recently.
    /// This node may get the managers' new table at once, while a peer that cannot reach the
    /// managers has only these messages, and may lose the first.
    fn update(&mut self, failed: &BTreeSet<TaskId>, now: Instant) -> BTreeSet<TaskId> {
        for id in failed {
            self.0.entry(id.clone()).or_insert(now);
        }
        (self.0).retain(|id, since| failed.contains(id) || now - *since < ANNOUNCE_DURATION_MIN);
        self.0.keys().cloned().collect()
    }
}

async fn send(socket: &UdpSocket, messages: &[Vec<u8>], peers: &[Ipv4Addr]) {
    let mut sent = 0;
    for message in messages {
        for peer in peers {
            // A message that cannot be sent is repeated like a lost one.
            let _ = socket.send_to(message, (*peer, PORT)).await;
            sent += 1;
            if sent % BURST_MAX == 0 {
                sleep(BURST_PAUSE).await;
            }
        }
    }
}

/// Records the failures that other nodes announce, until the socket fails. `node_at` returns the
/// peer that has a mesh address.
pub async fn receive(
    socket: &UdpSocket,
    tables: &Tables,
    node_at: impl Fn(Ipv4Addr) -> Option<NodeId>,
) -> io::Result<()> {
    let mut buffer = vec![0; MESSAGE_MAX];
    loop {
        if let (length, SocketAddr::V4(from)) = socket.recv_from(&mut buffer).await?
            && let Some(node) = node_at(*from.ip())
            && let Ok(message) = FailedEndpoints::decode(&buffer[..length])
        {
            tables.add_remote_failures(&node, message.task_ids.iter().map(TaskId::from));
        }
    }
}

fn encode(failed: &BTreeSet<TaskId>) -> Vec<Vec<u8>> {
    let ids: Vec<String> = failed.iter().map(ToString::to_string).collect();
    let message = |ids: &[String]| FailedEndpoints {
        task_ids: ids.to_vec(),
    };
    let pages = ids.chunks(IDS_MAX);
    pages.map(|ids| message(ids).encode_to_vec()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failure_is_repeated_for_a_while_after_the_managers_have_learned_of_it() {
        let (failed, none) = (BTreeSet::from(["t1".into()]), BTreeSet::new());
        let (mut announced, start) = (Announced::default(), Instant::now());
        assert_eq!(announced.update(&failed, start), failed);
        assert_eq!(announced.update(&none, start + ANNOUNCE_INTERVAL), failed);
        let later = start + ANNOUNCE_DURATION_MIN;
        assert_eq!(announced.update(&failed, later), failed);
        assert_eq!(announced.update(&none, later), none);
    }

    #[test]
    fn a_large_set_is_split_into_small_messages() {
        let failed: BTreeSet<TaskId> = (0..1000).map(|n| format!("{n:025}").into()).collect();
        let mut decoded = BTreeSet::new();
        for message in encode(&failed) {
            assert!(message.len() <= 512);
            let ids = FailedEndpoints::decode(&message[..]).unwrap().task_ids;
            decoded.extend(ids.iter().map(TaskId::from));
        }
        assert_eq!(decoded, failed);
        assert!(encode(&BTreeSet::new()).is_empty());
    }
}
