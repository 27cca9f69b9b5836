//! Journal files: sequences of pages. A page is a compressed and encrypted batch of entries.
//!
//! A file's name gives the Raft index and Unix time of its first entry. A full file is compacted
//! into a few large pages, which compress much better. The oldest file is deleted when the total
//! size exceeds the limit.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use prost::Message as _;
use swarm_disk::{Disk, File, Replacement};
use swarm_identity::DataKey;
use swarm_proto::v1::JournalEntry;
use swarm_seal::Sealer;
use tokio_util::bytes::Bytes;

use super::page::{Page, Position};

/// Size in bytes at which a file is compacted and a new one is started.
const FILE_MAX: u64 = 4 << 20;
/// Target size of a decompressed page in a compacted file, in bytes: twice zstd's window.
const PAGE_BYTES: usize = 4 << 20;
/// Maximum size of a decompressed page in bytes.
const PAGE_MAX: usize = 256 << 20;
/// The zstd level of a new page.
const APPEND_LEVEL: i32 = 1;
/// The zstd level of a compacted file. Higher levels are much slower and save little.
const COMPACT_LEVEL: i32 = 6;
const SUFFIX: &str = ".journal";

/// One journal file on disk.
#[derive(Clone, Debug)]
struct Segment {
    path: PathBuf,
    /// Raft index of the first entry.
    index: u64,
    /// Time of the first entry, in seconds since the Unix epoch.
    since: u64,
    bytes: u64,
}

/// All journal files, oldest first. Pages are appended to the last.
#[derive(Debug)]
pub(super) struct Files {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    sealer: Sealer,
    bytes_max: u64,
    segments: Vec<Segment>,
    open: Option<Box<dyn File>>,
    last_index: u64,
}

/// Returns the AEAD associated data that binds a page to its file name and offset.
fn associated_data(path: &Path, offset: u64) -> Vec<u8> {
    let name = path.file_name().unwrap_or_default().as_encoded_bytes();
    [name, &offset.to_le_bytes()].concat()
}

fn packed(
    sealer: &Sealer,
    path: &Path,
    offset: u64,
    page: &[u8],
    level: i32,
) -> io::Result<Vec<u8>> {
    let packed = zstd::bulk::compress(page, level)?;
    let sealed = sealer.seal(&associated_data(path, offset), &packed);
    let length = u32::try_from(sealed.len()).map_err(io::Error::other)?;
    Ok([&length.to_le_bytes()[..], &sealed].concat())
}

fn unpacked(sealer: &Sealer, path: &Path, offset: u64, sealed: &[u8]) -> io::Result<Page> {
    let packed = sealer.open(&associated_data(path, offset), sealed);
    let packed = packed.map_err(io::Error::other)?;
    let size = zstd::zstd_safe::get_frame_content_size(&packed)
        .ok()
        .flatten();
    let size = size.map_or(PAGE_MAX, |size| PAGE_MAX.min(size as usize));
    Ok(Page::decode(Bytes::from(zstd::bulk::decompress(
        &packed, size,
    )?))?)
}

/// Decodes a file's pages one at a time, stopping at the first damaged or incomplete one.
fn pages(sealer: &Sealer, path: &Path, bytes: &[u8]) -> impl Iterator<Item = Page> {
    let mut rest = bytes;
    let next = move || {
        let offset = (bytes.len() - rest.len()) as u64;
        let (length, body) = rest.split_first_chunk()?;
        let sealed;
        (sealed, rest) = body.split_at_checked(u32::from_le_bytes(*length) as usize)?;
        let page = unpacked(sealer, path, offset, sealed).inspect_err(|error| {
            tracing::warn!(path = %path.display(), %error, "cannot decode a page of the event journal; skipping the rest of the file");
        });
        page.ok()
    };
    std::iter::from_fn(next).fuse()
}

impl Files {
    pub(super) fn open(
        disk: Arc<dyn Disk>,
        dir: PathBuf,
        key: &DataKey,
        bytes_max: u64,
    ) -> io::Result<Self> {
        disk.create_dir(&dir)?;
        let mut segments = Vec::new();
        for path in disk.list(&dir)? {
            let name = path.file_name().unwrap_or_default().to_string_lossy();
            let begins = name
                .strip_suffix(SUFFIX)
                .and_then(|name| name.split_once('-'));
            let begins =
                begins.and_then(|(index, since)| Some((index.parse().ok()?, since.parse().ok()?)));
            let Some((index, since)) = begins else {
                continue;
            };
            let bytes = disk.size(&path)?;
            segments.push(Segment {
                path,
                index,
                since,
                bytes,
            });
        }
        segments.sort_by_key(|segment| segment.index);
        let sealer = Sealer::new(key);
        let mut last_index = 0;
        if let Some(last) = segments.last() {
            let bytes = disk.read(&last.path)?;
            let pages = pages(&sealer, &last.path, &bytes);
            let indexes = pages.filter_map(|page| page.last_index());
            last_index = indexes.last().unwrap_or(last.index);
        }
        // A crash may have truncated the last page, so never append to an existing file.
        Ok(Self {
            disk,
            dir,
            sealer,
            bytes_max,
            segments,
            open: None,
            last_index,
        })
    }

    pub(super) fn last_index(&self) -> u64 {
        self.last_index
    }

    pub(super) async fn append(&mut self, page: &Page) -> io::Result<()> {
        let (Some(first), Some(last_index)) = (page.entries.first(), page.last_index()) else {
            return Ok(());
        };
        let full = self
            .segments
            .last()
            .is_none_or(|last| last.bytes >= FILE_MAX);
        if full || self.open.is_none() {
            self.open = None;
            self.compact().await?;
            let first = Position::of(first);
            let (index, since) = (first.index, first.time().as_secs());
            let path = self.dir.join(format!("{index:020}-{since:012}{SUFFIX}"));
            self.open = Some(self.disk.open(&path)?);
            self.segments.retain(|segment| segment.path != path);
            self.segments.push(Segment {
                path,
                index,
                since,
                bytes: 0,
            });
        }
        let (Some(file), Some(segment)) = (&self.open, self.segments.last_mut()) else {
            return Ok(());
        };
        let page = page.encode_to_vec();
        let written = packed(
            &self.sealer,
            &segment.path,
            segment.bytes,
            &page,
            APPEND_LEVEL,
        )
        .and_then(|bytes| file.write_at(&bytes, segment.bytes).map(|()| bytes.len()));
        match written {
            Ok(length) => segment.bytes += length as u64,
            // The failed write may have left a partial page, and readers ignore everything after
            // one. Make the next append start a new file.
            Err(error) => {
                self.open = None;
                return Err(error);
            }
        }
        self.last_index = last_index;
        Ok(())
    }

    /// Compacts the last file into large pages, then deletes the oldest files until the journal
    /// fits its size limit.
    async fn compact(&mut self) -> io::Result<()> {
        if let Some(segment) = self.segments.last_mut() {
            let bytes = self.disk.read(&segment.path)?;
            let mut pages = pages(&self.sealer, &segment.path, &bytes).peekable();
            let aside = segment.path.with_extension("new");
            let mut file = Replacement::begin(&*self.disk, &segment.path, &aside)?;
            let mut offset = 0;
            while let Some(first) = pages.next() {
                // Concatenated messages decode as one.
                let mut large = first.encode_to_vec();
                while let Some(page) = pages.next_if(|it| !it.after_gap && large.len() < PAGE_BYTES)
                {
                    page.encode(&mut large)?;
                }
                let bytes = packed(&self.sealer, &segment.path, offset, &large, COMPACT_LEVEL)?;
                file.append(&bytes).await?;
                offset += bytes.len() as u64;
            }
            file.finish().await?;
            segment.bytes = offset;
        }
        let mut all: u64 = self.segments.iter().map(|segment| segment.bytes).sum();
        while all + FILE_MAX > self.bytes_max && self.segments.len() > 1 {
            let oldest = self.segments.remove(0);
            self.disk.remove(&oldest.path)?;
            all -= oldest.bytes;
        }
        Ok(())
    }

    /// Returns a reader for all entries from `since` onwards.
    pub(super) fn reader(&self, since: Duration) -> Reader {
        let later = |segment: &Segment| segment.since > since.as_secs();
        // Start one file before the first file that begins after `since`, because that earlier file
        // may also contain entries from `since` onwards.
        let first = self
            .segments
            .iter()
            .position(later)
            .unwrap_or(self.segments.len());
        let segments = &self.segments[first.saturating_sub(1)..];
        Reader {
            disk: Arc::clone(&self.disk),
            sealer: self.sealer.clone(),
            paths: segments
                .iter()
                .map(|segment| segment.path.clone())
                .collect(),
            since,
            last_index: self.last_index,
        }
    }
}

/// Reads the journal as it was when the reader was created. Skips files deleted since then.
#[derive(Debug)]
pub(super) struct Reader {
    disk: Arc<dyn Disk>,
    sealer: Sealer,
    paths: Vec<PathBuf>,
    since: Duration,
    last_index: u64,
}

impl Reader {
    /// Passes each entry to `take`. Returns false if `take` stopped the iteration.
    pub(super) fn each(self, take: &mut impl FnMut(JournalEntry) -> bool) -> io::Result<bool> {
        for path in self.paths {
            let bytes = match self.disk.read(&path) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                bytes => bytes?,
            };
            for page in pages(&self.sealer, &path, &bytes) {
                // The caller has the later entries from the pending ones.
                let is_wanted =
                    |at: Position| at.index <= self.last_index && at.time() >= self.since;
                if !page.select(is_wanted).all(&mut *take) {
                    return Ok(false);
                }
            }
        }
        Ok(true)
    }
}
