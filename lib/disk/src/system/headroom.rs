//! Allocates the blocks of sled's files before sled writes them, because sled does not survive a
//! failed write. On a full disk, the blocks come from the node's [`spare`] space.

use std::ffi::{CStr, OsStr};
use std::fs::{self, File};
use std::io;
use std::os::fd::BorrowedFd;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};

use swarm_space::spare;

/// The unit in which sled's database file grows, in bytes.
const SEGMENT: u64 = 512 << 10;
/// An estimate of the bytes that sled writes for each byte that it is given.
const AMPLIFICATION: u64 = 4;
/// Maximum bytes that are allocated for unsynced changes. sled writes larger ones as they arrive.
const UNSYNCED_MAX: u64 = 4 << 20;
/// The index file is assumed to need the database's size divided by this number.
const INDEX_DIVISOR: u64 = 64;
/// The bounds of that estimate, in bytes.
const INDEX_BYTES: (u64, u64) = (64 << 10, 4 << 20);

/// The allocated space after the end of a database file.
pub(super) struct Headroom {
    file: File,
    /// The bytes of the changes since the last sync.
    unsynced: AtomicU64,
}

impl Headroom {
    /// Allocates what sled needs to open the database file at `path`.
    pub fn open(path: &Path) -> io::Result<Self> {
        let headroom = Self {
            file: spare::retry(|| File::options().append(true).create(true).open(path))?,
            unsynced: AtomicU64::new(0),
        };
        headroom.add(0);
        Ok(headroom)
    }

    /// Allocates what sled needs for a change of this size, and for the earlier unsynced ones.
    pub fn add(&self, bytes: usize) {
        let unsynced = self.unsynced.fetch_add(bytes as u64, Ordering::Relaxed) + bytes as u64;
        // Read the allocation each time: it is lost when sled truncates the file.
        let Ok(file) = self.file.metadata() else {
            return;
        };
        let end = file.len() + UNSYNCED_MAX.min(unsynced * AMPLIFICATION);
        let wanted = end.next_multiple_of(SEGMENT) + SEGMENT;
        let lacks = |file: fs::Metadata| file.blocks() * 512 < wanted;
        if !lacks(file) {
            return;
        }
        // Begin at the end, where the blocks are missing unless the file has holes.
        for start in (0..wanted / SEGMENT).rev().map(|segment| segment * SEGMENT) {
            let allocated = spare::preallocate(&self.file, start..start + SEGMENT);
            if !allocated || !self.file.metadata().is_ok_and(lacks) {
                return;
            }
        }
    }

    /// Records that all changes are in the file.
    pub fn synced(&self) {
        self.unsynced.store(0, Ordering::Relaxed);
        self.add(0);
    }
}

/// Overrides libc's `open64` to allocate the index file (`snap.*.generating`) that sled writes when
/// it opens a database. Space that was freed beforehand would be taken by others while sled reads
/// its log. Other files are opened as usual.
///
/// # Safety
/// As for libc's `open64`: `path` must point to a NUL-terminated string.
// SAFETY: behaves like libc's `open64`, by calling `openat64`. On Linux, a variadic integer argument
// is passed like a fixed one, and `mode` is ignored unless `flags` require it.
#[cfg_attr(not(target_feature = "crt-static"), unsafe(no_mangle))]
#[cfg_attr(target_feature = "crt-static", unsafe(export_name = "__wrap_open64"))]
pub unsafe extern "C" fn open64(
    path: *const libc::c_char,
    flags: libc::c_int,
    mode: libc::mode_t,
) -> libc::c_int {
    // SAFETY: the caller guarantees that the string is valid.
    let open = || unsafe { libc::openat64(libc::AT_FDCWD, path, flags, mode) };
    if flags & libc::O_CREAT == 0 {
        return open();
    }
    // SAFETY: as above.
    let path = Path::new(OsStr::from_bytes(
        unsafe { CStr::from_ptr(path) }.to_bytes(),
    ));
    let name = path.file_name().unwrap_or_default().as_bytes();
    if !name.starts_with(b"snap.") || !name.ends_with(b".generating") {
        return open();
    }
    let opened = spare::retry(|| match open() {
        -1 => Err(io::Error::last_os_error()),
        file => Ok(file),
    });
    // After a failure, one more call sets errno.
    let Ok(file) = opened else { return open() };
    let database = fs::metadata(path.with_file_name("db")).map_or(0, |file| file.len());
    let bytes = (database / INDEX_DIVISOR).clamp(INDEX_BYTES.0, INDEX_BYTES.1);
    // SAFETY: the descriptor has just been opened, and nothing else knows it yet.
    spare::preallocate(unsafe { BorrowedFd::borrow_raw(file) }, 0..bytes);
    file
}
