//! Finds the data in sparse files, and describes it in GNU tar's sparse format 1.0.

use std::fmt::Write as _;
use std::fs::File;
use std::io;
use std::ops::Range;

use nix::errno::Errno;
use nix::unistd::{Whence, lseek};

/// Maximum number of data extents of one file. Beyond it, the smallest holes are stored as zeros.
const EXTENTS_MAX: usize = 32_000;

/// Returns the parts of the file's first `size` bytes that hold data, or `None` if it has no holes.
pub(super) fn extents(file: &File, size: u64) -> io::Result<Option<Vec<Range<u64>>>> {
    let seek = |from: u64, whence| match lseek(file, from.cast_signed(), whence) {
        Ok(found) => Ok(found.cast_unsigned().min(size)),
        // No data follows.
        Err(Errno::ENXIO) => Ok(size),
        Err(err) => Err(err),
    };
    match seek(0, Whence::SeekHole) {
        Ok(hole) if hole < size => {}
        // The file has no holes, or its file system cannot report them.
        _ => return Ok(None),
    }
    let (mut extents, mut hole_min, mut end) = (Vec::new(), 1, 0);
    loop {
        let start = seek(end, Whence::SeekData)?;
        if start == size {
            return Ok(Some(extents));
        }
        end = seek(start, Whence::SeekHole)?.max(start + 1);
        add(&mut extents, start..end, hole_min);
        while extents.len() > EXTENTS_MAX {
            hole_min *= 2;
            for extent in std::mem::take(&mut extents) {
                add(&mut extents, extent, hole_min);
            }
        }
    }
}

/// Appends `next`, or extends the last extent if the hole between them is smaller than `hole_min`.
fn add(extents: &mut Vec<Range<u64>>, next: Range<u64>, hole_min: u64) {
    match extents.last_mut() {
        Some(last) if next.start - last.end < hole_min => last.end = next.end,
        _ => extents.push(next),
    }
}

/// Returns the map that precedes a sparse file's data, padded to whole blocks.
pub(super) fn map(extents: &[Range<u64>], size: u64) -> Vec<u8> {
    let mut text = format!("{}\n", extents.len() + 1);
    // GNU tar sets the file's size from a final, empty extent.
    for extent in extents.iter().chain([&(size..size)]) {
        let _ = writeln!(text, "{}\n{}", extent.start, extent.end - extent.start);
    }
    let mut map = text.into_bytes();
    map.resize(map.len().next_multiple_of(512), 0);
    map
}

/// Encodes a sparse entry's size for its header, in GNU's base-256 form. The octal form ends at
/// 8 GiB, and not all readers apply a PAX size to a sparse entry.
pub(super) fn size_field(size: u64) -> [u8; 12] {
    let mut field = [0; 12];
    field[0] = 0x80;
    field[4..].copy_from_slice(&size.to_be_bytes());
    field
}
