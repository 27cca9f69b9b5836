//! The log files that hold a container's output.
//!
//! File `0` is the current one, `1` the previous one, and so on. Each line is a record
//! `NANOSECONDS 1|2 F|P DATA`: 1 is standard output, 2 standard error, F a full line with its
//! newline stripped, and P part of a longer line. The shim writes the files and the agent reads
//! them, without any other coordination.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Read, Seek, Write};
use std::ops::Range;
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;
use swarm_proto::defaults::LOG_LINE_MAX;

use crate::LogLine;

/// Limits on the size of each container's log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LogLimits {
    /// Size in bytes at which a file is rotated; at least 64 KiB.
    pub max_bytes: u64,
    /// Number of files to keep, including the current one. 0 disables the log.
    pub max_files: u32,
}

/// Maximum bytes of data in one record. Longer lines are split.
pub(crate) const MAX_PIECE: usize = 16 << 10;
/// Maximum length of a record, including timestamp, flags and newline.
pub(crate) const MAX_RECORD: usize = MAX_PIECE + 64;
/// Maximum bytes per read from a log file.
const READ: usize = 256 << 10;

/// A splitter that turns one output stream into log records.
#[derive(Default)]
pub(crate) struct Splitter {
    /// The bytes of an unfinished line.
    pending: Vec<u8>,
}

impl Splitter {
    /// Adds `data` to the stream, and appends each completed record to `out`.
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

    /// Appends the final partial line, if any, at the end of the stream.
    pub fn finish(&mut self, stderr: bool, nanos: i128, out: &mut Vec<u8>) {
        if !self.pending.is_empty() {
            self.emit(&head(stderr, nanos), b'P', &[], out);
        }
    }

    /// Appends one record that consists of the pending bytes and `rest`.
    fn emit(&mut self, head: &[u8], mark: u8, rest: &[u8], out: &mut Vec<u8>) {
        out.extend_from_slice(head);
        out.extend_from_slice(&[mark, b' ']);
        out.append(&mut self.pending);
        out.extend_from_slice(rest);
        out.push(b'\n');
    }
}

/// Formats the timestamp and stream prefix of a record.
fn head(stderr: bool, nanos: i128) -> Vec<u8> {
    format!("{nanos} {} ", if stderr { 2 } else { 1 }).into_bytes()
}

/// The parsed prefix of a record.
#[derive(Clone, Copy)]
struct Head {
    /// Length of the timestamp, in bytes.
    length: usize,
    stderr: bool,
    /// Whether the record is the last (or only) part of its line.
    whole: bool,
}

impl Head {
    /// Length of the flags between the timestamp and the data, such as " 1 F ".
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

/// Parses one record, given without its newline.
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

/// A writer that appends records and rotates files. It drops records that cannot be written (for
/// example, on a full disk), because logging must never block a container.
pub(crate) struct LogWriter {
    dir: PathBuf,
    limits: LogLimits,
    file: Option<File>,
    size: u64,
    lines: Lines,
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
            lines: Lines::default(),
        })
    }

    /// Appends `records`, which must end at a record boundary.
    pub fn write(&mut self, records: &[u8]) {
        if records.is_empty() || self.limits.max_files == 0 {
            return;
        }
        // Rotate between lines if possible, so that no file begins with the end of one.
        let slack = if self.lines.within.contains(&true) {
            self.limits.max_bytes.min(LOG_LINE_MAX as u64)
        } else {
            0
        };
        if self.file.is_none() || self.size >= self.limits.max_bytes.saturating_add(slack) {
            self.rotate();
        }
        let last = memchr::memrchr(b'\n', &records[..records.len() - 1]).map_or(0, |at| at + 1);
        if let Some(head) = Head::read(&records[last..]) {
            self.lines.begins(head);
        }
        if let Some(file) = &mut self.file {
            match file.write_all(records) {
                Ok(()) => self.size += records.len() as u64,
                // The failed write may have left a partial record. End it with a newline, so that
                // it does not corrupt the next record.
                Err(_) => drop(file.write_all(b"\n")),
            }
        }
    }

    /// Rotates the files. Keeps using the current file if a new one cannot be created, as on a full
    /// disk.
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

/// Opens the files of a log, newest first, each with its inode number.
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

/// Returns the time of a log's oldest record, since the Unix epoch.
pub(crate) fn first_time(dir: &Path) -> Option<Duration> {
    let (mut oldest, _) = files(dir).pop()?;
    let mut head = [0; MAX_RECORD - MAX_PIECE];
    let length = oldest.read(&mut head).ok()?;
    let nanos = parse(&head[..length])?.time_nanos;
    u64::try_from(nanos).ok().map(Duration::from_nanos)
}

/// Tracks which log records start a new line. A long line spans several records, and those of
/// stdout and stderr may be interleaved.
#[derive(Debug, Default)]
struct Lines {
    /// For stdout and stderr, whether the stream's last record left a line unfinished.
    within: [bool; 2],
}

impl Lines {
    /// Returns whether this record starts a line.
    fn begins(&mut self, record: Head) -> bool {
        let within = &mut self.within[usize::from(record.stderr)];
        let begins = !*within;
        *within = !record.whole;
        begins
    }
}

/// A read buffer that splits log files into records.
#[derive(Default)]
struct Records {
    buffer: Vec<u8>,
    /// Offset of the next record.
    at: usize,
    /// Offset up to which the buffer has been searched for a newline.
    scanned: usize,
}

impl Records {
    /// Returns the range of the next complete record, without its newline.
    fn next(&mut self) -> Option<Range<usize>> {
        let end = self.scanned + memchr::memchr(b'\n', &self.buffer[self.scanned..])?;
        let record = self.at..end;
        self.at = end + 1;
        self.scanned = self.at;
        Some(record)
    }

    /// Reads more data. Returns 0 at the end of the file.
    fn fill(&mut self, file: &mut File) -> io::Result<usize> {
        self.buffer.drain(..self.at);
        self.at = 0;
        if self.buffer.len() > MAX_RECORD {
            // The data is too long to be a valid record. Skip to the next newline.
            self.buffer.clear();
        }
        self.scanned = self.buffer.len();
        let n = file.take(READ as u64).read_to_end(&mut self.buffer)?;
        Ok(n)
    }
}

/// Counts the lines that start in a file, before the time `until` if there is one.
fn count_lines(mut file: &File, until: Option<i128>) -> io::Result<u64> {
    let (mut records, mut lines, mut count) = (Records::default(), Lines::default(), 0);
    file.rewind()?;
    let mut file = file.try_clone()?;
    loop {
        while let Some(record) = records.next() {
            let record = &records.buffer[record];
            let is_before = |end: i128| parse(record).is_some_and(|line| line.time_nanos < end);
            if let Some(head) = Head::read(record) {
                count += u64::from(lines.begins(head) && until.is_none_or(is_before));
            }
        }
        if records.fill(&mut file)? == 0 {
            break;
        }
    }
    file.rewind()?;
    Ok(count)
}

/// A read position in a log. If its file no longer exists, reading resumes at the oldest file.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Position {
    pub inode: u64,
    pub offset: u64,
}

/// A reader that returns records in order, across rotations.
pub(crate) struct LogReader {
    /// The open log directory, which stays valid if the log is moved.
    dir: File,
    file: Option<(File, u64)>,
    records: Records,
    lines: Lines,
    /// Number of lines still to skip to reach the requested tail. `skipped` records, for stdout and
    /// stderr, whether the current line is being skipped.
    skip: u64,
    skipped: [bool; 2],
    /// Number of lines of the requested tail that have not started yet.
    tail_left: Option<u64>,
    /// Whether to skip the lines after that tail.
    ends_with_tail: bool,
}

impl LogReader {
    /// Opens the log `tail` lines before its end, or at its oldest line if `tail` is `None`.
    pub fn open(dir: &Path, tail: Option<u64>) -> io::Result<Self> {
        Self::open_before(dir, tail, None)
    }

    /// Like [`Self::open`], but counts only the lines before `until`, in nanoseconds since the epoch.
    pub fn open_before(dir: &Path, tail: Option<u64>, until: Option<i128>) -> io::Result<Self> {
        let mut reader = Self {
            dir: File::open(dir)?,
            file: None,
            records: Records::default(),
            lines: Lines::default(),
            skip: 0,
            skipped: [false; 2],
            tail_left: None,
            ends_with_tail: false,
        };
        let Some(tail) = tail else {
            return Ok(reader);
        };
        let mut count = 0;
        for (file, inode) in files(&reader.path()) {
            count += count_lines(&file, until)?;
            reader.file = Some((file, inode));
            if count >= tail {
                break;
            }
        }
        reader.skip = count.saturating_sub(tail);
        reader.tail_left = Some(count.min(tail));
        Ok(reader)
    }

    /// Leaves out the lines that are written after the tail was counted.
    pub fn end_with_tail(&mut self) {
        self.ends_with_tail = true;
    }

    /// Opens the log at a saved position.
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

    /// Returns the position after the last returned record.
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

    /// Returns the next record, or `None` at the current end of the log.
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
                    if !*skipped && let Some(left) = &mut self.tail_left {
                        *skipped = self.ends_with_tail && *left == 0;
                        *left = left.saturating_sub(1);
                    }
                }
                // Skip malformed records, which were not written by a shim.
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

    /// Returns whether the current file was truncated, as by logrotate, and rewinds it if so.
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

    /// Moves from the end of the current file to the next newer one, if there is one.
    fn advance(&mut self) -> io::Result<bool> {
        let mut files = files(&self.path());
        let at = self
            .file
            .as_ref()
            .and_then(|(_, inode)| files.iter().position(|(_, other)| other == inode));
        let next = match (at, files.len()) {
            (Some(0), _) | (None, 0) => return Ok(false),
            (Some(at), _) => at - 1,
            // No file is open yet, or rotation has deleted the open file, so use the oldest file.
            (None, count) => count - 1,
        };
        if at.is_some()
            && let Some((file, _)) = &mut self.file
            // Finish the old file first: it may have grown between the last read and the rotation.
            && self.records.fill(file)? > 0
        {
            return Ok(true);
        }
        self.records = Records::default();
        // Reset the line tracking at each file, so that line counts agree with `count_lines`.
        self.lines = Lines::default();
        self.file = Some(files.swap_remove(next));
        Ok(true)
    }
}

#[cfg(test)]
mod tests;
