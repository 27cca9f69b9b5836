//! Container images: pull, push, load, save, unpacking, storage and garbage collection.

pub(crate) mod archive;
pub(crate) mod implicit;
mod credential_helper;
pub(crate) mod layer;
pub(crate) mod load;
pub mod service;
pub(crate) mod platform;
pub(crate) mod pull;
pub(crate) mod push;
pub(crate) mod registry;
pub(crate) mod save;
pub(crate) mod store;
