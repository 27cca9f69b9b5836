//! The node lifecycle as a library, shared by `swarmd` and the simulation.
//!
//! [`Node`] owns all components; [`Environment`] supplies their external dependencies.

pub mod address;
mod address_flags;
mod autolock;
mod backup_service;
mod beside_docker;
pub mod config;
pub mod docker;
mod docker_events;
pub mod down;
pub mod environment;
#[cfg(feature = "testing")]
pub mod fuzzing;
mod grpc_routes;
pub mod host;
mod identity_claim;
mod image_service;
mod init;
mod local_connector;
mod local_service;
pub mod log_filter;
pub mod manager;
pub mod member;
pub mod metrics;
pub mod node;
mod pinned;
mod port_forward;
mod port_test;
pub mod query_context;
mod quorum_recovery;
mod raft_dir;
mod recovery_service;
mod reflection;
mod route_logs;
pub mod router;
mod run_dir;
pub mod settings;
pub mod startup;
#[cfg(feature = "testing")]
pub mod testing;
pub mod timing;
pub mod upgrade;

pub use crate::environment::{Environment, Tune};
pub use crate::grpc_routes::local_services;
pub use crate::host::{Host, SystemHost};
pub use crate::node::Node;
pub use crate::router::{LocalRouter, ManagerSlot};
