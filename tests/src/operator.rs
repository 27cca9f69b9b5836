//! A random operator: applies seeded operations and faults to a cluster, and checks its workload
//! after each step.
//!
//! There are two workloads: generated [`stacks`] and the reference application, [`app`]. They share the lab
//! (`site`), the drawing of steps (`steps`) and the sampling of `swarm status` (`status`).

pub mod app;
mod site;
pub mod stacks;
mod status;
mod steps;

pub use self::steps::{Selection, Tally};
