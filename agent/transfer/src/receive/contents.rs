//! Requests the files whose content may differ, and writes the responses into them.
//!
//! A second thread sends the requests, so that neither side waits for a round trip.

use std::fs::File;
use std::io::{self, Read, Write};
use std::iter::Peekable;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use std::os::unix::fs::FileExt;
use std::sync::OnceLock;
use std::thread;

use rustix::fs::{FallocateFlags, OFlags};
use serde::{Deserialize, Serialize};
use swarm_space::Guard;
use swarm_sys::metadata::{self, Handle, Original};

use super::index::{Index, Replica, Verified};
use super::log::{Records, Snapshot, Span};
use super::metadata::apply;
use crate::blocks::{self, Block, CHUNK_SIZE, Checksum};
use crate::error::{Context, Error, Result};
use crate::tree;
use crate::wire::{Content, Lifetime, Reader, Request, Writer};

/// The amount of data after which a file's write-back is started, to shorten the sync at the end.
const WRITE_BACK_BYTES: u64 = 8 << 20;

/// A regular file of the copy that must be compared with its source.
#[derive(Serialize, Deserialize)]
pub struct Job {
    pub path: Vec<u8>,
    pub inode: u64,
    pub size: u64,
    pub replica: Replica,
    /// The blocks that the file has, in the heap.
    pub blocks: Span,
    /// Whether the file has been counted as a changed entry.
    pub is_counted: bool,
}

#[derive(Default)]
pub struct Totals {
    pub sent_bytes: u64,
    pub changed_files: u64,
    /// The data that was sent or found to be equal.
    compared_bytes: u64,
}

/// Runs all `jobs`. `progress` gets the number of bytes that have been compared.
pub fn receive(
    root: BorrowedFd<'_>,
    index: &mut Index,
    jobs: &Snapshot,
    reader: &mut Reader<impl Read>,
    writer: &mut Writer<impl Write + Send>,
    progress: &dyn Fn(u64),
) -> Result<Totals> {
    let heap = index.heap.snapshot().in_scratch()?;
    let mut files = Files {
        root,
        index,
        writer: metadata::Writer::new(Original::Replaced),
        heap: &heap,
        buffer: vec![0; CHUNK_SIZE],
        totals: Totals::default(),
        space: Guard::default(),
        progress,
    };
    // The first error of either thread, except that of a write to the stream: the peer may have
    // closed it after sending a reason.
    let failure = OnceLock::new();
    let request_all = || match send_requests(jobs, &heap, writer, &failure) {
        Ok(()) | Err(Error::Connection(_)) => {}
        Err(err) => writer.report(failure.get_or_init(|| err)),
    };
    thread::scope(|scope| {
        let builder = thread::Builder::new().name("transfer".into());
        let requests = builder.spawn_scoped(scope, request_all);
        let requests = requests.on("start a thread to copy", b"")?;
        if let Err(err) = files.receive_all(jobs, reader) {
            failure.get_or_init(|| err);
            // The other thread may be blocked until the sender reads, and the sender until its
            // responses are read.
            while !requests.is_finished() && !reader.has_ended() {
                if let Ok(Content::Done) = reader.read_content(&mut files.buffer) {
                    break;
                }
            }
        }
        Ok::<_, Error>(())
    })?;
    failure.into_inner().map_or(Ok(files.totals), Err)
}

/// Sends the requests for all `jobs`, or reports `failure` as soon as it is set.
fn send_requests(
    jobs: &Snapshot,
    heap: &Snapshot,
    writer: &mut Writer<impl Write>,
    failure: &OnceLock<Error>,
) -> Result<()> {
    for job in jobs.read_all::<Job>() {
        if let Some(err) = failure.get() {
            writer.report(err);
            return Ok(());
        }
        let job = job.in_scratch()?;
        writer.write(&Request::File {
            path: job.path,
            inode: job.replica.source,
        })?;
        for block in heap.read(job.blocks) {
            writer.write(&Request::Block(block.in_scratch()?))?;
        }
        writer.write(&Request::End)?;
    }
    writer.send(&Request::Done)
}

/// Applies the responses.
struct Files<'a> {
    root: BorrowedFd<'a>,
    index: &'a mut Index,
    writer: metadata::Writer,
    heap: &'a Snapshot,
    buffer: Vec<u8>,
    totals: Totals,
    space: Guard,
    progress: &'a dyn Fn(u64),
}

impl Files<'_> {
    fn receive_all(&mut self, jobs: &Snapshot, reader: &mut Reader<impl Read>) -> Result<()> {
        for job in jobs.read_all() {
            match reader.read_content(&mut self.buffer)? {
                Content::Gone => {}
                first => self.receive_file(&job.in_scratch()?, first, reader)?,
            }
        }
        match reader.read_content(&mut self.buffer)? {
            Content::Done => Ok(()),
            _ => Err(Error::protocol("a file was not requested")),
        }
    }

    /// Applies the response to `job`, whose first part is `content`.
    fn receive_file(
        &mut self,
        job: &Job,
        mut content: Content,
        reader: &mut Reader<impl Read>,
    ) -> Result<()> {
        let mut replica = job.replica;
        // Forget the file's blocks first, because the pass may end before the file does.
        if replica.verified.take().is_some() {
            self.index.update(job.inode, &replica).in_scratch()?;
        }
        let start = self.index.heap.end();
        let mut patch = Patch::open(self.root, job, self.heap)?;
        let (metadata, stamp) = loop {
            let len = match content {
                Content::Keep { offset, len } => {
                    patch.keep(offset, len, self.index)?;
                    len
                }
                Content::Data {
                    offset,
                    len,
                    checksum,
                } => {
                    self.space
                        .take(self.root, len.into())
                        .on("write", &job.path)?;
                    patch.write(offset, &self.buffer[..len as usize], checksum, self.index)?;
                    self.totals.sent_bytes += u64::from(len);
                    len
                }
                Content::End {
                    size,
                    checksum,
                    metadata,
                    stamp,
                } => {
                    patch.finish(size, checksum)?;
                    break (metadata, stamp);
                }
                Content::Gone | Content::Done => {
                    return Err(Error::protocol("a file is incomplete"));
                }
            };
            self.totals.compared_bytes += u64::from(len);
            (self.progress)(self.totals.compared_bytes);
            content = reader.read_content(&mut self.buffer)?;
        };
        // End the list of blocks here, because `apply` can add to the heap too.
        let blocks = self.index.heap.since(start);
        let inode = Handle::Open(patch.file.as_fd());
        let (stat, changed) = apply(&mut self.writer, self.index, inode, &job.path, &metadata)?;
        self.totals.changed_files += u64::from((changed || patch.has_changed) && !job.is_counted);
        replica.verified = Some(Verified {
            blocks,
            stamp,
            fingerprint: self.index.fingerprint(&stat),
        });
        self.index.update(job.inode, &replica).in_scratch()
    }
}

/// Updates one file in place from start to end, and appends its new blocks to the heap.
struct Patch<'a> {
    file: File,
    job: &'a Job,
    /// The blocks that the file had, except those that have been passed.
    old_blocks: Peekable<Records<'a, Block>>,
    /// The end of the last old block that has been passed.
    old_end: u64,
    /// The offset up to which the file is correct.
    position: u64,
    checksum: Checksum,
    has_changed: bool,
    /// The amount of data for which write-back has not been started.
    dirty_bytes: u64,
}

impl<'a> Patch<'a> {
    fn open(root: BorrowedFd<'_>, job: &'a Job, heap: &'a Snapshot) -> Result<Self> {
        let file = tree::open(root, &job.path, OFlags::WRONLY).on("open", &job.path)?;
        Ok(Self {
            file: file.into(),
            job,
            old_blocks: heap.read(job.blocks).peekable(),
            old_end: 0,
            position: 0,
            checksum: Checksum::default(),
            has_changed: false,
            dirty_bytes: 0,
        })
    }

    fn keep(&mut self, offset: u64, len: u32, index: &mut Index) -> Result<()> {
        self.advance(offset, len.into())?;
        while let Some(block) = self.old_block_before(self.position)? {
            self.checksum.add(&block, &index.key);
            index.heap.push(&block).in_scratch()?;
        }
        Ok(())
    }

    fn write(
        &mut self,
        offset: u64,
        data: &[u8],
        checksum: Checksum,
        index: &mut Index,
    ) -> Result<()> {
        self.advance(offset, data.len() as u64)?;
        for block in blocks::split(offset, data, &index.key) {
            self.checksum.add(&block, &index.key);
            index.heap.push(&block).in_scratch()?;
        }
        self.verify(checksum)?;
        self.file
            .write_all_at(data, offset)
            .on("write", &self.job.path)?;
        self.has_changed = true;
        self.dirty_bytes += data.len() as u64;
        if self.dirty_bytes >= WRITE_BACK_BYTES && index.lifetime == Lifetime::Durable {
            self.dirty_bytes = 0;
            start_write_back(&self.file).on("write", &self.job.path)?;
        }
        Ok(())
    }

    fn finish(&mut self, size: u64, checksum: Checksum) -> Result<()> {
        self.verify(checksum)?;
        if size < self.position {
            return Err(Error::protocol("a file has data after its end"));
        }
        let has_old_tail = self.has_old_data_before(u64::MAX)?;
        // Unlike punching a hole, truncating also frees a partial block at the end.
        if has_old_tail {
            self.file
                .set_len(self.position)
                .on("truncate", &self.job.path)?;
        }
        if has_old_tail || size != self.job.size.max(self.position) {
            self.file.set_len(size).on("resize", &self.job.path)?;
            self.has_changed = true;
        }
        Ok(())
    }

    /// Moves past a hole up to `offset`, and past `len` bytes of data after it.
    fn advance(&mut self, offset: u64, len: u64) -> Result<()> {
        let end = offset
            .checked_add(len)
            .filter(|&end| i64::try_from(end).is_ok());
        let (Some(end), true) = (end, offset >= self.position) else {
            return Err(Error::protocol("a range of a file is out of order"));
        };
        if self.has_old_data_before(offset)? {
            let flags = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
            let result =
                rustix::fs::fallocate(&self.file, flags, self.position, offset - self.position);
            result.on("make a hole in", &self.job.path)?;
            self.has_changed = true;
        }
        self.position = end;
        Ok(())
    }

    /// Returns whether the file had data between `position` and `offset`, and passes those blocks.
    fn has_old_data_before(&mut self, offset: u64) -> Result<bool> {
        while self.old_block_before(offset)?.is_some() {}
        Ok(self.position < offset.min(self.old_end))
    }

    /// Passes the next old block if it starts before `offset`.
    fn old_block_before(&mut self, offset: u64) -> Result<Option<Block>> {
        let is_due =
            |block: &io::Result<Block>| !matches!(block, Ok(block) if block.offset >= offset);
        let block = self.old_blocks.next_if(is_due).transpose().in_scratch()?;
        Ok(block.inspect(|block| self.old_end = block.offset + u64::from(block.len)))
    }

    fn verify(&self, expected: Checksum) -> Result<()> {
        if self.checksum == expected {
            Ok(())
        } else {
            Err(Error::mismatch(
                &self.job.path,
                "arrived with a wrong checksum",
            ))
        }
    }
}

/// Starts to write a file's dirty pages to disk, without waiting for them.
fn start_write_back(file: &File) -> io::Result<()> {
    // SAFETY: the call takes no pointers, and `file` is open.
    match unsafe { libc::sync_file_range(file.as_raw_fd(), 0, 0, libc::SYNC_FILE_RANGE_WRITE) } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}
