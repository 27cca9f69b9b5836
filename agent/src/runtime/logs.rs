//! What containers write: into files that rotate, to readers that follow, and kept beyond the container.

pub(crate) mod file;
pub(crate) mod follow;
pub(crate) mod kept;
pub(crate) mod send;
pub(crate) mod sent;
