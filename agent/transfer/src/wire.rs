//! The messages of a pass, and the two halves of the stream.
//!
//! Any change to a type that is sent needs a new [`VERSION`].

use std::ffi::CString;
use std::io::{self, BufReader, Read, Write};

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use swarm_sys::inode::{Kind, Time};
use swarm_sys::metadata::Metadata;

use crate::blocks::{Block, Checksum};
use crate::error::{Error, Result};
use crate::frame;
use crate::stamp::Stamp;
use crate::usage::Usage;

/// The first message of a pass.
pub const VERSION: u32 = 1;

/// Size of the stream's buffers. Longer data bypasses them.
const BUFFER_SIZE: usize = 64 << 10;

/// Maximum number of characters that are kept of a peer's error message.
const FAILURE_MAX: usize = 2000;

/// The kind of a pass.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Mode {
    /// The tree may change during the pass. The copy is only a basis for later passes.
    Live,
    /// Nothing writes to the tree. The copy ends up equal, verified and on disk.
    Final,
}

/// How long a copy is needed. It is not sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Lifetime {
    /// Each pass writes the copy to disk.
    Durable,
    /// The caller deletes the copy and its index after a crash, so neither is synced.
    Temporary,
}

/// The totals of a pass. Both sides return the same.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pass {
    /// Disk usage of the tree at the start of the pass.
    pub total_bytes: u64,
    /// File data that was sent.
    pub sent_bytes: u64,
    /// Entries that were created, changed or removed. A removed directory counts once.
    pub changed_entries: u64,
}

/// The sender's message after the version.
#[derive(Serialize, Deserialize)]
pub struct Hello {
    pub mode: Mode,
    pub usage: Usage,
}

/// One step of the sender's walk. The first enters the root, and the last leaves it.
#[derive(Clone, Serialize, Deserialize)]
pub enum Offer {
    Enter {
        name: CString,
        metadata: Metadata,
    },
    Leave,
    /// A regular file. Its content and metadata are sent on request.
    File {
        name: CString,
        inode: u64,
        stamp: Option<Stamp>,
        atime: Time,
        disk_bytes: u64,
    },
    /// A symlink, FIFO, socket or device.
    Special {
        name: CString,
        inode: u64,
        kind: Kind,
        metadata: Metadata,
    },
}

/// A part of the receiver's requests for files.
#[derive(Serialize, Deserialize)]
pub enum Request {
    /// Requests a file. The blocks that the receiver has follow in order, then `End`.
    File {
        path: Vec<u8>,
        inode: u64,
    },
    Block(Block),
    End,
    /// There are no more requests.
    Done,
}

/// A part of the response to a request. Ranges ascend, and the gaps between them are holes.
#[derive(Clone, Serialize, Deserialize)]
pub enum Content {
    /// The receiver's blocks in this range are correct.
    Keep { offset: u64, len: u32 },
    /// `len` bytes of data follow the frame. The checksum covers the file up to their end.
    Data {
        offset: u64,
        len: u32,
        checksum: Checksum,
    },
    /// Ends the response.
    End {
        size: u64,
        checksum: Checksum,
        metadata: Metadata,
        stamp: Option<Stamp>,
    },
    /// The whole response for a file that was removed or replaced after it was offered.
    Gone,
    /// The response to [`Request::Done`].
    Done,
}

/// An error, sent in place of a message.
#[derive(Serialize, Deserialize)]
enum Failure {
    NoSpace(String),
    Mismatch(String),
    Other(String),
}

impl From<Failure> for Error {
    fn from(failure: Failure) -> Self {
        let clean = |text: String| -> String {
            let printable = text.chars().filter(|c| !c.is_control());
            printable.take(FAILURE_MAX).collect()
        };
        match failure {
            Failure::NoSpace(detail) => Self::NoSpace {
                detail: clean(detail),
            },
            Failure::Mismatch(detail) => Self::Mismatch {
                detail: clean(detail),
            },
            Failure::Other(message) => Self::Io {
                action: "the other node failed".to_owned(),
                cause: io::Error::other(clean(message)),
            },
        }
    }
}

/// The incoming half of the stream.
pub struct Reader<R> {
    stream: BufReader<R>,
    frame: Vec<u8>,
    /// Whether the peer has failed, or its frames can no longer be told apart.
    ended: bool,
}

impl<R: Read> Reader<R> {
    pub fn new(stream: R) -> Self {
        let stream = BufReader::with_capacity(BUFFER_SIZE, stream);
        Self {
            stream,
            frame: Vec::new(),
            ended: false,
        }
    }

    pub fn read<T: DeserializeOwned>(&mut self) -> Result<T> {
        let message = read_message(&mut self.stream, &mut self.frame);
        self.ended |= message.is_err();
        message
    }

    /// Reads the last message of a pass, and no byte after it.
    pub fn read_last<T: DeserializeOwned>(mut self) -> Result<T> {
        let buffered = io::Cursor::new(self.stream.buffer().to_vec());
        let mut stream = buffered.chain(self.stream.into_inner());
        read_message(&mut stream, &mut self.frame)
    }

    /// Reads a part of a response. The bytes of [`Content::Data`] are left at the start of `data`.
    pub fn read_content(&mut self, data: &mut [u8]) -> Result<Content> {
        let content = self.read()?;
        if let Content::Data { len, .. } = content {
            let result = match data.get_mut(..len as usize) {
                Some(data) => self.stream.read_exact(data).map_err(Error::Connection),
                None => Err(Error::protocol("a chunk of data is too long")),
            };
            result.inspect_err(|_| self.ended = true)?;
        }
        Ok(content)
    }

    /// Returns whether reading has failed, so that no further message can be expected.
    pub fn has_ended(&self) -> bool {
        self.ended
    }
}

fn read_message<T: DeserializeOwned>(stream: &mut impl Read, buffer: &mut Vec<u8>) -> Result<T> {
    let message = frame::read::<Result<T, Failure>>(stream, buffer).map_err(Error::Connection)?;
    Ok(message.ok_or_else(|| Error::protocol("a frame is malformed or too long"))??)
}

/// The outgoing half of the stream. Unlike a `BufWriter`, it does not write when it is dropped,
/// which could block.
pub struct Writer<W> {
    stream: W,
    buffer: Vec<u8>,
}

impl<W: Write> Writer<W> {
    pub fn new(stream: W) -> Self {
        Self {
            stream,
            buffer: Vec::new(),
        }
    }

    /// Queues a message.
    pub fn write(&mut self, message: &impl Serialize) -> Result<()> {
        self.write_with(message, &[])
    }

    /// Queues a message and the raw bytes that follow it.
    pub fn write_with(&mut self, message: &impl Serialize, data: &[u8]) -> Result<()> {
        frame::encode(&Ok::<_, Failure>(message), &mut self.buffer);
        if data.len() >= BUFFER_SIZE {
            self.write_buffer()?;
            return self.stream.write_all(data).map_err(Error::Connection);
        }
        self.buffer.extend_from_slice(data);
        if self.buffer.len() >= BUFFER_SIZE {
            self.write_buffer()?;
        }
        Ok(())
    }

    /// Sends a message, and all that are queued before it.
    pub fn send(&mut self, message: &impl Serialize) -> Result<()> {
        self.write(message)?;
        self.flush()
    }

    pub fn flush(&mut self) -> Result<()> {
        self.write_buffer()?;
        self.stream.flush().map_err(Error::Connection)
    }

    /// Tells the peer why the pass failed, if the stream still works.
    pub fn report(&mut self, err: &Error) {
        let failure = match err {
            Error::Connection(_) => return,
            Error::NoSpace { detail } => Failure::NoSpace(detail.clone()),
            Error::Mismatch { detail } => Failure::Mismatch(detail.clone()),
            Error::Io { .. } | Error::Protocol(_) => Failure::Other(err.to_string()),
        };
        frame::encode(&Err::<(), _>(failure), &mut self.buffer);
        // The caller returns `err`, which matters more than a failure to report it.
        let _ = self.flush();
    }

    fn write_buffer(&mut self) -> Result<()> {
        let result = self.stream.write_all(&self.buffer);
        self.buffer.clear();
        result.map_err(Error::Connection)
    }
}
