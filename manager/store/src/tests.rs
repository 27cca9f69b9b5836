//! Tests that span the files of this module.

mod apply;
mod invariants;
