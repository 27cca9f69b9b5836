//! Makes the metadata of a copy equal to that of its source.

use swarm_sys::inode::Stat;
use swarm_sys::metadata::{Handle, Metadata, Writer, Xattrs};

use super::index::Index;
use crate::error::{Context, Error, Result};

/// Gives the inode at `path` exactly the metadata `wanted`, which also removes ACLs that it
/// inherited. Returns its new status, and whether anything but its access time changed.
pub fn apply(
    writer: &mut Writer,
    index: &mut Index,
    inode: Handle<'_>,
    path: &[u8],
    wanted: &Metadata,
) -> Result<(Stat, bool)> {
    let mut stat = inode.stat().on("inspect", path)?;
    let mut before = Metadata::read(inode, &stat).on("inspect", path)?;
    let mut skipped = Xattrs::new();
    if before != *wanted {
        for key in before
            .xattrs
            .keys()
            .filter(|&key| !wanted.xattrs.contains_key(key))
        {
            inode.remove_xattr(key).on("remove an attribute of", path)?;
        }
        skipped = writer
            .write(inode, wanted)
            .on("set the metadata of", path)?;
        stat = inode.stat().on("inspect", path)?;
    }
    if (stat.uid, stat.gid, stat.mode, stat.mtime)
        != (wanted.uid, wanted.gid, wanted.mode, wanted.mtime)
    {
        let what = "has an owner, mode or time that the target's file system cannot store";
        return Err(Error::mismatch(path, what));
    }
    index.set_skipped(stat.inode, &skipped).in_scratch()?;
    before.xattrs.extend(skipped);
    before.atime = wanted.atime;
    Ok((stat, before != *wanted))
}
