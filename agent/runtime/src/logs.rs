//! Container logs: rotating files, following, log drivers, and retention after a container is
//! removed.

pub(crate) mod file;
pub(crate) mod follow;
mod join;
pub(crate) mod metadata;
pub(crate) mod retained;
pub(crate) mod send;
