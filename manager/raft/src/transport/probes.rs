//! Answers a new leader's probes from what its voters reported. Pure.
//!
//! openraft finds the end of each follower's log by a binary search, at one round trip for each
//! step, and commits nothing until then. A granted vote has already named that end.

use std::collections::BTreeMap;

use openraft::raft::{AppendEntriesResponse, VoteRequest, VoteResponse};

use crate::pipeline::Append;
use crate::types::{LogId, TypeConfig};

#[derive(Debug)]
struct Voter {
    term: u64,
    /// The voter's last entry, which the leader has too.
    end: LogId,
    answered: Option<LogId>,
}

/// The members that have voted for this one and have not been sent entries since, by Raft ID.
#[derive(Debug, Default)]
pub(super) struct Probes(BTreeMap<u64, Voter>);

impl Probes {
    /// Records the response to a vote request.
    pub(super) fn record(
        &mut self,
        member: u64,
        request: &VoteRequest<TypeConfig>,
        response: &VoteResponse<TypeConfig>,
    ) {
        // A voter syncs its log with its vote. If both logs end in the same term, the shorter one
        // is a prefix of the other.
        if let (Some(own), Some(end)) = (request.last_log_id, response.last_log_id)
            && response.vote_granted
            && own.leader_id == end.leader_id
        {
            let voter = Voter {
                term: request.vote.leader_id().term,
                end: end.min(own),
                answered: None,
            };
            self.0.insert(member, voter);
        }
    }

    /// Returns the response to a request that need not be sent.
    ///
    /// It acknowledges the previous entry and none of the request's own, because openraft would
    /// take those as a heartbeat's response, and confirm reads with it.
    pub(super) fn answer(
        &mut self,
        member: u64,
        request: &Append,
    ) -> Option<AppendEntriesResponse<TypeConfig>> {
        let last = request.entries.last()?.log_id;
        let voter = self.0.get_mut(&member)?;
        let advances = request.prev_log_id > voter.answered;
        if voter.term == request.vote.leader_id().term && last <= voter.end && advances {
            voter.answered = request.prev_log_id;
            return Some(AppendEntriesResponse::PartialSuccess(voter.answered));
        }
        self.0.remove(&member);
        None
    }
}

#[cfg(test)]
mod tests {
    use openraft::entry::RaftEntry;

    use super::*;
    use crate::types::Vote;

    fn id(term: u64, index: u64) -> LogId {
        LogId::new(term.into(), index)
    }

    /// Member 2 has responded in term 5 to a candidate whose log ends at entry 100 of term 3.
    fn after_vote(end: LogId, is_granted: bool) -> Probes {
        let request = VoteRequest::new(Vote::new(5, 1), Some(id(3, 100)));
        let response = VoteResponse::new(request.vote, Some(end), is_granted);
        let mut probes = Probes::default();
        probes.record(2, &request, &response);
        probes
    }

    fn probe(term: u64, previous: u64) -> Append {
        Append {
            vote: Vote::new_committed(term, 1),
            prev_log_id: Some(id(3, previous)),
            entries: vec![RaftEntry::new_blank(id(3, previous + 1))],
            leader_commit: None,
        }
    }

    #[test]
    fn probes_are_answered_until_the_search_stops_advancing() {
        let mut probes = after_vote(id(3, 90), true);
        for previous in [50, 75] {
            let Some(AppendEntriesResponse::PartialSuccess(acknowledged)) =
                probes.answer(2, &probe(5, previous))
            else {
                panic!("the probe after {previous} is sent");
            };
            assert_eq!(acknowledged, Some(id(3, previous)));
        }
        assert!(probes.answer(2, &probe(5, 75)).is_none());
        assert!(probes.answer(2, &probe(5, 80)).is_none());
    }

    #[test]
    fn what_a_vote_does_not_prove_is_sent() {
        let heartbeat = Append {
            entries: Vec::new(),
            ..probe(5, 50)
        };
        for (case, end, is_granted, member, request) in [
            ("a refused vote", id(3, 90), false, 2, probe(5, 50)),
            ("a log that may differ", id(4, 90), true, 2, probe(5, 50)),
            ("another member", id(3, 90), true, 3, probe(5, 50)),
            ("a later term", id(3, 90), true, 2, probe(6, 50)),
            ("a missing entry", id(3, 90), true, 2, probe(5, 90)),
            ("a heartbeat", id(3, 90), true, 2, heartbeat),
        ] {
            let answer = after_vote(end, is_granted).answer(member, &request);
            assert!(answer.is_none(), "{case}");
        }
    }
}
