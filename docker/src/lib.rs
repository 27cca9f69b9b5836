//! The Docker Engine API, for one node or for the whole cluster.
//!
//! Translates between Docker's JSON and protobuf messages. Swarm requests go to the node's gRPC
//! services in-process, so the same validation and authorization apply as for any gRPC client.
//! Requests about local containers go to the engine's `Containers` handle. The server runs one loop
//! per connection.

mod api;
mod builder;
mod cache;
pub mod cluster;
mod disk_usage;
mod ended_task_cache;
mod event_log;
pub mod failed_lookups;
pub mod filters;
#[cfg(feature = "testing")]
pub mod fuzzing;
mod hidden;
pub mod hijack;
mod json_error;
pub mod listen;
pub mod node;
mod nodes;
mod request;
pub mod response;
pub mod router;
mod routes;
mod server;
pub mod swarm;
mod system;
pub mod version;
mod websocket;

pub use crate::api::{Api, EngineInfo, TaskAudit};
pub use crate::event_log::EventLog;
pub use crate::server::{Client, serve, serve_cluster};
