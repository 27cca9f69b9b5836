//! Raft consensus built on openraft: log storage in sled, snapshots, transport and membership.
//!
//! [`RaftNode`] is the production [`swarm_store::Consensus`]. No other crate uses openraft. The
//! log, the snapshots and the member's Raft ID are stored encrypted in one directory of a
//! [`swarm_disk::Disk`]. Corruption in any of them prevents the manager from starting.

mod async_runtime;
mod config;
mod epoch;
mod error;
#[cfg(feature = "testing")]
pub mod fuzzing;
mod group;
mod log;
mod log_database;
mod member_file;
mod messages;
mod node;
mod paths;
mod pipeline;
mod proposals;
mod runtime;
mod service;
mod snapshot;
mod snapshot_policy;
mod state_machine;
#[cfg(test)]
mod stored_tests;
mod timing;
mod transport;
mod types;

pub use config::RaftConfig;
pub use epoch::{found, salvage};
pub use error::{DiskError, RaftFatal, StartError};
pub use group::Progress;
pub use node::RaftNode;
pub use service::RaftService;
pub use timing::RaftTiming;
pub use transport::Repeats;
