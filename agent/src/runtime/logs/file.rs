//! The files that hold a container's output.
//!
//! `0` is written to, `1` is the one before it, and so on. One record per line:
//! `NANOSECONDS 1|2 F|P DATA`, where 1 is standard output and 2 standard error, F a
//! line whose newline was cut off and P a piece of a longer line. The shim
//! writes, the agent reads; they share only the files.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Read, Seek, Write};
use std::ops::Range;
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use bytes::Bytes;

use crate::runtime::LogLine;

/// How much of each container's output is kept.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LogLimits {
    /// Bytes of one file before it is rotated; at least 64 KiB.
    pub max_bytes: u64,
    /// Files kept, the current one included; 0 = nothing is kept.
    pub max_files: u32,
}

/// A longer line is cut into pieces of this many bytes.
pub(crate) const MAX_PIECE: usize = 16 << 10;
/// Longest record: time, marks, piece and newline.
pub(crate) const MAX_RECORD: usize = MAX_PIECE + 64;
/// Bytes read at once.
const READ: usize = 256 << 10;

/// Cuts one stream into records.
#[derive(Default)]
pub(crate) struct Splitter {
    /// Of a line that has not ended.
    pending: Vec<u8>,
}

impl Splitter {
    /// Appends the records that `data` completes.
    pub fn push(&mut self, stderr: bool, nanos: i128, mut data: &[u8], out: &mut Vec<u8>) {
        let head = head(stderr, nanos);
        while !data.is_empty() {
            let space = MAX_PIECE - self.pending.len();
            let window = &data[..data.len().min(space)];
            if let Some(end) = memchr::memchr(b'\n', window) {
                self.emit(&head, b'F', &window[..end], out);
                data = &data[end + 1..];
            } else {
                data = &data[window.len()..];
                if window.len() == space {
                    self.emit(&head, b'P', window, out);
                } else {
                    self.pending.extend_from_slice(window);
                }
            }
        }
    }

    /// Appends what is left when the stream has ended.
    pub fn finish(&mut self, stderr: bool, nanos: i128, out: &mut Vec<u8>) {
        if !self.pending.is_empty() {
            self.emit(&head(stderr, nanos), b'P', &[], out);
        }
    }

    /// A record of what was pending and what follows it.
    fn emit(&mut self, head: &[u8], mark: u8, rest: &[u8], out: &mut Vec<u8>) {
        out.extend_from_slice(head);
        out.extend_from_slice(&[mark, b' ']);
        out.append(&mut self.pending);
        out.extend_from_slice(rest);
        out.push(b'\n');
    }
}

/// How records of one moment begin.
fn head(stderr: bool, nanos: i128) -> Vec<u8> {
    format!("{nanos} {} ", if stderr { 2 } else { 1 }).into_bytes()
}

/// How a record begins.
#[derive(Clone, Copy)]
struct Head {
    /// Of the time, from the beginning.
    length: usize,
    stderr: bool,
    /// Its line ends here.
    whole: bool,
}

impl Head {
    /// Between the time and the data: " 1 F ".
    const MARKS: usize = 5;

    fn read(record: &[u8]) -> Option<Self> {
        let length = memchr::memchr(b' ', record)?;
        let marks = record.get(length..length + Self::MARKS)?;
        let &[
            b' ',
            stream @ (b'1' | b'2'),
            b' ',
            end @ (b'F' | b'P'),
            b' ',
        ] = marks
        else {
            return None;
        };
        Some(Self {
            length,
            stderr: stream == b'2',
            whole: end == b'F',
        })
    }
}

/// Reads one record, without its newline.
pub(crate) fn parse(record: &[u8]) -> Option<LogLine> {
    let head = Head::read(record)?;
    let time: i64 = std::str::from_utf8(&record[..head.length])
        .ok()?
        .parse()
        .ok()?;
    let text = &record[head.length + Head::MARKS..];
    let mut data = Vec::with_capacity(text.len() + 1);
    data.extend_from_slice(text);
    if head.whole {
        data.push(b'\n');
    }
    Some(LogLine {
        stderr: head.stderr,
        time_nanos: time.into(),
        data: Bytes::from(data),
    })
}

/// Appends records and rotates. What cannot be written (a full disk) is dropped:
/// a container must not stand still for its log.
pub(crate) struct LogWriter {
    dir: PathBuf,
    limits: LogLimits,
    file: Option<File>,
    size: u64,
}

impl LogWriter {
    pub fn open(dir: &Path, limits: LogLimits) -> io::Result<Self> {
        fs::create_dir_all(dir)?;
        let file = OpenOptions::new()
            .create(true)
            .append(true)
            .open(dir.join("0"))?;
        let size = file.metadata()?.len();
        Ok(Self {
            dir: dir.to_owned(),
            limits,
            file: Some(file),
            size,
        })
    }

    /// `records` ends at the end of a record.
    pub fn write(&mut self, records: &[u8]) {
        if records.is_empty() || self.limits.max_files == 0 {
            return;
        }
        if self.file.is_none() || self.size >= self.limits.max_bytes {
            self.rotate();
        }
        if let Some(file) = &mut self.file {
            match file.write_all(records) {
                Ok(()) => self.size += records.len() as u64,
                // Half a record may be there; a newline keeps it from spoiling the next.
                Err(_) => drop(file.write_all(b"\n")),
            }
        }
    }

    /// Goes on with the old file where no new one can be made: the disk may be full.
    fn rotate(&mut self) {
        let name = |index: u32| self.dir.join(index.to_string());
        let new = self.dir.join("new");
        let _ = fs::remove_file(&new);
        let file = OpenOptions::new().create_new(true).append(true).open(&new);
        let Ok(file) = file else {
            return;
        };
        for index in (1..self.limits.max_files.max(1)).rev() {
            let _ = fs::rename(name(index - 1), name(index));
        }
        if fs::rename(&new, name(0)).is_ok() {
            self.file = Some(file);
            self.size = 0;
        }
    }
}

/// The files of a log, newest first, each with its inode.
fn files(dir: &Path) -> Vec<(File, u64)> {
    let mut files = Vec::new();
    for index in 0u32.. {
        let Ok(file) = File::open(dir.join(index.to_string())) else {
            break;
        };
        let Ok(meta) = file.metadata() else { break };
        files.push((file, meta.ino()));
    }
    files
}

/// Tells where lines begin among records: those of both streams are mixed, and a long line has several.
#[derive(Debug, Default)]
struct Lines {
    /// By stream: the last record was a piece, and its line goes on.
    within: [bool; 2],
}

impl Lines {
    /// Whether this record begins a line.
    fn begins(&mut self, record: Head) -> bool {
        let within = &mut self.within[usize::from(record.stderr)];
        let begins = !*within;
        *within = !record.whole;
        begins
    }
}

/// Cuts a file, or several, into records.
#[derive(Default)]
struct Records {
    buffer: Vec<u8>,
    /// Where the next record begins.
    at: usize,
    /// Up to here there is no end of it.
    scanned: usize,
}

impl Records {
    /// The next whole record, without its newline.
    fn next(&mut self) -> Option<Range<usize>> {
        let end = self.scanned + memchr::memchr(b'\n', &self.buffer[self.scanned..])?;
        let record = self.at..end;
        self.at = end + 1;
        self.scanned = self.at;
        Some(record)
    }

    /// Reads more. 0 at the end of the file.
    fn fill(&mut self, file: &mut File) -> io::Result<usize> {
        self.buffer.drain(..self.at);
        self.at = 0;
        if self.buffer.len() > MAX_RECORD {
            // Not written by a shim. Skip to the next newline.
            self.buffer.clear();
        }
        self.scanned = self.buffer.len();
        let n = file.take(READ as u64).read_to_end(&mut self.buffer)?;
        Ok(n)
    }
}

/// How many lines begin in a file.
fn count_lines(mut file: &File) -> io::Result<u64> {
    let (mut records, mut lines, mut count) = (Records::default(), Lines::default(), 0);
    file.rewind()?;
    let mut file = file.try_clone()?;
    loop {
        while let Some(record) = records.next() {
            if let Some(head) = Head::read(&records.buffer[record]) {
                count += u64::from(lines.begins(head));
            }
        }
        if records.fill(&mut file)? == 0 {
            break;
        }
    }
    file.rewind()?;
    Ok(count)
}

/// Where somebody stopped reading. Of a file that is there no more: at the oldest that is.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Position {
    pub inode: u64,
    pub offset: u64,
}

/// Reads records in order, across rotations.
pub(crate) struct LogReader {
    /// Stays the log's when that is moved.
    dir: File,
    file: Option<(File, u64)>,
    records: Records,
    lines: Lines,
    /// Lines still to leave out, and whether the current one of each stream is.
    skip: u64,
    skipped: [bool; 2],
}

impl LogReader {
    /// Starts `tail` lines before the end, or at the oldest that is kept.
    pub fn open(dir: &Path, tail: Option<u64>) -> io::Result<Self> {
        let mut reader = Self {
            dir: File::open(dir)?,
            file: None,
            records: Records::default(),
            lines: Lines::default(),
            skip: 0,
            skipped: [false; 2],
        };
        let Some(tail) = tail else {
            return Ok(reader);
        };
        let mut count = 0;
        for (file, inode) in files(&reader.path()) {
            count += count_lines(&file)?;
            reader.file = Some((file, inode));
            if count >= tail {
                break;
            }
        }
        reader.skip = count.saturating_sub(tail);
        Ok(reader)
    }

    /// Goes on where another reader has stopped.
    pub fn open_at(dir: &Path, at: Position) -> io::Result<Self> {
        let mut reader = Self::open(dir, None)?;
        let mut files = files(&reader.path()).into_iter();
        if let Some((mut file, inode)) = files.find(|(_, inode)| *inode == at.inode)
            && file.metadata()?.len() >= at.offset
        {
            file.seek(io::SeekFrom::Start(at.offset))?;
            reader.file = Some((file, inode));
        }
        Ok(reader)
    }

    /// Behind the last record that was returned.
    pub fn position(&mut self) -> io::Result<Position> {
        let Some((file, inode)) = &mut self.file else {
            return Ok(Position::default());
        };
        let waiting = self.records.buffer.len() - self.records.at;
        Ok(Position {
            inode: *inode,
            offset: file.stream_position()? - waiting as u64,
        })
    }

    fn path(&self) -> PathBuf {
        PathBuf::from(format!("/proc/self/fd/{}", self.dir.as_raw_fd()))
    }

    /// The next record, or `None` at the end of what is written so far.
    pub fn next(&mut self) -> io::Result<Option<LogLine>> {
        loop {
            while let Some(record) = self.records.next() {
                let record = &self.records.buffer[record];
                let Some(head) = Head::read(record) else {
                    continue;
                };
                let skipped = &mut self.skipped[usize::from(head.stderr)];
                if self.lines.begins(head) {
                    *skipped = self.skip > 0;
                    self.skip -= u64::from(*skipped);
                }
                // What cannot be parsed was not written by a shim.
                if !*skipped && let Some(line) = parse(record) {
                    return Ok(Some(line));
                }
            }
            let read = match &mut self.file {
                Some((file, _)) => self.records.fill(file)?,
                None => 0,
            };
            if read == 0 && !self.advance()? && !self.was_emptied()? {
                return Ok(None);
            }
        }
    }

    /// Whether somebody has cut the current file, as programs that rotate logs do. Then it is read from its beginning.
    fn was_emptied(&mut self) -> io::Result<bool> {
        let Some((file, _)) = &mut self.file else {
            return Ok(false);
        };
        let emptied = file.metadata()?.len() < file.stream_position()?;
        if emptied {
            file.rewind()?;
            self.records = Records::default();
        }
        Ok(emptied)
    }

    /// At the end of the current file: on to the one written after it, if there is one.
    fn advance(&mut self) -> io::Result<bool> {
        let mut files = files(&self.path());
        let at = self
            .file
            .as_ref()
            .and_then(|(_, inode)| files.iter().position(|(_, other)| other == inode));
        let next = match (at, files.len()) {
            (Some(0), _) | (None, 0) => return Ok(false),
            (Some(at), _) => at - 1,
            // The first, or ours was rotated away: the oldest there is.
            (None, count) => count - 1,
        };
        if at.is_some()
            && let Some((file, _)) = &mut self.file
            // Written between the last read and the rotation.
            && self.records.fill(file)? > 0
        {
            return Ok(true);
        }
        self.records = Records::default();
        // As they were counted.
        self.lines = Lines::default();
        self.file = Some(files.swap_remove(next));
        Ok(true)
    }
}

#[cfg(test)]
mod tests;
