//! The API on `cluster.sock`, which presents the whole cluster as one Docker engine.
//!
//! A manager serves it by querying each node's API ([`crate::nodes`]). Its only state is one entry
//! per cluster container (a container created through this API) in the replicated store. Requests
//! about a single container are forwarded to its node.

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
pub mod placement;
pub mod progress;
pub mod rules;
pub mod system;
pub mod volumes;
