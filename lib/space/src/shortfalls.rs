//! Keeps a writer that does not know its size from filling the disk again with each retry.

use std::collections::BTreeMap;
use std::io;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::guard::Room;

/// How much the room must have grown for another attempt, in bytes.
const GAIN_MIN: u64 = 4 << 20;
/// The same in inodes, which may have been what was lacking.
const INODE_GAIN_MIN: u64 = 1024;
/// How long a failure is remembered. The data may have shrunk since.
const REMEMBERED_FOR: Duration = Duration::from_secs(3600);
/// Maximum number of failures that are remembered.
const FAILURES_MAX: usize = 1024;

/// The room that has proved too small, for each thing that did not fit.
#[derive(Debug, Default)]
pub struct Shortfalls(Mutex<BTreeMap<String, (Room, Instant)>>);

impl Shortfalls {
    /// Records that `key` did not fit. `room` is measured after its partial files were deleted.
    pub fn record(&self, key: &str, room: Room) {
        let mut all = self.0.lock();
        all.retain(|_, (_, at)| at.elapsed() < REMEMBERED_FOR);
        if all.len() < FAILURES_MAX {
            all.insert(key.to_owned(), (room, Instant::now()));
        }
    }

    /// Checks that `key`, which needs at least `bytes`, is worth an attempt.
    ///
    /// # Errors
    /// Fails like [`Room::check`], also if the room has not grown since `key` did not fit.
    pub fn check(&self, key: &str, room: Room, bytes: u64) -> io::Result<()> {
        room.check(bytes, 1)?;
        let mut all = self.0.lock();
        if let Some((then, at)) = all.get(key)
            && at.elapsed() < REMEMBERED_FOR
            && room.inodes.saturating_sub(then.inodes) < INODE_GAIN_MIN
            && room.bytes < then.bytes.saturating_add(GAIN_MIN)
        {
            let text = format!(
                "not enough space: it did not fit into the {} MiB that were free above the disk's reserve; free some space or enlarge the disk",
                then.bytes >> 20
            );
            return Err(io::Error::new(io::ErrorKind::StorageFull, text));
        }
        all.remove(key);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_retry_waits_for_more_room() {
        let room = |mib: u64, inodes| Room {
            bytes: mib << 20,
            inodes,
            reserve: 0,
        };
        let shortfalls = Shortfalls::default();
        for grown in [room(110, 10), room(100, 5000)] {
            shortfalls.record("a", room(100, 10));
            assert!(shortfalls.check("a", room(101, 20), 1).is_err());
            assert!(shortfalls.check("b", room(101, 20), 1).is_ok());
            assert!(shortfalls.check("a", grown, 1).is_ok());
        }
    }
}
