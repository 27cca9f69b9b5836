//! Applies a transaction atomically: it yields the next state or is rejected as a whole.
//!
//! Pure and deterministic: timestamps and IDs come from the proposer, addresses from the state.
//! Each action is O(log n) in the size of the state, except that creating a network without a
//! subnet may scan all networks and routes for a free one.

use swarm_proto::bug_injection::Bug;
use swarm_proto::v1::rejection::Code;
use swarm_proto::v1::{Rejection, StoreAction, Transaction, store_action};

use crate::draft::Draft;
use crate::rejection::reject;
use crate::state::{Applied, State};
use crate::{kinds, migrations};

impl State {
    /// Returns the state after `transaction`, committed at `index`.
    ///
    /// # Errors
    /// Fails with the rejection of the first invalid action. Nothing is changed, and the caller
    /// continues with [`State::after_rejection`].
    pub fn apply(&self, index: u64, transaction: &Transaction) -> Result<Applied, Rejection> {
        if transaction.term != 0 && transaction.term < self.term {
            return Err(reject(
                Code::StaleTerm,
                format!(
                    "the proposer was leader in term {}, but the current term is {}",
                    transaction.term, self.term
                ),
            ));
        }
        let mut state = self.after_rejection(index, transaction);
        migrations::raise(&mut state, transaction.level);
        let mut draft = Draft::new(state, index, transaction.proposed_at);
        if Bug::AllocatedInMemory.enabled() && transaction.term > self.term {
            draft.state.ipam.release_all_addresses();
        }
        for (position, action) in transaction.actions.iter().enumerate() {
            draft.act(action).map_err(|rejection| Rejection {
                action: u32::try_from(position).unwrap_or(u32::MAX),
                ..rejection
            })?;
        }
        Ok(draft.finish())
    }

    /// Returns the state after a rejected transaction. No object changes.
    #[must_use]
    pub fn after_rejection(&self, index: u64, transaction: &Transaction) -> Self {
        let mut next = self.at_index(index);
        next.term = next.term.max(transaction.term);
        let level = migrations::level_after_rejection(transaction.level);
        next.level = next.level.max(level);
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
                self.record_usage(report);
                self.record_restricted_volumes(report);
                Ok(())
            }
            Some(Action::AllocateRaftId(wanted)) => self.allocate_raft_id(wanted),
            Some(Action::AssignTasks(decided)) => {
                self.assign_tasks(decided);
                Ok(())
            }
            Some(Action::CreateTasks(wanted)) => self.create_tasks(wanted),
            Some(Action::ApplyStaged(staged)) => self.apply_staged(staged),
            None => Err(reject(
                Code::Invalid,
                "the action is empty or of a kind that this version does not know",
            )),
        }
    }
}
