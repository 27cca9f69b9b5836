//! Tests that span the files of this module.

mod assignments;
mod relay;
mod session;
