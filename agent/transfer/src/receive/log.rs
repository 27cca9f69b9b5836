//! An append-only file of records, for lists that may not fit in memory.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Read};
use std::marker::PhantomData;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::frame;
use crate::scratch;

const BUFFER_SIZE: usize = 64 << 10;

/// A range of a log that holds whole records.
#[derive(Clone, Copy, Default, Serialize, Deserialize)]
pub struct Span {
    start: u64,
    end: u64,
}

pub struct Log {
    file: Arc<File>,
    /// The length of the file.
    written: u64,
    /// The records that follow those in the file.
    buffer: Vec<u8>,
}

impl Log {
    /// Opens or creates the log at `path`.
    pub fn open(path: &Path) -> io::Result<Self> {
        let file = scratch::open(path)?;
        Ok(Self {
            written: file.metadata()?.len(),
            file: Arc::new(file),
            buffer: Vec::new(),
        })
    }

    /// Returns the position after the last record.
    pub fn end(&self) -> u64 {
        self.written + self.buffer.len() as u64
    }

    /// Returns the span of the records that were added after the position `start`.
    pub fn since(&self, start: u64) -> Span {
        Span {
            start,
            end: self.end(),
        }
    }

    pub fn push(&mut self, record: &impl Serialize) -> io::Result<Span> {
        let start = self.end();
        frame::encode(record, &mut self.buffer);
        if self.buffer.len() >= BUFFER_SIZE {
            self.flush()?;
        }
        Ok(self.since(start))
    }

    pub fn flush(&mut self) -> io::Result<()> {
        self.file.write_all_at(&self.buffer, self.written)?;
        self.written = self.end();
        self.buffer.clear();
        Ok(())
    }

    /// Returns a view of the records so far, which stays valid while more are added.
    pub fn snapshot(&mut self) -> io::Result<Snapshot> {
        self.flush()?;
        Ok(Snapshot {
            file: self.file.clone(),
            all: self.since(0),
        })
    }
}

/// A read-only view of a log.
pub struct Snapshot {
    file: Arc<File>,
    all: Span,
}

impl Snapshot {
    pub fn read_all<T>(&self) -> Records<'_, T> {
        self.read(self.all)
    }

    pub fn read<T>(&self, span: Span) -> Records<'_, T> {
        let capacity = span.end.saturating_sub(span.start).min(BUFFER_SIZE as u64);
        let section = Section {
            file: &self.file,
            span,
        };
        Records {
            bytes: BufReader::with_capacity(capacity as usize, section),
            frame: Vec::new(),
            record: PhantomData,
        }
    }
}

/// An iterator over the records in a span.
pub struct Records<'a, T> {
    bytes: BufReader<Section<'a>>,
    frame: Vec<u8>,
    record: PhantomData<T>,
}

impl<T: DeserializeOwned> Iterator for Records<'_, T> {
    type Item = io::Result<T>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.bytes.fill_buf().is_ok_and(<[u8]>::is_empty) {
            return None;
        }
        let record = frame::read(&mut self.bytes, &mut self.frame);
        Some(record.and_then(|record| record.ok_or(io::ErrorKind::InvalidData.into())))
    }
}

/// Reads a span without moving the file's cursor, so that threads can share the file.
struct Section<'a> {
    file: &'a File,
    span: Span,
}

impl Read for Section<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let Span { start, end } = self.span;
        let len = end.saturating_sub(start).min(buffer.len() as u64);
        self.file
            .read_exact_at(&mut buffer[..len as usize], start)?;
        self.span.start += len;
        Ok(len as usize)
    }
}
