//! The node's assignments: validation, persistence and programming of the network tables.

pub mod state;
pub mod store;
pub(crate) mod tables;
