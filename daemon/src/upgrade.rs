//! How a node changes its build, and gets back without a person.
//!
//! The installed file is never written: other builds are kept in the data directory ([`builds`]). For a trial the old build
//! stays as the parent of the new one. However the trial ends, the process then becomes the build that is recorded
//! ([`process`]). It keeps its PID all the while, so that systemd notices nothing.

pub mod builds;
pub mod process;
pub mod service;
