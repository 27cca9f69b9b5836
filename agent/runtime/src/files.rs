//! Access to a container's files: `cp`, `export`, `diff`, and populating volumes from the image.

pub(crate) mod changes;
pub(crate) mod copy;
pub(crate) mod populate;
pub mod seed;
pub(crate) mod subpath;
pub(crate) mod view;
