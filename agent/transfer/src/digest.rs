//! The digest of a tree, which both sides compute from their own disk at the end of a final pass.

use std::os::fd::BorrowedFd;

use swarm_sys::inode::{Kind, Time};
use swarm_sys::metadata::{Handle, Metadata, Xattrs};

use crate::error::{Context, Result};
use crate::hash::Key;
use crate::tree::{self, Step};

/// Returns a digest of every entry's path, kind, size, metadata and hard links.
///
/// `source_inode` maps the inode number of a non-directory to the one that it has on the sender.
/// `skipped` returns the extended attributes that an inode has only on the sender.
/// The digest does not depend on the order of entries, nor on access times, which any reader on the
/// host may change.
pub fn of_tree(
    root: BorrowedFd<'_>,
    key: &Key,
    source_inode: impl Fn(u64) -> Result<Option<u64>>,
    skipped: impl Fn(u64) -> Result<Xattrs>,
) -> Result<u128> {
    let mut sum = 0_u128;
    tree::walk(root, |step| {
        let (entry, handle, inode) = match &step {
            Step::Enter(entry, dir) => (entry, Handle::Open(*dir), None),
            Step::Leaf(entry) => {
                let handle = Handle::at(entry.parent, entry.name);
                (entry, handle, source_inode(entry.stat.inode)?)
            }
            Step::Leave(_) => return Ok(()),
        };
        let kind = Kind::at(entry.parent, entry.name, entry.stat).on("read", entry.path)?;
        let size = (kind == Kind::File).then_some(entry.stat.size);
        let mut metadata = Metadata {
            atime: Time::default(),
            ..Metadata::read(handle, entry.stat).on("read", entry.path)?
        };
        metadata.xattrs.extend(skipped(entry.stat.inode)?);
        sum = sum.wrapping_add(key.hash(&(entry.path, kind, inode, size, metadata)));
        Ok(())
    })?;
    Ok(sum)
}
