//! Checks every record of the log at startup, and recovers the log's state.

use std::ops::Bound;

use openraft::entry::RaftEntry as _;

use super::mark::Mark;
use super::record::{LogPosition, LogRecord, key_name, parse_key};
use super::{LogDatabase, Recovered};
use crate::error::DiskError;

impl LogDatabase {
    pub(super) fn recover(&self) -> Result<Recovered, DiskError> {
        let mut found = Recovered {
            purged: self.read_meta("purged")?,
            last: None,
            vote: self.read_meta("vote")?,
            committed: self.read_meta("committed")?,
        };
        let mark = self.read_mark()?;
        found.last = found.purged;
        self.check_mark(mark, found.last)?;
        let floor = found.purged.map_or(0, |id| id.index + 1);
        let mut records = self.log.range(Bound::Unbounded, Bound::Unbounded);
        while let Some(item) = records.next() {
            let (raw_key, value) = item.map_err(|e| self.read_failed(e))?;
            let (first, part) = parse_key(&raw_key).ok_or_else(|| {
                self.damaged("raft_log/?".into(), "the key has an unexpected format")
            })?;
            if part != 0 && first < floor {
                // Skip a part of a purged entry, left over from an interrupted purge.
                continue;
            }
            let (head, entries) = match self.open_record(first, part, &value)? {
                LogRecord::Entries(head, entries) => (head, entries),
                LogRecord::FirstPart(..) if first < floor => continue,
                LogRecord::FirstPart(head, begun) => {
                    match self.join_parts(first, head, begun, &mut records)? {
                        Some(entry) => (head, vec![entry]),
                        // Drop an incomplete entry that was never synced, and so not acknowledged.
                        None if first >= mark.end.next => {
                            self.remove_from(first)?;
                            break;
                        }
                        None => {
                            return Err(self.damaged(
                                key_name(first, 0),
                                "some of the entry's parts are missing",
                            ));
                        }
                    }
                }
            };
            let after = LogPosition::from(found.last);
            if first == after.next && head.after != after {
                return Err(self.damaged(
                    key_name(first, 0),
                    format!(
                        "the entry expects a preceding entry of term {}, but that entry has term {}",
                        head.after.term, after.term
                    ),
                ));
            }
            for entry in entries {
                let id = entry.log_id();
                if id.index < floor {
                    // Skip a purged entry. It is still on disk because it shares a record with
                    // later entries, or because the purge was interrupted.
                    continue;
                }
                let after = LogPosition::from(found.last);
                let reason = if id.index > after.next {
                    format!("entry {} is missing before entry {}", after.next, id.index)
                } else if id.index < after.next {
                    format!("entry {} appears twice", id.index)
                } else if id.leader_id.term < after.term {
                    format!(
                        "entry {} has an earlier term than the preceding entry",
                        id.index
                    )
                } else {
                    found.last = Some(id);
                    self.check_mark(mark, found.last)?;
                    continue;
                };
                return Err(self.damaged(key_name(first, 0), reason));
            }
        }
        self.check_nothing_is_lost(&found, mark)?;
        Ok(found)
    }

    /// Checks that the log and the vote have reached what `mark` records as durable.
    fn check_nothing_is_lost(&self, found: &Recovered, mark: Mark) -> Result<(), DiskError> {
        let next = LogPosition::from(found.last).next;
        if next < mark.end.next {
            return Err(self.damaged(
                key_name(next, 0),
                format!(
                    "the log ends before entry {next}, but was durable up to entry {}",
                    mark.end.next
                ),
            ));
        }
        let term = found.vote.map_or(0, |vote| vote.leader_id().term);
        if term < mark.vote {
            return Err(self.damaged(
                "raft_meta/vote".into(),
                format!(
                    "the vote has term {term}, but a vote of term {} was saved",
                    mark.vote
                ),
            ));
        }
        Ok(())
    }
}
