//! The properties of rolling updates, checked on a generated service while no faults are injected.
//!
//! Written from the manual and the object model, so it shares no logic with the code under test.

pub mod ledger;
pub mod model;
pub mod rollout;
