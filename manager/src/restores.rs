//! Restores and promotions: stored operations that give a backup or a copy to slots.
//!
//! [`swarm_restore`] decides which data a slot gets. [`start`] checks that decision, lets [`place`]
//! choose the node, and stores the operation. The leader ends it with [`phases`], which checks the
//! decision again. `docs/internals/volumes.md` has the phases.

pub(crate) mod phases;
pub(crate) mod place;
mod premise;
pub(crate) mod run;
pub(crate) mod start;
#[cfg(test)]
mod tests;
