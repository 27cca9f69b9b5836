//! The processes between the agent and its containers, and how they make and enter these.

pub(crate) mod attached;
pub(crate) mod bound_dev;
pub(crate) mod children;
pub(crate) mod container;
pub(crate) mod engine;
pub(crate) mod entry;
pub(crate) mod exec;
pub(crate) mod files;
pub(crate) mod record;
pub(crate) mod reports;
pub(crate) mod rootfs;
pub(crate) mod stdio;
pub(crate) mod targets;
