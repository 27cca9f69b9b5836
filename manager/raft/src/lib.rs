//! Consensus and disk: openraft on sled, snapshots, transport, membership.
//!
//! [`RaftNode`] is the real [`swarm_store::Consensus`]. Everything of openraft
//! stays in this crate. Log, snapshots and the member's ID live in one directory
//! of the [`swarm_disk::Disk`] that is given, encrypted; what cannot be read as it was written keeps the
//! manager from starting.

mod disk;
mod epoch;
mod error;
#[cfg(feature = "fuzzing")]
pub mod fuzzing;
mod group;
mod log;
mod member;
mod node;
mod proposals;
mod runtime;
mod service;
mod snapshot;
mod state_machine;
mod timing;
mod transport;
mod types;
mod weight;

pub use epoch::{found, salvage};
pub use error::{DiskError, RaftFatal, StartError};
pub use group::Progress;
pub use node::{RaftConfig, RaftNode};
pub use service::RaftService;
pub use swarm_disk::Threads;
pub use timing::RaftTiming;
pub use transport::Repeats;
