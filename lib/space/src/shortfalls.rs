//! Keeps a writer that does not know its size from filling the disk again with each retry.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::guard::Room;
use crate::shortage::{Resource, Shortage};

/// How much the room must have grown for another attempt, in bytes.
const GAIN_MIN: u64 = 4 << 20;
/// The same in inodes.
const INODE_GAIN_MIN: u64 = 256;
/// How long a failure is remembered. The data may have shrunk since.
const REMEMBERED_FOR: Duration = Duration::from_secs(3600);
/// Maximum number of failures that are remembered.
const FAILURES_MAX: usize = 1024;

/// The room that has proved too small, for each thing that did not fit.
#[derive(Debug, Default)]
pub struct Shortfalls(Mutex<BTreeMap<String, Shortfall>>);

#[derive(Debug)]
struct Shortfall {
    room: Room,
    /// What ran out, if that is known.
    resource: Option<Resource>,
    at: Instant,
}

impl Shortfall {
    fn is_recent(&self) -> bool {
        self.at.elapsed() < REMEMBERED_FOR
    }

    /// Whether `room` has enough more of what ran out for another attempt.
    fn is_relieved_by(&self, room: Room) -> bool {
        let has_bytes = room.bytes.saturating_sub(self.room.bytes) >= GAIN_MIN;
        let has_inodes = room.inodes.saturating_sub(self.room.inodes) >= INODE_GAIN_MIN;
        match self.resource {
            Some(Resource::Bytes) => has_bytes,
            Some(Resource::Inodes) => has_inodes,
            None => has_bytes || has_inodes,
        }
    }

    fn shortage(&self) -> Shortage {
        let (mib, inodes) = (self.room.bytes >> 20, self.room.inodes);
        let free = match self.resource {
            Some(Resource::Inodes) => format!("{inodes} inodes"),
            None if inodes != u64::MAX => format!("{mib} MiB and {inodes} inodes"),
            Some(Resource::Bytes) | None => format!("{mib} MiB"),
        };
        let detail =
            format!("it did not fit into the {free} that were free above the disk's reserve");
        Shortage::new(self.resource, detail)
    }
}

impl Shortfalls {
    /// Records that `key` did not fit. `room` is measured after its partial files were deleted.
    pub fn record(&self, key: &str, room: Room, cause: &Shortage) {
        let mut all = self.0.lock();
        all.retain(|_, shortfall| shortfall.is_recent());
        if all.len() < FAILURES_MAX {
            let (resource, at) = (cause.resource(), Instant::now());
            all.insert(key.to_owned(), Shortfall { room, resource, at });
        }
    }

    /// Checks that `key`, which needs at least `bytes`, is worth an attempt.
    ///
    /// # Errors
    /// Fails if those bytes do not fit, or if the room has not grown since `key` did not fit.
    pub fn check(&self, key: &str, room: Room, bytes: u64) -> Result<(), Shortage> {
        if let Some(shortage) = room.lack(bytes, 1) {
            return Err(shortage);
        }
        let mut all = self.0.lock();
        if let Some(shortfall) = all.get(key)
            && shortfall.is_recent()
            && !shortfall.is_relieved_by(room)
        {
            return Err(shortfall.shortage());
        }
        all.remove(key);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_retry_waits_for_more_of_what_ran_out_and_names_it() {
        let room = |mib: u64, inodes| Room {
            bytes: mib << 20,
            inodes,
            reserve: 0,
        };
        let (more_bytes, more_inodes) = (room(110, 10), room(100, 5000));
        for (resource, free, too_small, grown) in [
            (Some(Resource::Bytes), "100 MiB", more_inodes, more_bytes),
            (Some(Resource::Inodes), "10 inodes", more_bytes, more_inodes),
            (None, "100 MiB and 10 inodes", room(101, 20), more_bytes),
            (None, "100 MiB and 10 inodes", room(101, 20), more_inodes),
        ] {
            let shortfalls = Shortfalls::default();
            shortfalls.record("a", room(100, 10), &Shortage::new(resource, String::new()));
            assert!(shortfalls.check("a", room(101, 20), 1).is_err());
            let text = shortfalls.check("a", too_small, 1).unwrap_err().to_string();
            assert!(
                text.contains(&format!("the {free} that were free")),
                "{text}"
            );
            assert!(shortfalls.check("b", too_small, 1).is_ok());
            assert!(shortfalls.check("a", grown, 1).is_ok());
        }
    }
}
