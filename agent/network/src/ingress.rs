//! The ingress routing mesh: published ports that reach tasks on any node and keep the client's
//! source address.
//!
//! Every node and every published task has an address on the ingress network. A node DNATs traffic
//! for a published port to a task, without SNAT ([`node`]). The response must return through the
//! same node, because only that node can reverse the DNAT. The task identifies that node by the
//! source MAC address of the request ([`sandbox`]).

mod endpoint;
mod node;
mod overlaps;
mod plan;
mod ports;
mod resets;
mod rules;
pub mod sandbox;

/// The name of the ingress interface, on the host and in a sandbox.
pub use swarm_proto::defaults::INGRESS_LINK as LINK;

pub use self::node::Ingress;
pub use self::plan::targets;
