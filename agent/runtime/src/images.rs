//! Container images: pull, push, load, save, unpacking, storage and garbage collection.

pub(crate) mod archive;
mod credential_helper;
pub(crate) mod implicit;
pub(crate) mod layer;
pub(crate) mod load;
pub(crate) mod platform;
pub(crate) mod pull;
pub(crate) mod push;
pub(crate) mod registry;
pub(crate) mod save;
pub mod service;
pub(crate) mod store;
