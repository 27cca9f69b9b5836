//! Persons' own containers on this node, with their volumes and the node's own networks.
//!
//! [`Containers`] is the handle that everybody uses. It is opened when the process starts, whether the node is in a swarm or
//! not, and what it keeps outlives both: joining or leaving a swarm touches none of it. Each container has one loop: `machine`
//! decides the next step, `driver` performs it. What is answered is on disk.

mod adopt;
mod asked;
mod change;
mod create;
mod driver;
mod error;
mod events;
mod execs;
mod for_tasks;
mod handle;
mod health;
mod kept;
mod machine;
mod networks;
mod ownership;
mod reattach;
mod request;
mod roster;
mod sandbox;
mod shared;
mod steps;
mod task_view;
#[cfg(test)]
mod tests;
mod view;
mod volume_removal;
mod volumes;

pub use error::{ContainerError, ErrorKind};
pub use events::{Event, EventKind, Events};
pub use handle::{Containers, ContainersConfig};
pub use request::{NewContainer, NewExec, Remove, StopOptions, UpdateContainer, WaitUntil};
pub use view::{ContainerView, Ended, ExecView, NetworkDriver, NetworkView, Pruned, VolumeView};
pub use volumes::unmount_all;
