//! The messages whose encoding differs from that of openraft's types, and their conversions. Pure.
//!
//! Managers of all releases exchange these bytes during a rolling upgrade.

use openraft::raft::{AppendError, AppendResult, ConflictHint, VoteRequest};
use serde::{Deserialize, Serialize};

use crate::types::{LogId, TypeConfig, Vote};

/// A request for a vote or a pre-vote.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Candidacy {
    vote: Vote,
    last_log_id: Option<LogId>,
    /// Whether the leader of the previous term has asked the candidate to take over.
    is_transfer: bool,
}

impl From<VoteRequest<TypeConfig>> for Candidacy {
    fn from(request: VoteRequest<TypeConfig>) -> Self {
        Self {
            vote: request.vote,
            last_log_id: request.last_log_id,
            is_transfer: request.leadership_transfer_from.is_some(),
        }
    }
}

impl Candidacy {
    /// `own` is the receiver's vote. A transfer overrides only the lease of the leader that began
    /// it, and a term has one leader.
    pub fn into_request(self, own: Vote) -> VoteRequest<TypeConfig> {
        let succeeds_own = self.vote.leader_id().term.checked_sub(1) == Some(own.leader_id().term);
        VoteRequest {
            vote: self.vote,
            last_log_id: self.last_log_id,
            leadership_transfer_from: (self.is_transfer && succeeds_own).then_some(own),
        }
    }
}

/// The response to entries or a heartbeat.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum AppendResponse {
    Success,
    /// The follower has the entries up to this one.
    PartialSuccess(Option<LogId>),
    Conflict,
    HigherVote(Vote),
    /// A conflict, with samples of the follower's log that save the leader a binary search.
    HintedConflict(Vec<LogId>),
}

impl AppendResponse {
    /// `last` is the request's last entry.
    pub fn new(result: AppendResult<TypeConfig>, last: Option<LogId>) -> Self {
        match result {
            Ok(matching) if matching == last => Self::Success,
            Ok(matching) => Self::PartialSuccess(matching),
            Err(AppendError::Conflict { log_id: _, hint }) => {
                hint.map_or(Self::Conflict, |hint| Self::HintedConflict(hint.log_ids))
            }
            Err(AppendError::HigherVote(vote)) => Self::HigherVote(vote),
        }
    }

    /// Takes the request's previous and last entry. Returns `None` for a conflict at the start of
    /// the log, where there can be none.
    pub fn into_result(
        self,
        previous: Option<LogId>,
        last: Option<LogId>,
    ) -> Option<AppendResult<TypeConfig>> {
        let conflict = |hint| previous.map(|log_id| Err(AppendError::Conflict { log_id, hint }));
        match self {
            Self::Success => Some(Ok(last)),
            Self::PartialSuccess(matching) => Some(Ok(matching)),
            Self::Conflict => conflict(None),
            Self::HintedConflict(samples) => conflict(Some(ConflictHint::new(samples))),
            Self::HigherVote(vote) => Some(Err(AppendError::HigherVote(vote))),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_transfer_overrides_only_the_lease_of_the_previous_term() {
        for (is_transfer, own_term, overrides) in
            [(true, 7, true), (true, 6, false), (false, 7, false)]
        {
            let candidacy = Candidacy {
                vote: Vote::new(8, 3),
                last_log_id: None,
                is_transfer,
            };
            let own = Vote::new_committed(own_term, 2);
            let from = candidacy.into_request(own).leadership_transfer_from;
            assert_eq!(from, overrides.then_some(own));
        }
    }

    #[test]
    fn a_hint_goes_only_to_a_leader_that_accepts_it() {
        let [end, log_id] =
            [5, 9].map(|index| openraft::testing::log_id::<TypeConfig>(7, 0, index));
        let conflict = |has_hint: bool| {
            let hint = has_hint.then(|| ConflictHint::new(vec![end]));
            Err(AppendError::Conflict { log_id, hint })
        };
        for has_hint in [false, true] {
            let response = AppendResponse::new(conflict(has_hint), Some(log_id));
            let result = response.into_result(Some(log_id), Some(log_id));
            assert_eq!(result, Some(conflict(has_hint)));
        }
        assert_eq!(AppendResponse::Conflict.into_result(None, None), None);
    }
}
