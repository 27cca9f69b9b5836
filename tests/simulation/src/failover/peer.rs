//! The true state of the path from a caller to another node, and how long it has lasted.

use swarm_proto::NodeId;

use super::host::Host;
use crate::units::{HostId, MILLI};
use crate::world;

/// Interval at which a caller reads its replies and sends its probes. It exceeds any round trip
/// within a region.
pub const TICK: u64 = 20 * MILLI;
/// Highest packet loss, in parts per million and each direction, that must not cause a failover.
const TOLERATED_LOSS: u64 = 50_000;

/// Whether packets can travel to a node and back.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Path {
    /// The node is off or has no network, or a direction is cut.
    #[default]
    Down,
    /// The loss is so high that either verdict is acceptable.
    Lossy,
    Up,
}

/// A node that has a backend in one of a caller's tables. Durations count only the time in which
/// the caller was running.
#[derive(Debug, Default)]
pub struct Peer {
    /// The host whose kernel has the node's addresses, if any.
    pub host: Option<HostId>,
    pub path: Path,
    /// The most that distance adds to a round trip to the node.
    pub distance: u64,
    /// Time since `path` last changed.
    pub path_for: u64,
    /// Time for which every announcement of the node's agent would have arrived.
    pub reachable_for: u64,
    /// Whether the detector knows the round-trip time: the node has replied, and no pause of the
    /// caller delayed the last reply.
    pub is_measured: bool,
}

impl Peer {
    /// Updates the state of the path from `caller`, which has run for `elapsed` since the last call.
    pub fn observe(&mut self, node: &NodeId, caller: HostId, hosts: &[Host], elapsed: u64) {
        let is_node = |host: &HostId| hosts[*host].node.as_ref() == Some(node);
        self.host = self
            .host
            .filter(is_node)
            .or_else(|| (0..hosts.len()).find(is_node));
        if let Some(host) = self.host {
            self.distance = world::with(|world| world.fabric.distance(caller, host));
        }
        let host = self.host.filter(|host| hosts[*host].replies);
        let loss = host.and_then(|host| {
            world::with(|world| {
                let there = world.fabric.datagram_loss(caller, host)?;
                Some(there.max(world.fabric.datagram_loss(host, caller)?))
            })
        });
        let path = match loss {
            None => Path::Down,
            Some(0..=TOLERATED_LOSS) => Path::Up,
            Some(_) => Path::Lossy,
        };
        self.path_for = if std::mem::replace(&mut self.path, path) == path {
            self.path_for + elapsed
        } else {
            0
        };
        self.reachable_for = if loss == Some(0) && host.is_some_and(|host| hosts[host].is_running) {
            self.reachable_for + elapsed
        } else {
            0
        };
    }
}
