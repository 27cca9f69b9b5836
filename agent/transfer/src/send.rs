//! The sending side of a pass. It only reads the tree, and keeps nothing between passes.

use std::io::{self, Read, Write};
use std::os::fd::{AsFd, BorrowedFd};
use std::path::Path;

use rustix::io::Errno;
use swarm_sys::inode::Kind;
use swarm_sys::metadata::{Handle, Metadata, Xattrs};

use crate::blocks::{self, Block, CHUNK_SIZE, Checksum, Chunks};
use crate::digest;
use crate::error::{Context, Error, Result};
use crate::hash::Key;
use crate::origins::Origins;
use crate::stamp::{self, Stamps};
use crate::tree::{self, Entry, Step, if_present};
use crate::usage::Usage;
use crate::wire::{Content, Hello, Lifetime, Mode, Offer, Pass, Reader, Request, VERSION, Writer};

/// Sends one pass over the tree at `root` to a peer that calls [`receive`](crate::receive()).
///
/// # Errors
/// After any error the stream is unusable, and must be closed.
pub fn send(
    root: &Path,
    mode: Mode,
    from_peer: impl Read + Send,
    to_peer: impl Write + Send,
) -> Result<Pass, Error> {
    send_for(Lifetime::Durable, root, mode, from_peer, to_peer)
}

/// Like [`send`], for a final pass over a point-in-time copy.
///
/// # Errors
/// After any error the stream is unusable, and must be closed.
pub fn send_copy(
    root: &Path,
    origins: &Origins,
    from_peer: impl Read + Send,
    to_peer: impl Write + Send,
) -> Result<Pass, Error> {
    let (reader, mut writer) = (Reader::new(from_peer), Writer::new(to_peer));
    let (mode, lifetime, stamps) = (Mode::Final, Lifetime::Durable, origins.stamps());
    let result = tree::open_root(root).and_then(|root| {
        run(
            root.as_fd(),
            mode,
            lifetime,
            stamps,
            origins,
            reader,
            &mut writer,
        )
    });
    result.inspect_err(|err| writer.report(err))
}

/// Like [`send`], for a copy with this lifetime.
pub(crate) fn send_for(
    lifetime: Lifetime,
    root: &Path,
    mode: Mode,
    from_peer: impl Read,
    to_peer: impl Write,
) -> Result<Pass> {
    let mut writer = Writer::new(to_peer);
    let result = tree::open_root(root).and_then(|root| {
        let sync = (mode, lifetime) == (Mode::Live, Lifetime::Durable);
        let stamps = Stamps::begin(root.as_fd(), sync)?;
        let (reader, origins) = (Reader::new(from_peer), Origins::default());
        run(
            root.as_fd(),
            mode,
            lifetime,
            stamps,
            &origins,
            reader,
            &mut writer,
        )
    });
    result.inspect_err(|err| writer.report(err))
}

pub(crate) fn run(
    root: BorrowedFd<'_>,
    mode: Mode,
    lifetime: Lifetime,
    stamps: Stamps,
    origins: &Origins,
    mut reader: Reader<impl Read>,
    writer: &mut Writer<impl Write>,
) -> Result<Pass> {
    let usage = Usage::of(root)?;
    writer.write(&VERSION)?;
    writer.send(&Hello { mode, usage })?;
    let source = Source {
        root,
        mode,
        lifetime,
        stamps,
        origins,
        key: reader.read()?,
    };

    source.offer_tree(writer)?;

    let mut buffer = vec![0; CHUNK_SIZE];
    loop {
        match reader.read()? {
            Request::File { path, inode } => {
                let mut basis = Basis::new(&mut reader)?;
                source.send_file(&path, inode, &mut basis, &mut buffer, writer)?;
                basis.skip_rest()?;
            }
            Request::Done => break,
            Request::Block(_) | Request::End => return Err(Error::protocol("expected a request")),
        }
    }
    writer.send(&Content::Done)?;

    if mode == Mode::Final {
        let number = |inode| origins.number(inode).map(Some).in_scratch();
        let none = |_| Ok(Xattrs::new());
        writer.send(&digest::of_tree(root, &source.key, number, none)?)?;
    }
    reader.read_last()
}

/// The tree that a pass sends.
struct Source<'a> {
    root: BorrowedFd<'a>,
    mode: Mode,
    lifetime: Lifetime,
    stamps: Stamps,
    origins: &'a Origins,
    key: Key,
}

impl Source<'_> {
    fn offer_tree(&self, writer: &mut Writer<impl Write>) -> Result<()> {
        tree::walk(self.root, |step| {
            let offer = match step {
                Step::Enter(entry, dir) => {
                    let metadata = Metadata::read(Handle::Open(dir), entry.stat);
                    let metadata = metadata.on("read", entry.path)?;
                    Some(Offer::Enter {
                        name: entry.name.to_owned(),
                        metadata,
                    })
                }
                Step::Leaf(entry) => {
                    let offer = if_present(self.offer_leaf(&entry));
                    offer.on("read", entry.path)?.flatten()
                }
                Step::Leave(_) => Some(Offer::Leave),
            };
            offer.map_or(Ok(()), |offer| writer.write(&offer))
        })?;
        writer.flush()
    }

    /// Returns `None` for a symlink that has just been replaced by something else.
    fn offer_leaf(&self, entry: &Entry<'_>) -> io::Result<Option<Offer>> {
        let (stat, name) = (entry.stat, entry.name.to_owned());
        let inode = self.origins.number(stat.inode)?;
        Ok(match Kind::at(entry.parent, entry.name, stat) {
            Ok(Kind::File) => Some(Offer::File {
                name,
                inode,
                stamp: self.stamps.of(&self.origins.status(stat)?, &self.key),
                atime: stat.atime,
                disk_bytes: stat.disk_bytes,
            }),
            Ok(kind) => {
                let metadata = Metadata::read(Handle::at(entry.parent, entry.name), stat)?;
                Some(Offer::Special {
                    name,
                    inode,
                    kind,
                    metadata,
                })
            }
            Err(Errno::INVAL) => None,
            Err(err) => return Err(err.into()),
        })
    }

    /// Sends the blocks of a file that `basis` lacks.
    fn send_file(
        &self,
        path: &[u8],
        inode: u64,
        basis: &mut Basis<'_, impl Read>,
        buffer: &mut [u8],
        writer: &mut Writer<impl Write>,
    ) -> Result<()> {
        let is_meant = |found| Ok(self.origins.number(found)? == inode);
        let Some((file, stat)) = tree::open_file(self.root, path, is_meant).on("open", path)?
        else {
            self.allow_change(path)?;
            return writer.write(&Content::Gone);
        };
        let metadata = Metadata::read(Handle::Open(file.as_fd()), &stat).on("read", path)?;
        let original = self.origins.status(&stat).in_scratch()?;
        let mut stamp = self.stamps.of(&original, &self.key);
        if self.lifetime == Lifetime::Temporary && stamp.is_some() {
            match self.mode {
                Mode::Live => stamp::write_back(&file).on("sync", path)?,
                // The writers are only paused, and may have dirty pages in their mappings.
                Mode::Final => stamp = None,
            }
        }
        let mut checksum = Checksum::default();
        let mut chunks = Chunks::new(&file, stat.size);
        let mut compared = Vec::new();
        while let Some((mut offset, mut data)) = chunks.next(buffer).on("read", path)? {
            compared.clear();
            for block in blocks::split(offset, data, &self.key) {
                compared.push((block, basis.contains(&block)?));
            }
            for run in compared.chunk_by(|(_, a), (_, b)| a == b) {
                let mut len = 0;
                for (block, _) in run {
                    checksum.add(block, &self.key);
                    len += block.len;
                }
                let (bytes, rest) = data.split_at(len as usize);
                match run[0] {
                    (_, true) => writer.write(&Content::Keep { offset, len })?,
                    (_, false) => writer.write_with(
                        &Content::Data {
                            offset,
                            len,
                            checksum,
                        },
                        bytes,
                    )?,
                }
                (offset, data) = (offset + u64::from(len), rest);
            }
        }
        writer.write(&Content::End {
            size: stat.size,
            checksum,
            metadata,
            stamp,
        })
    }

    /// Fails in a final pass, in which the entry at `path` must not have changed.
    fn allow_change(&self, path: &[u8]) -> Result<()> {
        match self.mode {
            Mode::Live => Ok(()),
            Mode::Final => Err(Error::mismatch(
                path,
                "changed during the final pass; stop the process that uses it",
            )),
        }
    }
}

/// The blocks that the receiver has of a file. They are read from the stream as they are needed.
struct Basis<'a, R> {
    reader: &'a mut Reader<R>,
    next: Option<Block>,
}

impl<'a, R: Read> Basis<'a, R> {
    fn new(reader: &'a mut Reader<R>) -> Result<Self> {
        let mut basis = Self { reader, next: None };
        basis.advance()?;
        Ok(basis)
    }

    /// Returns whether the receiver has `block`. Calls must be in order of offset.
    fn contains(&mut self, block: &Block) -> Result<bool> {
        while self.next.is_some_and(|next| next.offset < block.offset) {
            self.advance()?;
        }
        Ok(self.next == Some(*block))
    }

    fn skip_rest(mut self) -> Result<()> {
        while self.next.is_some() {
            self.advance()?;
        }
        Ok(())
    }

    fn advance(&mut self) -> Result<()> {
        self.next = match self.reader.read()? {
            Request::Block(block) => Some(block),
            Request::End => None,
            Request::File { .. } | Request::Done => {
                return Err(Error::protocol("expected a block"));
            }
        };
        Ok(())
    }
}
