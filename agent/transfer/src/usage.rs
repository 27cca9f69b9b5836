//! Measures the disk usage of a tree.

use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::path::Path;

use serde::{Deserialize, Serialize};

use crate::error::{Error, Result};
use crate::tree::{self, Step};

/// Disk usage.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Usage {
    /// Allocated bytes. Holes do not count.
    pub bytes: u64,
    /// Inodes, including the root's.
    pub inodes: u64,
}

/// Returns the disk usage of the tree at `root`, in constant memory. Hard links count once.
///
/// # Errors
/// Fails for a tree that cannot be sent because it is too deep or contains a mount point.
pub fn measure(root: &Path) -> io::Result<Usage> {
    let usage = tree::open_root(root).and_then(|root| Usage::of(root.as_fd()));
    usage.map_err(|err| match &err {
        Error::Io { cause, .. } => io::Error::new(cause.kind(), err),
        _ => io::Error::other(err),
    })
}

impl Usage {
    pub(crate) fn of(root: BorrowedFd<'_>) -> Result<Self> {
        // Each of an inode's n links counts for 1/n of it, so no set of visited inodes is needed.
        // The sums are fixed-point numbers.
        const ONE: u128 = 1 << 40;
        let (mut bytes, mut inodes) = (0_u128, 0_u128);
        tree::walk(root, |step| {
            let (stat, links) = match step {
                Step::Enter(entry, _) => (entry.stat, 1),
                Step::Leaf(entry) => (entry.stat, u128::from(entry.stat.links.max(1))),
                Step::Leave(_) => return Ok(()),
            };
            bytes = bytes.saturating_add(u128::from(stat.disk_bytes) * ONE / links);
            inodes += ONE / links;
            Ok(())
        })?;
        let whole = |sum: u128| u64::try_from(sum.div_ceil(ONE)).unwrap_or(u64::MAX);
        Ok(Self {
            bytes: whole(bytes),
            inodes: whole(inodes),
        })
    }
}
