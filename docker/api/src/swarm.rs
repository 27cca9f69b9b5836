//! Swarm-mode objects: services, tasks, nodes, networks, secrets, configs and the cluster.
//!
//! `From` converts a protobuf message to what Docker returns, and `TryFrom` converts a request to a
//! protobuf message. `TryFrom` checks only what is lost in the conversion: enum names, and features
//! that have no protobuf field. The managers validate the rest, as they do for any client.
//!
//! # Extensions
//!
//! The `swarm` CLI prints more than Docker does: settings that Docker lacks, and a few fields that
//! Docker omits when they are empty. The `extended` constructors add both, and never change a field
//! that Docker returns. Extension fields are ignored in requests.

#![allow(missing_docs)] // Docker's API reference describes the fields.

pub mod cluster;
pub mod container_spec;
pub mod endpoint;
pub mod event;
pub mod extra;
pub mod file;
pub mod info;
mod keyword;
pub mod meta;
pub mod network;
pub mod node;
pub mod resources;
pub mod service;
pub mod service_spec;
pub mod shown;
pub mod task;
pub mod task_spec;
pub mod tls;

#[cfg(test)]
mod tests;
