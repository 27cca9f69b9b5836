//! Simulated volumes: each machine's store, the transfer of their data, and their invariants.
//!
//! A volume's data is a list of numbered records, to which running tasks append.

pub mod backups;
pub mod content;
pub mod ledger;
pub mod standbys;
pub mod store;
pub mod transfer;
