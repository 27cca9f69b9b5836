//! Decides how the cluster's volume records change, and what users and agents are told about them.
//!
//! Except for the loop in [`reconciler`], every function maps the state and a request to store actions or
//! messages, and performs no I/O.
//!
//! The gRPC services in [`crate::control`] commit the actions, and decide again after a version
//! conflict. `docs/internals/volumes.md` explains the rules.

pub(crate) mod admin;
pub(crate) mod assignments;
mod backing;
pub(crate) mod bind;
pub(crate) mod bindings;
mod claims;
pub(crate) mod copy;
mod cut_off;
pub mod data_rule;
pub mod directories;
pub(crate) mod handover;
mod history;
pub mod hostnames;
pub mod inventory;
pub(crate) mod kept;
pub(crate) mod lookup;
pub(crate) mod options;
pub mod overlap;
pub(crate) mod reconciler;
pub mod record;
pub(crate) mod refusals;
pub(crate) mod report;
pub mod rivals;
pub mod siblings;
pub(crate) mod spares;
pub mod spread;
#[cfg(test)]
pub(crate) mod testing;
pub(crate) mod uses;
pub(crate) mod warnings;

pub use assignments::excluding_service;
pub use warnings::awaited;
