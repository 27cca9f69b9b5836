//! The names of our nftables tables.

/// The name of swarm's main nftables table, the same in every namespace and address family.
pub const TABLE: &str = "swarm";
/// The table for ports that are published through the ingress network.
pub const INGRESS_TABLE: &str = "swarm-ingress";
/// The table that steers the replies of published ports on the host.
pub const REPLIES_TABLE: &str = "swarm-replies";
/// The table that resets clients of published ports on the host.
pub const RESETS_TABLE: &str = "swarm-resets";
/// The table that enforces network policies inside a sandbox.
pub const POLICY_TABLE: &str = "swarm-policy";
/// The table that accepts unencrypted VXLAN only from members.
pub const VXLAN_TABLE: &str = "swarm-vxlan";
