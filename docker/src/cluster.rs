//! The API on `cluster.sock`, which presents the whole cluster as one Docker engine.
//!
//! A manager serves this API by querying each node's Docker API ([`crate::nodes`]). The only stored
//! state is one entry in the replicated store per cluster container (a container created through
//! this API). Requests about a single container are forwarded to that container's node.

pub mod container_config;
pub mod containers;
pub mod create;
pub mod entries;
pub mod events;
pub mod find;
pub mod forward;
pub mod images;
pub mod members;
pub mod names;
pub mod networks;
pub mod one_node;
pub mod placement;
pub mod progress;
pub mod rules;
pub mod system;
pub mod tasks;
pub mod volumes;
