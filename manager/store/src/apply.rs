//! A transaction turns one state into the next, or is refused as a whole.
//!
//! Pure and deterministic: the clock is the proposer's, identifiers are the
//! proposer's, addresses come from the state. Work per action grows with the
//! logarithm of what is stored; only a network that is made without a subnet may
//! look at all networks and routes, to find a free one.

use swarm_proto::museum::Bug;
use swarm_proto::v1::rejection::Code;
use swarm_proto::v1::{Rejection, StoreAction, Transaction, store_action};

use crate::draft::Draft;
use crate::kinds;
use crate::rejection::refuse;
use crate::state::{Applied, State};

impl State {
    /// The state after `transaction`, committed at `index`.
    ///
    /// # Errors
    /// The first action that cannot be done, and why. Nothing is changed then;
    /// the caller goes on with [`State::after_refusal`].
    pub fn apply(&self, index: u64, transaction: &Transaction) -> Result<Applied, Rejection> {
        if transaction.term != 0 && transaction.term < self.term {
            return Err(refuse(
                Code::StaleTerm,
                format!(
                    "the proposer led in term {}, but term {} has begun",
                    transaction.term, self.term
                ),
            ));
        }
        let state = self.after_refusal(index, transaction);
        let mut draft = Draft::new(state, index, transaction.proposed_at);
        if Bug::AllocatedInMemory.is_back() && transaction.term > self.term {
            draft.state.ipam.begin_afresh();
        }
        for (place, action) in transaction.actions.iter().enumerate() {
            draft.act(action).map_err(|rejection| Rejection {
                action: u32::try_from(place).unwrap_or(u32::MAX),
                ..rejection
            })?;
        }
        Ok(draft.finish())
    }

    /// The state after a transaction that was refused: the objects are the same.
    #[must_use]
    pub fn after_refusal(&self, index: u64, transaction: &Transaction) -> Self {
        let mut next = self.at_index(index);
        next.term = next.term.max(transaction.term);
        next.level = next.level.max(transaction.level);
        next
    }
}

impl Draft {
    pub(crate) fn act(&mut self, action: &StoreAction) -> Result<(), Rejection> {
        use store_action::Action;
        match &action.action {
            Some(Action::Create(object)) => kinds::create(self, object),
            Some(Action::Update(object)) => kinds::update(self, object),
            Some(Action::Remove(remove)) => {
                let wanted = remove.r#ref.clone().unwrap_or_default();
                kinds::remove(self, wanted.kind(), &wanted.id, remove.expected_version)
            }
            Some(Action::TaskStatus(update)) => self.merge_status(update),
            Some(Action::NodeObservation(observation)) => self.observe(observation),
            Some(Action::Usage(report)) => {
                self.note_usage(report);
                self.note_restricted_volumes(report);
                Ok(())
            }
            Some(Action::AllocateRaftId(wanted)) => self.allocate_raft_id(wanted),
            Some(Action::AssignTasks(decided)) => {
                self.assign_tasks(decided);
                Ok(())
            }
            Some(Action::CreateTasks(wanted)) => self.create_tasks(wanted),
            Some(Action::ApplyStaged(staged)) => self.apply_staged(staged),
            None => Err(refuse(
                Code::Invalid,
                "the action is empty or of a kind that this version does not know",
            )),
        }
    }
}
