//! Checks that a tree fits on the receiver's file system.

use std::os::fd::BorrowedFd;
use std::path::Path;

use crate::error::{Context, Error, Result};
use crate::usage::{Usage, measure};

/// An estimate of the scratch space for one inode.
const INDEX_BYTES_PER_INODE: u64 = 400;

/// The number of data bytes that need one byte of scratch space for their hashes.
const BYTES_PER_INDEX_BYTE: u64 = 500;

/// The number of files in the scratch directory during a pass, with some to spare.
const INDEX_INODES: u64 = 10;

/// Fails unless a tree of the size `tree` fits in the free space plus the space that the copy
/// already takes. Blocks that are reserved for root do not count as free.
pub fn check(root: BorrowedFd<'_>, scratch: &Path, tree: Usage) -> Result<()> {
    let index_bytes = (tree.inodes.saturating_mul(INDEX_BYTES_PER_INODE))
        .saturating_add(tree.bytes / BYTES_PER_INDEX_BYTE);
    let bytes = tree.bytes.saturating_add(index_bytes);
    let inodes = tree.inodes.saturating_add(INDEX_INODES);

    let stat = rustix::fs::fstatvfs(root).on("inspect", b"")?;
    // A file system without a limit reports a total of zero.
    let free = |total, free| if total == 0 { u64::MAX } else { free };
    let free_bytes = free(stat.f_blocks, stat.f_bavail.saturating_mul(stat.f_frsize));
    let free_inodes = free(stat.f_files, stat.f_favail);
    if bytes <= free_bytes && inodes <= free_inodes {
        return Ok(());
    }

    let (copy, index) = (Usage::of(root)?, measure(scratch).unwrap_or_default());
    let bytes = bytes.saturating_sub(copy.bytes + index.bytes.min(index_bytes));
    let inodes = inodes.saturating_sub(copy.inodes + index.inodes.min(INDEX_INODES));
    let detail = if bytes > free_bytes {
        let (needed, free) = (bytes.div_ceil(1 << 20), free_bytes >> 20);
        format!("the volume needs {needed} MiB, and {free} MiB are free")
    } else if inodes > free_inodes {
        format!("the volume needs {inodes} inodes, and {free_inodes} are free")
    } else {
        return Ok(());
    };
    Err(Error::NoSpace { detail })
}
