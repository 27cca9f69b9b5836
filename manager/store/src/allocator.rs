//! Allocates subnets, VNIs, virtual IPs and task addresses.
//!
//! The allocator runs only while a log entry is applied, so every replica makes the same
//! allocations. It uses persistent data structures: cloning is O(1) and each operation is O(log n).
//! Addresses are allocated round-robin, so a released address is not reused immediately.

mod ipam;
mod ranges;

pub(crate) use ipam::{Exhausted, Ipam, NameLookup, Slot, Waiter, address_pools};
