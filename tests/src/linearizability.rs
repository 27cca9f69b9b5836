//! Linearizability test: concurrent requests to a real cluster under injected faults.
//!
//! In [`run`], many clients create, read, update and remove objects through all managers while the
//! [`nemesis`] injects one fault after another. Requests and responses are recorded in a
//! [`history`], which [`checker`] checks against the [`model`]. The command line is `tests/fire`.

pub mod checker;
pub mod history;
pub mod model;
pub mod nemesis;
pub mod run;
pub mod workload;
