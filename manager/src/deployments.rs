//! Follows each deployment of a stack to its outcome.
//!
//! The Control API writes a deployment and its record in one transaction. On the leader, `run` then
//! carries out what `outcome` decides: it ends the record, or has the Control API roll the stack back.

pub(crate) mod outcome;
pub(crate) mod records;
pub(crate) mod run;
pub mod services;
