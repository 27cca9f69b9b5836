//! What the managers want of this node: taken in, kept on disk, and brought into the kernel's tables.

pub mod held;
pub mod store;
pub(crate) mod tables;
