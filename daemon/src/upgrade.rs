//! Upgrades swarmd in place, with automatic rollback.
//!
//! The installed binary is never modified; uploaded builds are stored in the data directory
//! ([`builds`]). During a trial, the old build supervises the new one as its parent. When the trial
//! ends, for any reason, the parent execs the active build ([`process`]). Its PID never changes, so
//! systemd sees no restart.

pub mod builds;
pub mod process;
pub mod service;
