//! A random operator: applies seeded operations and faults to a cluster, and checks its workload
//! after each step.
//!
//! There are two workloads: [`volumes`] and the reference application, [`app`]. They share the lab
//! (`site`), the drawing of steps (`steps`) and the sampling of `swarm status` (`status`).

pub mod app;
mod site;
pub mod stacks;
mod status;
mod steps;
pub mod volumes;

pub use self::steps::{Selection, Tally};
