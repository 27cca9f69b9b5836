//! The shims: helper processes between the agent and its containers, which create containers and
//! run `exec` processes in them.

pub(crate) mod attached;
pub(crate) mod bound_dev;
pub(crate) mod children;
pub(crate) mod container;
pub(crate) mod docker_init;
pub(crate) mod engine;
pub(crate) mod entry;
pub(crate) mod error;
pub(crate) mod error_reports;
pub(crate) mod exec;
pub(crate) mod files;
mod migrations;
pub(crate) mod mount_points;
pub mod program;
pub(crate) mod record;
pub(crate) mod reexec;
pub(crate) mod rootfs;
pub(crate) mod secret_env;
pub(crate) mod stdio;
pub(crate) mod unmount;
