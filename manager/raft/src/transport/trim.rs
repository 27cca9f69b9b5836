//! Leaves out the entries that a follower already has.
//!
//! A new leader's openraft searches for the end of each follower's log by sending entries from the
//! middle of its own. On a long path, that data would delay the first commit by many round trips.

use crate::pipeline::Append;
use crate::types::LogId;

/// Returns the request without the entries up to `follower_end`, or `None` if that saves nothing.
/// The last entry stays.
///
/// By Raft's log matching, its success implies that of the whole request, even if `follower_end`
/// is wrong. A conflict implies nothing.
pub(super) fn trim(request: &Append, follower_end: LogId) -> Option<Append> {
    let (_, earlier) = request.entries.split_last()?;
    let known = earlier.partition_point(|entry| {
        entry.log_id <= follower_end && entry.log_id.index <= follower_end.index
    });
    Some(Append {
        vote: request.vote,
        prev_log_id: Some(earlier[..known].last()?.log_id),
        entries: request.entries[known..].to_vec(),
        leader_commit: request.leader_commit,
    })
}

#[cfg(test)]
mod tests {
    use openraft::entry::RaftEntry;

    use super::*;
    use crate::types::Vote;

    #[test]
    fn only_entries_up_to_the_followers_end_are_left_out() {
        let id = |term: u64, index| LogId::new(term.into(), index);
        let request = Append {
            vote: Vote::new_committed(3, 1),
            prev_log_id: Some(id(1, 4)),
            entries: [id(1, 5), id(1, 6), id(2, 7), id(3, 8)]
                .map(RaftEntry::new_blank)
                .into(),
            leader_commit: None,
        };
        for (end, expected) in [
            (id(1, 4), None),
            (id(1, 5), Some((id(1, 5), 3))),
            (id(1, 9), Some((id(1, 6), 2))),
            (id(2, 7), Some((id(2, 7), 1))),
            (id(3, 9), Some((id(2, 7), 1))),
        ] {
            let rest = trim(&request, end).map(|it| (it.prev_log_id.unwrap(), it.entries.len()));
            assert_eq!(rest, expected, "{end}");
        }
    }
}
