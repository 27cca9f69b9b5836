//! Reads the records of a stack's deployments, and plans the undoing of one.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use swarm_proto::metadata::with_cause;
use swarm_proto::time::since_epoch;
use swarm_proto::v1::stack_change::Before;
use swarm_proto::v1::{Cause, DeploymentOutcome, ObjectKind, StackChange, StackRevision};
use swarm_store::State;
use tonic::Status;

use super::rollback::{Rollback, Trigger};
use super::{DesiredStack, NAMESPACE, Plan, predecessors};
use crate::control::references::Budget;
use crate::deployments::records;
use crate::deployments::services::deployed;

/// Returns the records of removed stacks whose last deployment was earlier than `before`.
pub(in crate::control::stack) fn expired(
    state: &State,
    before: Duration,
) -> Vec<&Arc<StackRevision>> {
    let mut last: HashMap<&str, Duration> = HashMap::new();
    for kept in state.stack_revisions() {
        let made = kept.meta.and_then(|meta| meta.created_at);
        let made = made.as_ref().map_or(Duration::ZERO, since_epoch);
        let last = last.entry(&kept.stack).or_default();
        *last = made.max(*last);
    }
    last.retain(|_, last| *last < before);
    if last.is_empty() {
        return Vec::new();
    }
    let services = state
        .services()
        .map(|one| one.spec.as_ref().and_then(|spec| spec.annotations.as_ref()));
    let networks = state
        .networks_after("")
        .map(|one| one.spec.as_ref().and_then(|spec| spec.annotations.as_ref()));
    let secrets = state
        .secrets_after("")
        .map(|one| one.spec.as_ref().and_then(|spec| spec.annotations.as_ref()));
    let configs = state
        .configs_after("")
        .map(|one| one.spec.as_ref().and_then(|spec| spec.annotations.as_ref()));
    let all = services.chain(networks).chain(secrets).chain(configs);
    for stack in all.filter_map(|annotations| annotations?.labels.get(NAMESPACE)) {
        last.remove(stack.as_str());
    }
    let all = state.stack_revisions();
    all.filter(|kept| last.contains_key(kept.stack.as_str()))
        .collect()
}

/// Returns the last deployment that is still in effect and is not itself an undo.
pub(in crate::control::stack) fn last_to_undo(
    state: &Arc<State>,
    stack: &str,
    now: Duration,
) -> Result<u64, Status> {
    let mut heads = records::revisions(state, stack);
    heads.retain(|kept| kept.part == 0);
    let mut skipped = None;
    // The earliest deployment that the rollbacks so far have reverted.
    let mut reverted_from = u64::MAX;
    for head in heads.iter().rev() {
        if head.undoes != 0 {
            // An undo also covers the deployments that it has skipped.
            reverted_from = reverted_from.min(head.undoes);
            continue;
        }
        if head.changes.is_empty() {
            continue;
        }
        let is_undone = head.number >= reverted_from;
        if is_undone || has_gone_back(state, head, now) {
            if !is_undone || records::outcome(head) == DeploymentOutcome::Failed {
                skipped = Some(head.number);
            }
            let parts = records::parts(state, stack, head.number);
            let changes = parts.iter().flat_map(|part| &part.changes);
            reverted_from = reverted_from.min(origin(state, stack, changes).unwrap_or(u64::MAX));
            continue;
        }
        // A script that answers a failed deployment with an undo must not remove the stack.
        return match skipped.filter(|_| head.changes.iter().all(|it| it.before.is_none())) {
            None => Ok(head.number),
            Some(skipped) => Err(Status::failed_precondition(format!(
                "deployment {skipped} of stack {stack} is already rolled back, and undoing deployment {} would only remove what it created: use `swarm stack rm` or `swarm stack deploy --prune` for that",
                head.number
            ))),
        };
    }
    let status = Status::failed_precondition(format!(
        "stack {stack} has no deployment that can be undone: `swarm stack history {stack}` shows them"
    ));
    Err(with_cause(status, Cause::ObjectNotFound))
}

/// Returns the earliest deployment from which one of these changes was taken over.
fn origin<'a>(
    state: &State,
    stack: &str,
    changes: impl Iterator<Item = &'a StackChange>,
) -> Option<u64> {
    let times: Vec<_> = changes.filter_map(|change| change.made_at).collect();
    let revisions = records::revisions(state, stack).into_iter();
    let mut created = revisions.filter_map(|part| Some((part.number, part.meta?.created_at?)));
    created
        .find(|(_, at)| times.contains(at))
        .map(|(number, _)| number)
}

/// Returns the changes that an undo of the deployment `number` reverts. If that has failed, they
/// include those of the deployments which it has superseded before they converged.
fn changes_to_undo(state: &State, stack: &str, number: u64, now: Duration) -> Vec<StackChange> {
    let parts = records::parts(state, stack, number);
    let mut changes = changes_of(&parts);
    if parts
        .first()
        .is_some_and(|head| records::outcome(head) == DeploymentOutcome::Failed)
    {
        let unsuccessful = [DeploymentOutcome::Failed, DeploymentOutcome::Superseded];
        predecessors::take_over(state, stack, &unsuccessful, now, &mut changes);
    }
    changes
}

fn changes_of(parts: &[&Arc<StackRevision>]) -> Vec<StackChange> {
    parts
        .iter()
        .flat_map(|part| &part.changes)
        .cloned()
        .collect()
}

/// Returns the earliest deployment that an undo of the deployment `number` reverts.
pub(in crate::control::stack) fn first_undone(
    state: &State,
    stack: &str,
    number: u64,
    now: Duration,
) -> u64 {
    let changes = changes_to_undo(state, stack, number, now);
    let has_failed =
        |head: &&Arc<StackRevision>| records::outcome(head) == DeploymentOutcome::Failed;
    let goes_further = records::parts(state, stack, number)
        .first()
        .is_some_and(has_failed);
    origin(state, stack, changes.iter())
        .filter(|_| goes_further)
        .unwrap_or(number)
}

/// Whether the deployment was rolled back, as a whole or by each service that it changed.
fn has_gone_back(state: &Arc<State>, head: &StackRevision, now: Duration) -> bool {
    head.rollout.as_ref().is_some_and(|it| it.reverted)
        || (matches!(
            records::outcome(head),
            DeploymentOutcome::Failed | DeploymentOutcome::Superseded
        ) && !went_back_after_its_end(state, head)
            && undo(state, &head.stack, head.number, now, &mut Budget::default())
                .is_ok_and(|plan| plan.actions.is_empty() && plan.warnings.is_empty()))
}

/// Whether a failure action has rolled a service back since the deployment ended. Its message has then
/// advised a rollback, which must not revert the release before it.
fn went_back_after_its_end(state: &State, head: &StackRevision) -> bool {
    let ended_at = head.rollout.as_ref().and_then(|it| it.ended_at.as_ref());
    let parts = records::parts(state, &head.stack, head.number);
    let mut versions = parts.iter().flat_map(|part| &part.services);
    versions.any(|version| {
        state.service(&version.id).is_some_and(|service| {
            let mut status = service.update_status.iter();
            service.rolled_back
                && status.any(|it| !it.rollback_cause.is_empty())
                && service.revised_at.as_ref().map(since_epoch) > ended_at.map(since_epoch)
        })
    })
}

/// Plans the undo of the deployment `number`.
pub(in crate::control::stack) fn undo(
    state: &Arc<State>,
    stack: &str,
    number: u64,
    now: Duration,
    budget: &mut Budget,
) -> Result<Plan, Status> {
    let changes = changes_to_undo(state, stack, number, now);
    let rollback = Rollback::of(state, stack, number, changes, Trigger::Command);
    before(state, stack, rollback).plan(state, now, budget)
}

/// Returns the stack's last deployment if that is an undo which has failed.
pub(in crate::control::stack) fn failed_undo<'a>(
    state: &'a State,
    stack: &str,
) -> Option<&'a StackRevision> {
    records::latest(state, stack)
        .filter(|head| head.undoes != 0 && records::outcome(head) == DeploymentOutcome::Failed)
}

/// Plans the repetition of an undo. That has already restored the objects, so the plan only waits for
/// its services again. Fails if one of them has been changed or removed since.
pub(in crate::control::stack) fn repeat(
    state: &State,
    undo: &StackRevision,
) -> Result<Plan, Status> {
    let parts = records::parts(state, &undo.stack, undo.number);
    let mut services = Vec::new();
    for restored in parts.iter().flat_map(|part| &part.services) {
        let service = state
            .service(&restored.id)
            .filter(|it| !restored.is_superseded(it));
        let service = service.ok_or_else(|| {
            Status::failed_precondition(format!(
                "the rollback in deployment {} has failed, and service {} has changed since: deploy the file of the release that you want",
                undo.number, restored.name
            ))
        })?;
        services.push(deployed(state, service));
    }
    Ok(Plan {
        stack: undo.stack.clone(),
        services,
        warnings: vec![format!(
            "the rollback in deployment {} has failed, so this one waits for the same release; to go further back, deploy the earlier file",
            undo.number
        )],
        ..Plan::default()
    })
}

/// Plans the rollback of the running deployment `head`.
pub(in crate::control::stack) fn roll_back(
    state: &Arc<State>,
    head: &StackRevision,
    now: Duration,
) -> Result<Plan, Status> {
    if head.changes.is_empty() {
        return Err(Status::failed_precondition(
            "this deployment changed no setting: `swarm stack rollback` reverts the last one that did",
        ));
    }
    let changes = changes_of(&records::parts(state, &head.stack, head.number));
    let rollback = Rollback::of(state, &head.stack, head.number, changes, Trigger::Failure);
    before(state, &head.stack, rollback).plan(state, now, &mut Budget::default())
}

/// Returns the state of the stack that `rollback` restores.
fn before(state: &State, stack: &str, rollback: Rollback) -> DesiredStack {
    let (changes, warnings) = rollback.select(state);
    let mut wanted = DesiredStack {
        stack: stack.to_owned(),
        warnings,
        ..DesiredStack::default()
    };
    for change in changes {
        match change.before.clone() {
            Some(Before::Service(spec)) => {
                wanted
                    .grants
                    .insert(change.name.clone(), change.mount_grants.clone());
                wanted.services.push(spec);
            }
            Some(Before::Network(spec)) => wanted.networks.push(spec),
            Some(Before::Config(spec)) => wanted.files.push((ObjectKind::Config, spec)),
            Some(Before::Secret(spec)) => wanted.files.push((ObjectKind::Secret, spec)),
            None => {
                let gone = (change.kind.clone(), change.name.clone());
                wanted.gone.insert(gone);
            }
        }
    }
    wanted.rollback = Some(rollback);
    wanted
}
