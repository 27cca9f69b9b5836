//! The formats of container images: tar archives, manifests, configurations and platforms.
//!
//! The CLI and the nodes' image stores both read archives with this crate, so an image gets the same
//! digest in either. All input is untrusted, and all functions block.

pub mod archive;
mod bundle;
pub mod config;
pub mod digest;
pub mod document;
mod error;
pub mod load;
pub mod platform;

pub use bundle::Bundle;
pub use error::ArchiveError;

/// Maximum size of a manifest, index or configuration, in bytes.
pub const MAX_JSON: u64 = 16 << 20;
/// Default maximum size of an unpacked layer or archive, in bytes.
pub const UNPACKED_MAX: u64 = 64 << 30;
/// Maximum size of one piece of a blob in transit, in bytes.
pub const CHUNK_MAX: usize = 1 << 20;
