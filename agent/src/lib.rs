//! The node agent: keeps a session with a manager, runs the node's tasks and builds their networks.
//! Does not depend on Raft or the cluster store.

pub mod agent;
mod assets;
pub mod assignments;
pub mod audit;
pub mod backups;
pub mod calls;
pub mod description;
mod directories;
pub mod disk_consumers;
pub mod docker_import;
mod error;
#[cfg(feature = "testing")]
pub mod fuzzing;
mod garbage;
pub mod locked;
mod manager_link;
pub mod meter;
pub mod offline;
mod recovery_inventory;
pub mod relay;
mod retained_logs;
pub mod session;
pub mod shutdown;
#[cfg(feature = "testing")]
pub mod simulated;
pub mod tasks;
mod timing;
pub mod volumes;

pub use agent::{Agent, AgentConfig};
pub use error::AgentError;
pub use manager_link::ManagerLink;
