//! Which nodes take part in the exchange of images. Pure.

use swarm_proto::v1::Node;

/// Whether the node can send and receive images now.
#[must_use]
pub fn is_reachable(node: &Node) -> bool {
    node.is_ready() && !node.is_too_old()
}
