//! The receiving side of a pass. Nothing else may use its tree or its scratch directory meanwhile.

mod contents;
pub(crate) mod index;
mod log;
mod metadata;
mod names;
mod place;
mod space;

use std::io::{Read, Write};
use std::os::fd::{AsFd, BorrowedFd};
use std::path::Path;

use self::index::Index;
pub use self::index::compact;
use crate::error::{Context, Error, Result};
use crate::wire::{Hello, Lifetime, Mode, Pass, Reader, VERSION, Writer};
use crate::{digest, tree};

/// Receives one pass into the directory `root`, from a peer that calls [`send`](crate::send()).
///
/// `scratch` is a directory outside `root` that keeps the index between passes. If it is lost, the
/// next pass rereads the copy. Both directories are created if they are missing. `progress` is
/// called often, with the bytes that are up to date and the total.
///
/// # Errors
/// After any error the stream is unusable, and must be closed.
pub fn receive(
    root: &Path,
    scratch: &Path,
    from_peer: impl Read + Send,
    to_peer: impl Write + Send,
    progress: &(dyn Fn(u64, u64) + Sync),
) -> Result<(Mode, Pass), Error> {
    receive_for(
        Lifetime::Durable,
        root,
        scratch,
        from_peer,
        to_peer,
        progress,
    )
}

/// Like [`receive`], for a copy with this lifetime.
pub(crate) fn receive_for(
    lifetime: Lifetime,
    root: &Path,
    scratch: &Path,
    from_peer: impl Read + Send,
    to_peer: impl Write + Send,
    progress: &(dyn Fn(u64, u64) + Sync),
) -> Result<(Mode, Pass)> {
    let (mut reader, mut writer) = (Reader::new(from_peer), Writer::new(to_peer));
    let mut prepare = || {
        let hello = read_hello(&mut reader)?;
        std::fs::create_dir_all(root).on("create", b"")?;
        let is_first_pass = std::fs::read_dir(root).is_ok_and(|mut names| names.next().is_none());
        let root = tree::open_root(root)?;
        space::check(root.as_fd(), scratch, hello.usage)?;
        if lifetime == Lifetime::Durable && is_first_pass {
            swarm_sys::writeback::skip_past_errors(&root);
        }
        let index = Index::open(scratch, hello.usage.inodes, lifetime).in_scratch()?;
        Ok((hello, root, index))
    };
    let (hello, root, mut index) = prepare().inspect_err(|err| writer.report(err))?;
    let root = root.as_fd();

    let pass = match copy(root, &hello, &mut index, &mut reader, &mut writer, progress) {
        Ok(pass) => pass,
        Err(err @ Error::Connection(_)) => {
            // The index is accurate between any two messages. If it cannot be saved, the next pass
            // only takes longer.
            let _ = index.sync(root).and_then(|()| index.commit());
            return Err(err);
        }
        Err(err) => return Err(err),
    };
    finish(root, hello.mode, index, reader).inspect_err(|err| writer.report(err))?;
    progress(pass.total_bytes, pass.total_bytes);
    writer.send(&pass)?;
    Ok((hello.mode, pass))
}

fn read_hello(reader: &mut Reader<impl Read>) -> Result<Hello> {
    match reader.read()? {
        VERSION => reader.read(),
        other => Err(Error::Protocol(format!(
            "the source uses version {other} of the transfer protocol and the target version {VERSION}; upgrade the older node"
        ))),
    }
}

/// Brings the names, and then the contents of the tree up to date.
fn copy(
    root: BorrowedFd<'_>,
    hello: &Hello,
    index: &mut Index,
    reader: &mut Reader<impl Read>,
    writer: &mut Writer<impl Write + Send>,
    progress: &dyn Fn(u64, u64),
) -> Result<Pass> {
    writer.send(&index.key)?;
    let plan = names::receive(root, index, hello.usage.inodes, reader);
    let plan = plan.inspect_err(|err| writer.report(err))?;
    let total_bytes = hello.usage.bytes;
    let current = total_bytes.saturating_sub(plan.stale_bytes);
    let progress = |done: u64| progress(current.saturating_add(done).min(total_bytes), total_bytes);
    progress(0);
    let totals = contents::receive(root, index, &plan.jobs, reader, writer, &progress)?;
    Ok(Pass {
        total_bytes,
        sent_bytes: totals.sent_bytes,
        changed_entries: plan.changed_entries + totals.changed_files,
    })
}

/// Syncs the copy, and verifies it if the pass is final.
fn finish(
    root: BorrowedFd<'_>,
    mode: Mode,
    mut index: Index,
    reader: Reader<impl Read>,
) -> Result<()> {
    index.sync(root)?;
    if mode == Mode::Final {
        let heap = index.heap.snapshot().in_scratch()?;
        let skipped = |inode| index.skipped(inode, &heap).in_scratch();
        let source_inode = |inode| index.source_of(inode).in_scratch();
        if digest::of_tree(root, &index.key, source_inode, skipped)?
            != reader.read_last::<u128>()?
        {
            let what = "has other entries or metadata on the target; a process may have changed it during the final pass";
            return Err(Error::mismatch(b"", what));
        }
    }
    index.commit()
}
