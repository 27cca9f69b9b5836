//! Standalone containers on this node, with the node's volumes and local networks.
//!
//! [`Containers`] is the entry point. It is opened at process start, whether or not the node is in
//! a swarm, and its state survives restarts as well as joining and leaving a swarm. Each container
//! has one loop: `machine` decides the next step and `driver` performs it. Each change is written
//! to disk before the client gets a response.

mod adopt;
pub mod attachments;
mod change;
mod connect;
pub mod copies;
mod create;
mod driver;
mod endpoints;
mod error;
pub mod etc_files;
mod events;
mod execs;
mod handle;
mod health;
pub mod host_files;
mod host_resolver;
mod link;
mod links;
mod machine;
mod migrations;
mod namespaces;
mod networks;
mod ownership;
mod pending_request;
mod port_ranges;
pub mod probe;
mod reattach;
mod registry;
mod request;
mod restart;
mod sandbox;
mod shared;
mod steps;
mod store;
pub mod tasks;
#[cfg(test)]
mod tests;
mod view;
mod volume_removal;
mod volumes;

pub use error::{ContainerError, ErrorKind};
pub use events::{Event, EventKind, Events};
pub use handle::{Containers, ContainersConfig};
pub use request::{NewContainer, NewExec, Remove, StopOptions, UpdateContainer, WaitUntil};
pub use view::{
    ContainerView, Ended, ExecView, LinkView, NetworkDriver, NetworkView, Pruned, VolumeView,
};
pub use volumes::{Ending, Promoted, StandbyLease, unmount_all};
