//! The control file of one host: written by the lab, mapped by the preloaded library.
//!
//! Holds one native-endian word per fault, read and written atomically. 0 disables the fault.

/// Environment variable with the control file's path. The library unsets it after reading.
pub const VARIABLE: &str = "SWARM_FAULTS_CONTROL";
/// Size of the file in bytes.
pub const SIZE: usize = 4096;
/// Offset of the delay added to each fsync and fdatasync: u64, nanoseconds.
pub const SYNC_DELAY: usize = 0;
/// Offset of the wall clock's skew: i64, nanoseconds.
pub const SKEW: usize = 8;
/// Offset of the flag that makes the state directory full: u64, 0 or 1.
pub const FULL: usize = 16;
