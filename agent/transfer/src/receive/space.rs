//! Checks that a tree fits on the receiver's file system.

use std::os::fd::BorrowedFd;
use std::path::Path;

use swarm_space::Room;

use crate::error::{Error, Result};
use crate::usage::{Usage, measure};

/// An estimate of the scratch space for one inode.
const INDEX_BYTES_PER_INODE: u64 = 400;

/// The number of data bytes that need one byte of scratch space for their hashes.
const BYTES_PER_INDEX_BYTE: u64 = 500;

/// The number of files in the scratch directory during a pass, with some to spare.
const INDEX_INODES: u64 = 10;

/// Estimates the size of a tree's index.
pub fn index_bytes(tree: Usage) -> u64 {
    tree.inodes
        .saturating_mul(INDEX_BYTES_PER_INODE)
        .saturating_add(tree.bytes / BYTES_PER_INDEX_BYTE)
}

/// Fails unless a tree of the size `tree` fits in the [`Room`] plus the space that the copy
/// already takes.
pub fn check(root: BorrowedFd<'_>, scratch: &Path, tree: Usage) -> Result<()> {
    let index_bytes = index_bytes(tree);
    let bytes = tree.bytes.saturating_add(index_bytes);
    let inodes = tree.inodes.saturating_add(INDEX_INODES);

    let room = Room::of(root);
    if room.lack(bytes, inodes).is_none() {
        return Ok(());
    }

    let (copy, index) = (Usage::of(root)?, measure(scratch).unwrap_or_default());
    let bytes = bytes.saturating_sub(copy.bytes + index.bytes.min(index_bytes));
    let inodes = inodes.saturating_sub(copy.inodes + index.inodes.min(INDEX_INODES));
    room.lack(bytes, inodes).map_or(Ok(()), |lack| {
        Err(Error::NoSpace {
            detail: lack.to_string(),
        })
    })
}
