//! Encoding of messages and of gRPC metadata.

pub mod assignments;
pub mod codec;
pub mod metadata;
pub mod shared;
