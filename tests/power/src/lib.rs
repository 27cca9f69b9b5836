//! Power-cut tests for a node's persistent files, on a disk that loses unsynced writes.
//!
//! [`disk`] models what survives a cut; [`mount`] exposes the model through FUSE; [`member`] is the
//! child process under test; [`run`] cuts the power, restarts the child and checks the result.
//! This is test code and is not shipped.

pub mod disk;
#[cfg(test)]
mod flips;
pub mod member;
pub mod mount;
pub mod run;
