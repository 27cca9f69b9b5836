//! Encoding of messages and of gRPC metadata, paging, and flow control.

pub mod assignments;
pub mod codec;
pub mod metadata;
pub mod paging;
pub mod shared;
pub mod time;
pub mod windows;
