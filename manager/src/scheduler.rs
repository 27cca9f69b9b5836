//! Chooses a node for each pending task.
//!
//! [`Scheduler`] keeps an in-memory mirror of the state that placement needs. The mirror is built
//! once per Raft term and then updated from events, so the cost of a wake-up depends only on what
//! changed. [`Scheduler::decide`] returns the actions; the loop in [`run`] proposes them. The
//! scheduler accesses neither the network nor the clock, and never moves an assigned task.

pub mod constraint;
mod explain;
mod filter;
mod generic;
pub(crate) mod headroom;
mod load;
mod placement;
pub(crate) mod rebalance;
pub(crate) mod reservations;
pub(crate) mod run;
mod spread;
pub mod volume_affinity;

pub use filter::platform_fits;
pub use placement::Scheduler;
pub use spread::{Spread, SpreadError};

/// A map with a fast hasher. Safe from hash flooding: the keys are random IDs or list indexes.
type HashMap<K, V> = std::collections::HashMap<K, V, foldhash::fast::RandomState>;

#[cfg(test)]
mod tests;
