//! A streaming tar reader that accepts every format that image builders write.
//!
//! It behaves like Go's `archive/tar`, which Docker uses: blank numbers are zero, entries other
//! than files have no data regardless of their size field, and all sparse formats are supported.
//! Parsing is done by tar-core. Memory use is bounded by [`MAX_HEADERS`]. This module writes no
//! files.

use std::ffi::OsStr;
use std::io::{self, BufRead as _, BufReader, Read, Seek, SeekFrom};
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;

use nix::sys::time::TimeSpec;
use tar_core::parse::{Limits, ParseEvent, ParsedEntry, Parser};
use tar_core::{EntryType, HEADER_SIZE, PaxExtensions, SparseEntry};

/// Maximum bytes of metadata (names, link targets, attributes, sparse maps) for one entry.
const MAX_HEADERS: usize = 4 << 20;
/// Maximum number of data segments in a sparse file.
const MAX_PIECES: usize = 100_000;

/// The compression of an archive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Compression {
    /// A plain tar archive.
    None,
    /// gzip (RFC 1952).
    Gzip,
    /// Zstandard (RFC 8878).
    Zstd,
}

impl Compression {
    /// Detects the format from the first four bytes, because media types are often wrong.
    fn detect(magic: &[u8]) -> io::Result<Self> {
        let other = |kind: &str| {
            let text = format!("{kind} compression is not supported: use gzip or zstd");
            Err(io::Error::other(text))
        };
        match magic {
            [0x1f, 0x8b, ..] => Ok(Self::Gzip),
            // A zstd frame, or a skippable frame before it.
            [0x28, 0xb5, 0x2f, 0xfd] | [0x50..=0x5f, 0x2a, 0x4d, 0x18] => Ok(Self::Zstd),
            [0xfd, b'7', b'z', b'X'] => other("xz"),
            [b'B', b'Z', b'h', b'1'..=b'9'] => other("bzip2"),
            _ => Ok(Self::None),
        }
    }

    /// Detects the format of a file.
    pub fn of_file(file: impl Read) -> io::Result<Self> {
        let mut magic = Vec::new();
        file.take(4).read_to_end(&mut magic)?;
        Self::detect(&magic)
    }

    /// Returns the OCI media type of a layer in this format.
    pub fn layer_media_type(self) -> &'static str {
        match self {
            Self::None => "application/vnd.oci.image.layer.v1.tar",
            Self::Gzip => "application/vnd.oci.image.layer.v1.tar+gzip",
            Self::Zstd => "application/vnd.oci.image.layer.v1.tar+zstd",
        }
    }
}

/// Returns a reader that decompresses `archive` if necessary.
pub fn decompress<'a>(mut archive: impl Read + 'a) -> io::Result<Box<dyn Read + 'a>> {
    let mut magic = [0; 4];
    let mut filled = 0;
    while filled < magic.len() {
        match archive.read(&mut magic[filled..]) {
            Ok(0) => break,
            Ok(n) => filled += n,
            Err(err) if err.kind() == io::ErrorKind::Interrupted => {}
            Err(err) => return Err(err),
        }
    }
    let archive = io::Cursor::new(magic).take(filled as u64).chain(archive);
    let archive = BufReader::with_capacity(128 << 10, archive);
    Ok(match Compression::detect(&magic)? {
        Compression::Gzip => Box::new(flate2::bufread::MultiGzDecoder::new(archive)),
        Compression::Zstd => Box::new(zstd::Decoder::with_buffer(archive)?),
        Compression::None => Box::new(archive),
    })
}

/// Whether `file` starts like a tar archive, or is compressed in any known format.
pub fn is_archive(file: impl Read) -> bool {
    let mut file = BufReader::new(file);
    let compression = file.fill_buf().and_then(Compression::of_file);
    !matches!(compression, Ok(Compression::None))
        || matches!(Archive::new(file).next_entry(), Ok(Some(_)))
}

/// The metadata of one archive entry.
#[derive(Debug)]
pub struct Entry {
    /// The type, with the metadata that only this type has.
    pub kind: Kind,
    /// The raw path, including any leading `/`, `./` and `..`.
    pub path: PathBuf,
    /// Permission bits, including setuid, setgid and sticky.
    pub mode: u32,
    /// The owner.
    pub uid: u64,
    /// The group.
    pub gid: u64,
    /// The time of the last modification.
    pub mtime: TimeSpec,
    /// Names and values of extended attributes.
    pub attributes: Vec<(Vec<u8>, Vec<u8>)>,
}

/// The type of an archive entry.
#[derive(Debug)]
pub enum Kind {
    /// A regular file. Read its data with [`Archive::read_piece`].
    File {
        /// Size in bytes, including holes.
        size: u64,
    },
    /// A directory.
    Directory,
    /// A hard link to the given path in the archive.
    Link(PathBuf),
    /// A symbolic link with the given target.
    Symlink(PathBuf),
    /// A named pipe.
    Fifo,
    /// A device node.
    Device {
        /// Whether it is a block device, as opposed to a character device.
        block: bool,
        /// The major device number.
        major: u32,
        /// The minor device number.
        minor: u32,
    },
    /// An unrecognised entry type, with its tar type flag. Unpacking rejects it.
    Unknown(u8),
}

/// A chunk of file data.
#[derive(Debug)]
pub struct Piece {
    /// Offset of the chunk in the file.
    pub offset: u64,
    /// Length of the chunk in bytes, as copied into the caller's buffer.
    pub length: usize,
}

/// The action to take for a parser event.
enum Step {
    /// Fill the buffer to this many bytes.
    Read(usize),
    /// Discard this many bytes.
    Drop(usize),
    /// Consume this many header bytes and return the entry, with its data size and data segments.
    Take(usize, Entry, u64, Vec<SparseEntry>),
}

/// A tar archive that is being read.
pub struct Archive<R> {
    reader: R,
    parser: Parser,
    /// Bytes read from `reader` but not yet consumed.
    buffer: Vec<u8>,
    /// Unread data bytes of the current entry.
    left: u64,
    /// Bytes of padding between the current entry's data and the next header.
    padding: u64,
    /// The remaining data segments of the current entry, in reverse order.
    pieces: Vec<SparseEntry>,
}

impl<R: Read> Archive<R> {
    /// Creates a reader of the uncompressed archive `reader`.
    pub fn new(reader: R) -> Self {
        let mut parser = Parser::new(Limits {
            max_metadata_size: MAX_HEADERS as u32,
            max_path_len: None,
            max_pending_entries: 16,
            max_sparse_entries: MAX_PIECES,
        });
        parser.set_allow_empty_path(true);
        // Ignore PAX header values that tar-core cannot parse, such as times before 1970.
        parser.set_ignore_pax_errors(true);
        Self {
            reader,
            parser,
            buffer: Vec::new(),
            left: 0,
            padding: 0,
            pieces: Vec::new(),
        }
    }

    /// Returns the underlying reader.
    pub fn into_inner(self) -> R {
        self.reader
    }

    /// Returns the next entry, or `None` at the end. Skips any unread data of the current entry.
    pub fn next_entry(&mut self) -> io::Result<Option<Entry>> {
        self.skip(self.left)?;
        match self.skip(self.padding) {
            // Treat EOF in the padding as the end of the archive, because some builders do not pad
            // the last block.
            Err(err) if err.kind() == io::ErrorKind::UnexpectedEof => return Ok(None),
            other => other?,
        }
        (self.left, self.padding) = (0, 0);
        self.pieces.clear();
        loop {
            let step = match self.parser.parse(&self.buffer) {
                Err(err) => return Err(io::Error::other(err.to_string())),
                Ok(ParseEvent::NeedData { min_bytes }) => Step::Read(min_bytes),
                // Skip archive-wide metadata, such as a git commit ID.
                Ok(ParseEvent::GlobalExtensions { consumed, .. }) => Step::Drop(consumed),
                Ok(ParseEvent::End { .. }) => return Ok(None),
                Ok(ParseEvent::Entry { consumed, entry }) => {
                    let size = data_size(&entry);
                    let whole = SparseEntry {
                        offset: 0,
                        length: size,
                    };
                    Step::Take(consumed, owned(&entry, size), size, vec![whole])
                }
                Ok(ParseEvent::SparseEntry {
                    consumed,
                    entry,
                    mut sparse_map,
                    real_size,
                }) => {
                    sparse_map.reverse();
                    let (size, entry) = (data_size(&entry), owned(&entry, real_size));
                    Step::Take(consumed, entry, size, sparse_map)
                }
            };
            match step {
                // Always read at least one more block. The parser may ask for no more bytes than
                // are already buffered, and the loop would then make no progress.
                Step::Read(wanted) => {
                    if !self.fill(wanted.max(self.buffer.len() + HEADER_SIZE))? {
                        return Ok(None);
                    }
                }
                Step::Drop(consumed) => drop(self.buffer.drain(..consumed)),
                Step::Take(consumed, entry, size, pieces) => {
                    self.buffer.drain(..consumed);
                    self.left = size;
                    let padded = size.checked_next_multiple_of(HEADER_SIZE as u64);
                    let too_large = || io::Error::other("a file in the tar archive is too large");
                    self.padding = padded.ok_or_else(too_large)? - size;
                    self.pieces = pieces;
                    return Ok(Some(entry));
                }
            }
        }
    }

    /// Reads the next chunk of the current file. Returns `None` at the end of the file.
    pub fn read_piece(&mut self, into: &mut [u8]) -> io::Result<Option<Piece>> {
        while let Some(next) = self.pieces.last_mut() {
            if next.length == 0 {
                self.pieces.pop();
                continue;
            }
            let wanted = next.length.min(self.left).min(into.len() as u64) as usize;
            if wanted == 0 {
                return Err(io::Error::other(
                    "a sparse file has less data than its sparse map declares",
                ));
            }
            let length = take(&mut self.buffer, &mut self.reader, &mut into[..wanted])?;
            let piece = Piece {
                offset: next.offset,
                length,
            };
            self.left -= length as u64;
            next.length -= length as u64;
            next.offset = next
                .offset
                .checked_add(length as u64)
                .ok_or_else(|| io::Error::other("a sparse file in the tar archive is too large"))?;
            return Ok(Some(piece));
        }
        Ok(None)
    }

    /// Fills the buffer to `wanted` bytes. Returns `false` if the archive ends between two entries.
    fn fill(&mut self, wanted: usize) -> io::Result<bool> {
        if wanted > 2 * MAX_HEADERS {
            return Err(io::Error::other("a tar header is too large"));
        }
        let missing = (wanted - self.buffer.len()) as u64;
        let mut more = (&mut self.reader).take(missing);
        let read = more.read_to_end(&mut self.buffer)? as u64;
        // Some builders omit all or half of the end-of-archive marker.
        let ended = self.buffer.iter().all(|byte| *byte == 0);
        if read == missing {
            Ok(true)
        } else if ended {
            Ok(false)
        } else {
            Err(io::ErrorKind::UnexpectedEof.into())
        }
    }

    fn skip(&mut self, mut bytes: u64) -> io::Result<()> {
        let mut scratch = [0; 16 << 10];
        while bytes > 0 {
            let wanted = bytes.min(scratch.len() as u64) as usize;
            bytes -= take(&mut self.buffer, &mut self.reader, &mut scratch[..wanted])? as u64;
        }
        Ok(())
    }
}

impl<R: Read + Seek> Archive<R> {
    /// Skips the current file, which has `size` bytes, and returns the position of its data. Does
    /// nothing if the file is sparse.
    pub(crate) fn seek_past(&mut self, size: u64) -> io::Result<Option<u64>> {
        let is_whole = matches!(&self.pieces[..], [it] if it.offset == 0 && it.length == size);
        if !is_whole || self.left != size || self.buffer.len() as u64 > size {
            return Ok(None);
        }
        let start = self
            .reader
            .stream_position()?
            .saturating_sub(self.buffer.len() as u64);
        let end = start.saturating_add(size);
        if end > self.reader.seek(SeekFrom::End(0))? {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        self.reader.seek(SeekFrom::Start(end))?;
        self.buffer.clear();
        self.pieces.clear();
        self.left = 0;
        Ok(Some(start))
    }
}

/// Reads at least one byte into `into`: from `buffer` if it has data, otherwise from `reader`.
fn take(buffer: &mut Vec<u8>, reader: &mut impl Read, into: &mut [u8]) -> io::Result<usize> {
    if !buffer.is_empty() {
        let length = buffer.len().min(into.len());
        into[..length].copy_from_slice(&buffer[..length]);
        buffer.drain(..length);
        return Ok(length);
    }
    loop {
        match reader.read(into) {
            Ok(0) => return Err(io::ErrorKind::UnexpectedEof.into()),
            Err(err) if err.kind() == io::ErrorKind::Interrupted => {}
            other => return other,
        }
    }
}

/// Returns the number of data bytes after the header. Old archives record a size for hard links but
/// store no data for them.
fn data_size(entry: &ParsedEntry<'_>) -> u64 {
    match entry.entry_type {
        EntryType::Link
        | EntryType::Symlink
        | EntryType::Char
        | EntryType::Block
        | EntryType::Directory
        | EntryType::Fifo => 0,
        _ => entry.size,
    }
}

fn owned(entry: &ParsedEntry<'_>, size: u64) -> Entry {
    let path = |bytes: &[u8]| PathBuf::from(OsStr::from_bytes(bytes));
    let link = || path(entry.link_target.as_deref().unwrap_or_default());
    let device = |block| Kind::Device {
        block,
        major: entry.dev_major.unwrap_or(0),
        minor: entry.dev_minor.unwrap_or(0),
    };
    let written = entry.header.as_bytes()[156];
    let kind = match entry.entry_type {
        // The oldest tar format has no directory type and marks directories with a trailing slash.
        EntryType::Regular if written == 0 && entry.path.ends_with(b"/") => Kind::Directory,
        EntryType::Regular | EntryType::Continuous | EntryType::GnuSparse => Kind::File { size },
        EntryType::Directory => Kind::Directory,
        EntryType::Link => Kind::Link(link()),
        EntryType::Symlink => Kind::Symlink(link()),
        EntryType::Fifo => Kind::Fifo,
        EntryType::Char => device(false),
        EntryType::Block => device(true),
        _ => Kind::Unknown(written),
    };
    let own = |(name, value): &(std::borrow::Cow<'_, [u8]>, std::borrow::Cow<'_, [u8]>)| {
        (name.to_vec(), value.to_vec())
    };
    Entry {
        kind,
        path: path(&entry.path),
        mode: entry.mode & 0o7777,
        uid: entry.uid,
        gid: entry.gid,
        mtime: mtime(entry),
        attributes: entry.xattrs.iter().map(own).collect(),
    }
}

/// Returns the mtime with nanosecond precision. Supports times before 1970.
fn mtime(entry: &ParsedEntry<'_>) -> TimeSpec {
    let precise = entry.pax.and_then(|pax| {
        let all = PaxExtensions::new(pax).filter_map(Result::ok);
        // POSIX gives precedence to the last of repeated records.
        let found = all.filter(|it| it.key_bytes() == b"mtime").last()?;
        parse_time(std::str::from_utf8(found.value_bytes()).ok()?)
    });
    precise.unwrap_or_else(|| {
        let field = &entry.header.as_bytes()[136..148];
        let seconds = match field[0] & 0x80 {
            0 => i64::try_from(entry.mtime).unwrap_or(0),
            // A set high bit means that the field is binary (base-256) instead of octal. Tar uses
            // this encoding for large or negative times.
            _ => i64::from_be_bytes(field[4..].try_into().expect("eight bytes")),
        };
        TimeSpec::new(seconds, 0)
    })
}

/// Parses a PAX time such as "1700000000.25" or "-1.5".
fn parse_time(text: &str) -> Option<TimeSpec> {
    let (whole, part) = text.split_once('.').unwrap_or((text, ""));
    let seconds: i64 = whole.parse().ok()?;
    let digits = part.get(..part.len().min(9))?;
    let nanoseconds: i64 = match digits {
        "" => 0,
        digits if digits.starts_with(['+', '-']) => return None,
        digits => format!("{digits:0<9}").parse().ok()?,
    };
    if text.starts_with('-') && nanoseconds > 0 {
        Some(TimeSpec::new(
            seconds.checked_sub(1)?,
            1_000_000_000 - nanoseconds,
        ))
    } else {
        Some(TimeSpec::new(seconds, nanoseconds))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_archive_may_end_with_the_last_byte_of_its_last_file() -> io::Result<()> {
        let mut header = tar::Header::new_ustar();
        header.set_path("a")?;
        header.set_size(4);
        header.set_cksum();
        let whole = [header.as_bytes().as_slice(), b"text"].concat();
        let read = |bytes: &[u8]| -> io::Result<usize> {
            let mut archive = Archive::new(bytes);
            let mut entries = 0;
            while archive.next_entry()?.is_some() {
                entries += 1;
            }
            Ok(entries)
        };
        assert_eq!(read(&whole)?, 1);
        // An archive that ends inside the file data is corrupt.
        assert!(read(&whole[..whole.len() - 1]).is_err());
        Ok(())
    }

    #[test]
    fn the_largest_size_is_an_error() {
        let size = ("size", "18446744073709551615");
        let sparse = [size, ("GNU.sparse.size", "1"), ("GNU.sparse.map", "0,1")];
        for records in [&[size][..], &sparse] {
            let mut builder = tar::Builder::new(Vec::new());
            let records = records.iter().map(|(key, value)| (*key, value.as_bytes()));
            builder.append_pax_extensions(records).unwrap();
            let mut header = tar::Header::new_ustar();
            header.set_size(0);
            builder.append_data(&mut header, "a", io::empty()).unwrap();
            let bytes = builder.into_inner().unwrap();
            assert!(Archive::new(&*bytes).next_entry().is_err());
        }
    }

    #[test]
    fn times_are_read_to_the_nanosecond() {
        for (text, expected) in [
            ("1700000000", Some((1_700_000_000, 0))),
            ("1700000000.25", Some((1_700_000_000, 250_000_000))),
            ("1.1234567891", Some((1, 123_456_789))),
            ("-1.5", Some((-2, 500_000_000))),
            ("-0.5", Some((-1, 500_000_000))),
            ("-9223372036854775808.5", None),
            ("noon", None),
            ("1.x", None),
            ("1.-5", None),
            ("", None),
        ] {
            let found = parse_time(text).map(|time| (time.tv_sec(), time.tv_nsec()));
            assert_eq!(found, expected, "{text:?}");
        }
    }
}
