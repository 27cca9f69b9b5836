//! Store logic for stack revisions and staged parts. A revision records what is needed to roll back
//! a deployment. A staged part holds a portion of a transaction that exceeds one log entry.

use std::sync::Arc;

use swarm_proto::v1::rejection::Code;
use swarm_proto::v1::stack_change::Before;
use swarm_proto::v1::{
    ApplyStaged, DeploymentOutcome, Rejection, StackChange, StackRevision, StagedPart, store_action,
};

use crate::draft::{Draft, Kind};
use crate::rejection::reject;
use crate::state::State;

impl Kind for StackRevision {
    fn create(mut self, draft: &mut Draft) -> Result<(), Rejection> {
        draft.check_new(&self)?;
        let number = last_revision(&draft.state, &self.stack);
        // Reject a deployment that raced with another: its rollback data would be out of date.
        let follows = self.number == number + 1 || (self.part > 0 && self.number == number);
        if !follows {
            let message = format!(
                "stack {} was changed by a concurrent deployment",
                self.stack
            );
            return Err(reject(Code::OutOfSequence, message));
        }
        self.meta = draft.created_meta();
        draft.put(self);
        Ok(())
    }

    /// Records the deployment's next outcome. This also erases the previous data of secrets, once
    /// no rollback needs it.
    fn update(self, draft: &mut Draft) -> Result<(), Rejection> {
        let Some(rollout) = &self.rollout else {
            let message = "a stack revision cannot be changed";
            return Err(reject(Code::Invalid, message));
        };
        let head = draft.get_checked::<Self>(&self.id, Some(self.version()))?;
        let is_settled = rollout.reverted || rollout.outcome() == DeploymentOutcome::Succeeded;
        let erases = is_settled || !rollout.keeps_secrets;
        let erases_earlier = is_settled && rollout.keeps_secrets;
        let is_affected = |part: &Self| {
            part.number == head.number
                || (erases_earlier && part.number < head.number && has_secret_data(part))
        };
        let parts: Vec<Self> = draft
            .state
            .stack_revisions()
            .filter(|part| part.stack == head.stack && is_affected(part))
            .map(|part| Self::clone(part))
            .collect();
        for mut part in parts {
            if erases {
                part.changes.iter_mut().for_each(erase_secret_data);
            }
            if part.id == self.id {
                part.rollout.clone_from(&self.rollout);
            }
            part.meta = draft.updated_meta(&part.meta);
            draft.put(part);
        }
        Ok(())
    }
}

fn has_secret_data(part: &StackRevision) -> bool {
    let mut specs = part.changes.iter().flat_map(|change| &change.before);
    specs.any(|before| matches!(before, Before::Secret(spec) if !spec.data.is_empty()))
}

fn erase_secret_data(change: &mut StackChange) {
    if let Some(Before::Secret(spec)) = &mut change.before {
        // Clearing would keep the buffer.
        spec.data = Vec::new().into();
    }
}

impl Draft {
    /// Erases the previous data that the records of failed deployments keep of a removed secret.
    pub(super) fn forget_secret(&mut self, name: &str) {
        let is_kept = |change: &StackChange| {
            change.name == name
                && matches!(&change.before, Some(Before::Secret(spec)) if !spec.data.is_empty())
        };
        let has_ended = |part: &StackRevision| {
            self.state.stack_revisions().any(|head| {
                let mut rollout = head.rollout.iter();
                (&head.stack, head.number) == (&part.stack, part.number)
                    && rollout.any(|it| it.keeps_secrets && !it.outcome().is_open())
            })
        };
        let parts: Vec<StackRevision> = self
            .state
            .stack_revisions()
            .filter(|part| part.changes.iter().any(is_kept) && has_ended(part))
            .map(|part| StackRevision::clone(part))
            .collect();
        for mut part in parts {
            part.changes
                .iter_mut()
                .filter(|it| is_kept(it))
                .for_each(erase_secret_data);
            part.meta = self.updated_meta(&part.meta);
            self.put(part);
        }
    }
}

impl Kind for StagedPart {
    fn create(mut self, draft: &mut Draft) -> Result<(), Rejection> {
        draft.check_new(&self)?;
        let mut actions = self.actions.iter().map(|action| action.action.as_ref());
        if actions.any(|action| matches!(action, Some(store_action::Action::ApplyStaged(_)))) {
            let message = "a staged part of a transaction cannot apply other parts";
            return Err(reject(Code::Invalid, message));
        }
        self.meta = draft.created_meta();
        draft.put(self);
        Ok(())
    }

    fn update(self, _: &mut Draft) -> Result<(), Rejection> {
        let message = "a staged part of a transaction cannot be changed";
        Err(reject(Code::Invalid, message))
    }
}

impl State {
    /// Returns a stack revision by its full ID.
    #[must_use]
    pub fn stack_revision(&self, id: &str) -> Option<&Arc<StackRevision>> {
        self.objects.revisions.get(id)
    }

    /// Returns all stack revisions in ID order. Each records a stack's state before a deployment.
    pub fn stack_revisions(&self) -> impl Iterator<Item = &Arc<StackRevision>> {
        self.objects.revisions.values()
    }

    /// Returns the stored parts of large transactions that are still incomplete or were abandoned.
    pub fn staged_parts(&self) -> impl Iterator<Item = &Arc<StagedPart>> {
        self.objects.parts.values()
    }
}

/// Returns the number of the stack's last deployment, or 0 if it has none.
fn last_revision(state: &State, stack: &str) -> u64 {
    let of_stack = state
        .stack_revisions()
        .filter(|revision| revision.stack == stack);
    of_stack.map(|revision| revision.number).max().unwrap_or(0)
}

impl Draft {
    /// Applies a transaction that was stored in several log entries (staged parts), and removes the
    /// parts. If an action is rejected, the parts remain, and their proposer must remove them.
    pub(crate) fn apply_staged(&mut self, staged: &ApplyStaged) -> Result<(), Rejection> {
        let parts: Result<Vec<Arc<StagedPart>>, _> = staged
            .ids
            .iter()
            .map(|id| self.get_checked::<StagedPart>(id, None))
            .collect();
        for part in parts? {
            self.delete::<StagedPart>(&part.id);
            for action in &part.actions {
                self.act(action)?;
            }
        }
        Ok(())
    }
}
