//! Request and response types for a single engine's containers, images and volumes.
//!
//! Fields are declared in the order in which they are serialised. `None` is serialised as `null`
//! unless the field has `skip_serializing_if`. A field of type `Value` belongs to an unsupported
//! feature, unless its comment says otherwise. Deserialise these types with [`crate::decode`].

#![expect(missing_docs, reason = "Docker's API reference describes the fields")]

pub mod config;
pub mod container;
pub mod create;
pub mod endpoint;
pub mod exec;
pub mod host_config;
pub mod image;
mod mounts;
pub mod port;
pub mod progress;
pub mod prune;
pub mod stats;
pub mod stored;
pub mod system;
pub mod volume;
