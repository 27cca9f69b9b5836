//! A minimal nftables and conntrack client over netlink, with atomic batches.
//!
//! Supports only the features that this project uses. Does not run the `nft` program.

mod batch;
mod client;
mod conntrack;
mod ended;
mod forwarded;
mod protocol;
mod rule;
mod tables;

pub use batch::{Batch, Hook, Value};
pub use client::Nft;
#[cfg(feature = "testing")]
pub(crate) use client::parse_elements;
pub(crate) use conntrack::Flow;
#[cfg(feature = "testing")]
pub(crate) use conntrack::parse_connection;
pub use ended::{EndedFlow, ended_flows};
pub use forwarded::count_forwarded;
pub use protocol::{
    TYPE_LINK, TYPE_PORT, TYPE_PROTO_PORT, address_and_port, address_protocol_and_port, link_name,
    two_addresses_and_ports,
};
pub use rule::{Rule, local_tests};
pub use tables::{INGRESS_TABLE, POLICY_TABLE, REPLIES_TABLE, RESETS_TABLE, TABLE, VXLAN_TABLE};
