//! Moves of volumes between nodes: which may start, and how they advance.
//!
//! The two agents copy the data; the managers only record the phase. [`plan`] checks a new move and
//! chooses targets, and [`phases`] has the transitions. Both are pure. The agents' updates cause
//! most transitions, and the leader loop in [`run`] causes the others. The orchestrator and the
//! scheduler read the phase, and keep tasks off a volume while its last changes are sent.
//! [`turn`] lets a move stop tasks only within the update settings of their services.

pub(crate) mod pair;
pub(crate) mod phases;
pub(crate) mod plan;
pub(crate) mod run;
mod turn;
pub(crate) mod users;

#[cfg(test)]
mod tests;
