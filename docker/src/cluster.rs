//! The whole cluster as one engine: what `cluster.sock` serves.
//!
//! A manager answers. It asks the nodes over their own API ([`crate::nodes`]), and keeps nothing but the names of the
//! containers that were made here: those are in the managers' state. What is about one container goes to its node as it came.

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
pub mod place;
pub mod progress;
pub mod rules;
pub mod system;
pub mod volumes;
pub mod wish;
