//! Reads and ends the records of deployments. The first part of a record, its head, has the outcome.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use swarm_proto::actions::update;
use swarm_proto::time::{since_epoch, timestamp};
use swarm_proto::v1::{DeploymentOutcome, Rollout, StackRevision, StoreAction};
use swarm_store::State;

/// Maximum length of a recorded message, in characters.
const MESSAGE_MAX: usize = 4096;

/// Returns all parts of the records of the stack's deployments, oldest first.
pub(crate) fn revisions<'a>(state: &'a State, stack: &str) -> Vec<&'a Arc<StackRevision>> {
    let kept = state.stack_revisions().filter(|kept| kept.stack == stack);
    let mut kept: Vec<_> = kept.collect();
    kept.sort_by_key(|kept| (kept.number, kept.part));
    kept
}

/// Returns the parts of one deployment's record, in order.
pub(crate) fn parts<'a>(state: &'a State, stack: &str, number: u64) -> Vec<&'a Arc<StackRevision>> {
    let mut kept = revisions(state, stack);
    kept.retain(|kept| kept.number == number);
    kept
}

/// Returns the head of the stack's last deployment.
pub(crate) fn latest<'a>(state: &'a State, stack: &str) -> Option<&'a StackRevision> {
    revisions(state, stack)
        .into_iter()
        .rfind(|kept| kept.part == 0)
        .map(|head| &**head)
}

/// Returns the IDs of the services that were created by a deployment which a task has failed, and
/// which was rolled back.
pub(crate) fn reverted_creations(state: &State) -> BTreeSet<&str> {
    let is_reverted = |it: &Rollout| it.reverted && !it.failed_task_id.is_empty();
    let heads = state
        .stack_revisions()
        .filter(|it| it.rollout.as_ref().is_some_and(is_reverted));
    let mut ids = BTreeSet::new();
    for head in heads {
        let record = parts(state, &head.stack, head.number);
        let created: BTreeSet<&str> = record
            .iter()
            .copied()
            .flat_map(|part| &part.changes)
            .filter(|change| change.kind == "service" && change.before.is_none())
            .map(|change| change.name.as_str())
            .collect();
        let services = record.iter().copied().flat_map(|part| &part.services);
        ids.extend(
            services
                .filter(|it| created.contains(it.name.as_str()))
                .map(|it| it.id.as_str()),
        );
    }
    ids
}

/// Whether a release preceded the deployment with these parts, so that its rollback leaves a stack.
pub(crate) fn follows_release(parts: &[&Arc<StackRevision>]) -> bool {
    let changes = || parts.iter().flat_map(|part| &part.changes);
    let mut services = parts.iter().flat_map(|part| &part.services);
    changes().any(|change| change.before.is_some())
        || services.any(|service| changes().all(|change| change.name != service.name))
}

pub(crate) fn outcome(head: &StackRevision) -> DeploymentOutcome {
    head.rollout
        .as_ref()
        .map_or(DeploymentOutcome::Unspecified, Rollout::outcome)
}

/// Returns when the deployment got its current outcome.
pub(crate) fn since(head: &StackRevision) -> Duration {
    head.meta
        .and_then(|meta| meta.updated_at)
        .as_ref()
        .map_or(Duration::ZERO, since_epoch)
}

/// A deployment's next outcome.
#[derive(Clone, Debug)]
pub(crate) struct Verdict {
    pub(crate) outcome: DeploymentOutcome,
    /// The reasons, which are appended to the recorded message.
    pub(crate) notes: Vec<String>,
    pub(crate) task_id: String,
}

impl Verdict {
    pub(crate) fn new(outcome: DeploymentOutcome, note: Option<String>) -> Self {
        Self {
            outcome,
            notes: Vec::from_iter(note),
            task_id: String::new(),
        }
    }

    /// Returns the action that records the verdict, unless the record has changed since `head`.
    pub(crate) fn record(self, head: &StackRevision, now: Duration) -> StoreAction {
        let mut rollout = head.rollout.clone().unwrap_or_default();
        rollout.set_outcome(self.outcome);
        rollout.reverted |= self.outcome == DeploymentOutcome::RollingBack;
        rollout.ended_at = (!self.outcome.is_open()).then(|| timestamp(now));
        let earlier = Some(rollout.message.clone()).filter(|text| !text.is_empty());
        let notes: Vec<String> = earlier.into_iter().chain(self.notes).collect();
        rollout.message = notes.join("; ").chars().take(MESSAGE_MAX).collect();
        if rollout.failed_task_id.is_empty() {
            rollout.failed_task_id = self.task_id;
        }
        update(StackRevision {
            id: head.id.clone(),
            meta: head.meta,
            rollout: Some(rollout),
            ..StackRevision::default()
        })
    }
}
