//! The backups that managers take on the cluster's schedule: of its [`state`], and of its [`volumes`].

pub mod remote;
pub mod state;
mod timing;
pub mod volumes;
