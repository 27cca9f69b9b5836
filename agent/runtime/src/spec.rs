//! Builds a container's OCI runtime spec from its image configuration and container spec.

pub(crate) mod apparmor;
pub(crate) mod bundle;
pub(crate) mod capabilities;
pub(crate) mod cdi;
pub(crate) mod devices;
pub(crate) mod host;
pub(crate) mod mounts;
pub(crate) mod options;
pub(crate) mod parts;
pub(crate) mod resources;
pub(crate) mod seccomp;
pub(crate) mod user;
