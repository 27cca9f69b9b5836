//! The certificates of routes: a simulated ACME server, and the invariants.
//!
//! The ACME client, the leader's orders and the agents' watches are the real code.

mod authority;
pub mod ledger;
pub mod web;
