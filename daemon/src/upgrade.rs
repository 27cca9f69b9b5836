//! Upgrades swarmd in place, with automatic rollback.
//!
//! The installed binary is never modified; uploaded swarmd binaries ("builds") are stored in the
//! data directory ([`builds`]). A new build first runs on trial, as a child process of the old
//! build. When the trial ends, the parent execs the new build if it was confirmed, and the old one
//! otherwise ([`process`]). The parent's PID never changes, so systemd sees no restart.

pub mod builds;
pub mod level;
pub mod process;
pub mod service;
