//! The durability mark: a small file that records the end of the log at the last sync.

use swarm_seal::Sealer;

use super::LogDatabase;
use super::record::{LogPosition, key_name};
use crate::error::DiskError;
use crate::types::LogId;

/// The durability mark: the end of the log and the vote at the last sync.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Mark {
    pub(super) end: LogPosition,
    /// Term of the last saved vote.
    pub(super) vote: u64,
}

impl Mark {
    const BYTES: usize = 3 * 8;

    pub(crate) fn new(last: Option<LogId>, vote: u64) -> Self {
        Self {
            end: last.into(),
            vote,
        }
    }
}

impl LogDatabase {
    /// Checks that the last synced entry still has the term recorded in the durability mark.
    pub(super) fn check_mark(&self, mark: Mark, last: Option<LogId>) -> Result<(), DiskError> {
        let here = LogPosition::from(last);
        if here.next == mark.end.next && here.term != mark.end.term {
            return Err(self.damaged(
                key_name(here.next.saturating_sub(1), 0),
                format!(
                    "the entry has term {}, but an entry of term {} was synced at this index",
                    here.term, mark.end.term
                ),
            ));
        }
        Ok(())
    }

    /// Writes the durability mark without syncing it. After a power cut the mark may lag behind the
    /// log, but is never ahead of it.
    pub(crate) fn write_mark(&self, mark: Mark) -> Result<(), DiskError> {
        self.mark
            .write_at(&seal_mark(&self.sealer, mark), 0)
            .map_err(|e| DiskError::io("write", &self.mark_path, e))
    }

    pub(super) fn read_mark(&self) -> Result<Mark, DiskError> {
        let content = self
            .host
            .read(&self.mark_path)
            .map_err(|e| DiskError::io("read", &self.mark_path, e))?;
        let damaged =
            |reason: String| DiskError::damaged(&self.mark_path, "the durability mark", reason);
        let plain = self
            .sealer
            .open(b"log.mark", &content)
            .map_err(|e| damaged(e.to_string()))?;
        let plain: [u8; Mark::BYTES] = plain
            .try_into()
            .map_err(|_| damaged("wrong length".into()))?;
        let number = |at: usize| {
            let bytes = plain[at..at + 8].try_into();
            u64::from_le_bytes(bytes.expect("the slice has 8 bytes"))
        };
        Ok(Mark {
            end: LogPosition {
                next: number(0),
                term: number(8),
            },
            vote: number(16),
        })
    }
}

pub(super) fn seal_mark(sealer: &Sealer, mark: Mark) -> Vec<u8> {
    let numbers = [mark.end.next, mark.end.term, mark.vote];
    sealer.seal(b"log.mark", &numbers.map(u64::to_le_bytes).concat())
}
