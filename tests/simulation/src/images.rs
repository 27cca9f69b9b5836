//! Pushed images: each machine's store, the users who push, and the invariants.
//!
//! Pushes, placement and the relay of blobs are the real code. An image has a manifest and one layer.

pub mod ledger;
pub mod push;
pub mod store;
