//! Standby volumes: which node keeps a copy of which volumes, and what the nodes report about them.
//!
//! The two agents run the rounds by themselves. [`plan`] and [`report`] are pure, and the leader loop
//! in [`run`] commits the plan. See `docs/internals/volume-transfer.md`.

mod plan;
pub(crate) mod report;
pub(crate) mod run;
#[cfg(test)]
mod tests;
