//! The node agent: keeps a session with a manager, runs the node's tasks and builds their networks.
//! Does not depend on Raft or the cluster store.

pub mod agent;
pub mod assignments;
pub mod attachments;
mod bpf;
pub mod containers;
pub mod description;
#[cfg(feature = "fuzzing")]
pub mod fuzzing;
pub(crate) mod host_files;
pub mod locked;
pub mod meter;
pub mod network;
pub mod outbound_connections;
pub mod owner;
mod panics;
mod process;
mod recovery_inventory;
pub mod relay;
pub mod runtime;
pub mod session;
#[cfg(feature = "testing")]
pub mod simulated;
pub mod tasks;
mod timing;
pub mod volumes;

pub use agent::{Agent, AgentConfig, AgentError};
