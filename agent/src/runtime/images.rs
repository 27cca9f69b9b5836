//! Images: fetched from registries, unpacked, kept, and dropped when nobody needs them.

pub(crate) mod archive;
pub(crate) mod borrowed;
mod helper;
pub(crate) mod layer;
pub(crate) mod load;
pub mod people;
pub(crate) mod platform;
pub(crate) mod pull;
pub(crate) mod push;
pub(crate) mod registry;
pub(crate) mod save;
pub(crate) mod store;
