//! Parsers and rules for the fields of a spec, shared by clients, managers and agents.

pub mod capability;
pub mod cron;
pub mod difference;
pub mod docker_paths;
pub mod extra_host;
pub mod hidden;
pub mod host;
pub mod keyword;
pub mod log_driver;
pub mod mount;
pub mod one_off;
pub mod policy;
pub mod port_check;
pub mod ports;
pub mod privileges;
pub mod rehearsal;
pub mod replace;
pub mod routes;
pub mod secret_env;
pub mod settings;
pub mod signal;
pub mod task_restart;
pub mod template;
mod tmpfs;
pub mod validate;
