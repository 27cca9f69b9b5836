//! The units of simulated time, and the identifier and memory of a host.

/// One microsecond, in nanoseconds.
pub const MICRO: u64 = 1_000;
/// One millisecond, in nanoseconds.
pub const MILLI: u64 = 1_000_000;
/// One second, in nanoseconds.
pub const SECOND: u64 = 1_000_000_000;

/// An index into the list of hosts.
pub type HostId = usize;

/// The memory of every node, in bytes.
pub const NODE_MEMORY: i64 = 8 << 30;

/// Initial wall clock time, 2026-01-01, in nanoseconds since the Unix epoch.
pub const WALL_START: i64 = 1_767_225_600_000_000_000;
