//! From an image's configuration and a task's wishes to what a container may see and do.

pub(crate) mod apparmor;
pub(crate) mod bundle;
pub(crate) mod capabilities;
pub(crate) mod cdi;
pub(crate) mod devices;
pub(crate) mod host;
pub(crate) mod mounts;
pub(crate) mod options;
pub(crate) mod seccomp;
pub(crate) mod user;
