//! Chooses the command that reverts a release. Pure.

use std::sync::Arc;
use std::time::Duration;

use swarm_proto::v1::{
    DeployedService, DeploymentOutcome, ObjectKind, Service, StackRevision, UpdateState,
};
use swarm_store::State;

use super::plan::history;
use crate::control::history::use_recreated_files;
use crate::control::references::Budget;
use crate::deployments::records;
use crate::orchestrator::rollback;

/// The last deployment of a stack that changed something, if `swarm stack rollback` reverts it and
/// so restores an earlier release.
#[derive(Clone, Debug)]
pub struct Revertible {
    stack: String,
    number: u64,
}

impl Revertible {
    /// Finds that deployment of `stack`. This plans its rollback, so callers keep the result.
    #[must_use]
    pub fn of(state: &State, stack: &str, now: Duration) -> Option<Self> {
        let revisions = records::revisions(state, stack);
        let number = revisions.iter().rfind(|it| !it.changes.is_empty())?.number;
        let has_earlier_release = records::follows_release(&records::parts(state, stack, number));
        let would_work = || {
            let state = Arc::new(state.clone());
            history::last_to_undo(&state, stack, now).is_ok_and(|next| next == number)
                && history::undo(&state, stack, number, now, &mut Budget::default())
                    .is_ok_and(|plan| !plan.actions.is_empty())
        };
        (has_earlier_release && would_work()).then(|| Self {
            stack: stack.to_owned(),
            number,
        })
    }

    /// Returns the command.
    #[must_use]
    pub fn command(&self) -> String {
        format!("swarm stack rollback {}", self.stack)
    }

    /// Whether the deployment has ended without success.
    #[must_use]
    pub fn has_failed(&self, state: &State) -> bool {
        let parts = records::parts(state, &self.stack, self.number);
        parts.first().map(|head| records::outcome(head)) == Some(DeploymentOutcome::Failed)
    }

    /// Whether the deployment has changed the service, and no later version has taken its place. A
    /// version whose update has stopped does not count, unless one before it has converged since.
    #[must_use]
    pub fn has_changed(&self, state: &State, service: &Service) -> bool {
        let revisions = records::revisions(state, &self.stack);
        let since: Vec<&StackRevision> = revisions
            .into_iter()
            .filter(|part| part.number >= self.number)
            .map(|part| &**part)
            .collect();
        let mut changes = since.iter().flat_map(|part| &part.changes);
        let mut versions = since.iter().flat_map(|part| &part.services);
        changes.any(|it| it.kind == ObjectKind::Service.word() && it.name == service.name())
            && versions.any(|version| {
                !version.is_superseded(service) || has_failed_since(version, service)
            })
    }
}

/// Whether the deployed `version` and all later versions of the service have failed.
fn has_failed_since(version: &DeployedService, service: &Service) -> bool {
    let is_paused = service.update_status.as_ref().is_some_and(|status| {
        matches!(
            status.state(),
            UpdateState::Paused | UpdateState::RollbackPaused
        )
    });
    is_paused
        && version.id == service.id
        && service
            .last_converged()
            .is_none_or(|it| it.number < version.revision)
}

/// Returns the command that restores the last version of the service that worked. Returns `None`
/// if there is no such version, or if that command would be refused.
#[must_use]
pub fn service_rollback(state: &State, service: &Service, now: Duration) -> Option<String> {
    let target = service.rollback_revision()?;
    let mut spec = target.spec.as_deref()?.clone();
    use_recreated_files(state, &mut spec);
    rollback::restore(state, service, target, spec, now).ok()?;
    let is_previous = service.history.last()?.number == target.number;
    let name = service.name();
    Some(if is_previous && !service.rolled_back {
        format!("swarm service rollback {name}")
    } else {
        format!("swarm service rollback --to {} {name}", target.number)
    })
}
