//! Low-level pieces that the agent's crates share: owners, processes, eBPF and retries.

pub mod bpf;
#[cfg(feature = "testing")]
pub mod fuse;
pub mod owner;
pub mod panics;
pub mod process;
pub mod retry;
