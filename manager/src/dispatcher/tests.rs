//! Tests that span the files of this module.

mod assignments;
mod harness;
mod relay;
mod session;
