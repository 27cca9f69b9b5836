//! Encoding of messages and of gRPC metadata, and paging.

pub mod assignments;
pub mod codec;
pub mod metadata;
pub mod paging;
pub mod shared;
pub mod time;
