//! Exchanges [`FailedEndpoints`] with the other nodes of a mesh, over UDP.
//!
//! The receiver keeps the highest count of [`Transitions`] for each endpoint, so duplication and
//! reordering are harmless, and repetition makes up for loss.
//! The receiver forgets a failure when the managers remove the endpoint.

use std::collections::BTreeMap;
use std::io;
use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4};
use std::time::Duration;

use prost::Message as _;
use rustix::net::{AddressFamily, SocketFlags, SocketType, socket_with, sockopt};
use swarm_proto::backoff::Backoff;
use swarm_proto::v1::FailedEndpoints;
use swarm_proto::{NodeId, TaskId};
use tokio::net::UdpSocket;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep};

use crate::failover::{EndpointStates, Transitions};
use crate::host::ping::enlarge_buffers;
use crate::tables::Tables;
use crate::timing::{ANNOUNCE_DURATION_MIN, ANNOUNCE_INTERVAL, ANNOUNCE_RETRY};

/// The UDP port inside a mesh's namespace. It is below the range of data-path ports, because the
/// encrypted mesh also contains VXLAN sockets.
pub const PORT: u16 = 790;
/// Maximum IDs per message, so that it fits a path with an MTU of 576 bytes.
const IDS_MAX: usize = 14;
/// Size of the receive buffer in bytes. A longer message is truncated.
const MESSAGE_MAX: usize = 1500;
/// Maximum number of messages that are sent at once, and the pause that follows them.
const BURST_MAX: usize = 64;
const BURST_PAUSE: Duration = Duration::from_millis(10);

/// Opens a non-blocking socket in the calling thread's namespace.
pub fn bind(port: u16) -> io::Result<std::net::UdpSocket> {
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    let socket = socket_with(AddressFamily::INET, SocketType::DGRAM, flags, None)?;
    // The previous socket may not be closed yet.
    sockopt::set_socket_reuseaddr(&socket, true)?;
    rustix::net::bind(&socket, &SocketAddrV4::new(Ipv4Addr::UNSPECIFIED, port))?;
    let socket = socket.into();
    enlarge_buffers(&socket);
    Ok(socket)
}

/// Sends this node's failed endpoints to `peers`: at once when they change, and then at growing
/// intervals while there are any. Never returns.
pub async fn announce(socket: &UdpSocket, tables: &Tables, peers: impl Fn() -> Vec<Ipv4Addr>) {
    let mut failed = tables.failures_to_announce();
    let mut announced = Announced::default();
    let mut backoff = Backoff::new(ANNOUNCE_RETRY, ANNOUNCE_INTERVAL);
    loop {
        let ids = announced.update(&failed.borrow_and_update(), Instant::now());
        send(socket, &encode(&ids), &peers()).await;
        tokio::select! {
            Ok(()) = failed.changed() => backoff.reset(),
            () = sleep(backoff.next_delay()), if !ids.is_empty() => {}
            else => std::future::pending().await,
        }
    }
}

/// Tells `peers`, once, that this node reaches them again.
pub async fn announce_return(socket: &UdpSocket, peers: Vec<Ipv4Addr>) {
    let message = FailedEndpoints {
        path_has_returned: true,
        ..FailedEndpoints::default()
    };
    send(socket, &[message.encode_to_vec()], &peers).await;
}

/// The endpoints being announced, each with its state and when that was first announced.
#[derive(Default)]
struct Announced(BTreeMap<TaskId, (Transitions, Instant)>);

impl Announced {
    /// Returns the endpoints to announce: those in `failed`, and those that were in it recently.
    /// This node may get the managers' new table at once, while a peer that cannot reach the
    /// managers has only these messages, and may lose the first.
    fn update(&mut self, failed: &EndpointStates, now: Instant) -> EndpointStates {
        for (id, state) in failed {
            if self.0.get(id).is_none_or(|(known, _)| known != state) {
                self.0.insert(id.clone(), (*state, now));
            }
        }
        self.0.retain(|id, (_, since)| {
            failed.contains_key(id) || now - *since < ANNOUNCE_DURATION_MIN
        });
        self.0
            .iter()
            .map(|(id, (state, _))| (id.clone(), *state))
            .collect()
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

/// Records the failures and returns that other nodes announce, until the socket fails. `node_at`
/// returns the peer that has a mesh address.
pub async fn receive(
    socket: &UdpSocket,
    tables: &Tables,
    path_returned: &Notify,
    node_at: impl Fn(Ipv4Addr) -> Option<NodeId>,
) -> io::Result<()> {
    let mut buffer = vec![0; MESSAGE_MAX];
    loop {
        if let (length, SocketAddr::V4(from)) = socket.recv_from(&mut buffer).await?
            && let Some(node) = node_at(*from.ip())
            && let Ok(message) = FailedEndpoints::decode(&buffer[..length])
        {
            if message.path_has_returned {
                path_returned.notify_one();
            }
            tables.add_remote_failures(&node, states_in(message));
        }
    }
}

fn states_in(message: FailedEndpoints) -> impl Iterator<Item = (TaskId, Transitions)> {
    let ended = message
        .task_ids
        .into_iter()
        .map(|id| (id.into(), Transitions::ENDED));
    ended.chain(
        message
            .transitions
            .into_iter()
            .map(|(id, count)| (id.into(), Transitions(count))),
    )
}

fn encode(failed: &EndpointStates) -> Vec<Vec<u8>> {
    let encode_page = |page: &[(&TaskId, &Transitions)]| {
        let mut message = FailedEndpoints::default();
        for (id, state) in page {
            match **state {
                Transitions::ENDED => message.task_ids.push(id.to_string()),
                Transitions(count) => drop(message.transitions.insert(id.to_string(), count)),
            }
        }
        message.encode_to_vec()
    };
    Vec::from_iter(failed)
        .chunks(IDS_MAX)
        .map(encode_page)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failure_is_repeated_for_a_while_after_the_managers_have_learned_of_it() {
        let (failed, none) = (
            BTreeMap::from([("t1".into(), Transitions::ENDED)]),
            BTreeMap::new(),
        );
        let (mut announced, start) = (Announced::default(), Instant::now());
        assert_eq!(announced.update(&failed, start), failed);
        assert_eq!(announced.update(&none, start + ANNOUNCE_INTERVAL), failed);
        let later = start + ANNOUNCE_DURATION_MIN;
        assert_eq!(announced.update(&failed, later), failed);
        assert_eq!(announced.update(&none, later), none);
    }

    #[test]
    fn a_large_set_is_split_into_small_messages() {
        let failed: EndpointStates = (0..1000)
            .map(|n| (format!("{n:025}").into(), Transitions(u32::MAX - n / 500)))
            .collect();
        let mut decoded = BTreeMap::new();
        for message in encode(&failed) {
            assert!(message.len() <= 512);
            decoded.extend(states_in(FailedEndpoints::decode(&message[..]).unwrap()));
        }
        assert_eq!(decoded, failed);
        assert!(encode(&BTreeMap::new()).is_empty());
    }
}
