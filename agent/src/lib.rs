//! Everything a node does: holds a session with a manager, runs its tasks,
//! builds their networks. Knows nothing of raft or the store.

pub mod agent;
pub mod assignments;
pub mod attachments;
mod bpf;
pub mod calls;
pub mod containers;
pub mod description;
#[cfg(feature = "fuzzing")]
pub mod fuzzing;
mod holdings;
pub(crate) mod host_files;
pub mod locked;
pub mod meter;
pub mod network;
pub mod owner;
mod panics;
mod process;
pub mod relay;
pub mod runtime;
pub mod session;
#[cfg(feature = "testing")]
pub mod simulated;
pub mod tasks;
mod timing;
pub mod volumes;

pub use agent::{Agent, AgentConfig, AgentError};
