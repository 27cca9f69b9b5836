//! Low-level pieces that the agent's crates share: processes, file trees and their metadata, tar
//! archives, HTTP clients, eBPF, the allocator, locks and retries.

pub mod allocator;
pub mod bpf;
pub mod byte_stream;
pub mod deletion;
#[cfg(feature = "testing")]
pub mod fuse;
pub mod inode;
pub mod locks;
pub mod metadata;
pub mod mount_table;
pub mod owner;
pub mod pack;
pub mod panics;
pub mod process;
pub mod retry;
pub mod tree;
pub mod writeback;
