//! The state of the kernel's write-back: how much is unsynced, and errors that are in the past.

use std::fs;
use std::os::fd::AsFd;

/// Returns the bytes that the host has yet to write to any disk, or 0 if that is unknown.
#[must_use]
pub fn unsynced_bytes() -> u64 {
    unsynced_in(&fs::read_to_string("/proc/meminfo").unwrap_or_default())
}

fn unsynced_in(meminfo: &str) -> u64 {
    let kibibytes = meminfo.lines().filter_map(|line| {
        let value = line
            .strip_prefix("Dirty:")
            .or(line.strip_prefix("Writeback:"))?;
        value.split_whitespace().next()?.parse::<u64>().ok()
    });
    kibibytes.sum::<u64>().saturating_mul(1024)
}

/// Makes later calls of `syncfs` on this file system report only new errors. Call it before the
/// writes that are to be synced. It syncs the file system.
///
/// The kernel keeps a failed write-back of any file for the next `syncfs`, however late that comes.
pub fn skip_past_errors(handle: impl AsFd) {
    let _ = nix::unistd::syncfs(handle);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dirty_pages_and_those_being_written_are_unsynced() {
        let meminfo = "MemFree: 9 kB\nDirty:   3 kB\nWriteback:  1 kB\nWritebackTmp: 7 kB\n";
        assert_eq!((unsynced_in(meminfo), unsynced_in("")), (4096, 0));
    }
}
