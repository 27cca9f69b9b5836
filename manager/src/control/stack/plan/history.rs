//! Reads the records of a stack's deployments, and plans the undoing of one.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use swarm_proto::metadata::with_cause;
use swarm_proto::time::since_epoch;
use swarm_proto::v1::stack_change::Before;
use swarm_proto::v1::{Cause, ObjectKind, StackRevision};
use swarm_store::State;
use tonic::Status;

use super::{DesiredStack, NAMESPACE, Plan};
use crate::control::references::Budget;

/// Returns the records of the stack's deployments, oldest first.
pub(in crate::control::stack) fn revisions<'a>(
    state: &'a State,
    stack: &str,
) -> Vec<&'a Arc<StackRevision>> {
    let kept = state.stack_revisions().filter(|kept| kept.stack == stack);
    let mut kept: Vec<_> = kept.collect();
    kept.sort_by_key(|kept| (kept.number, kept.part));
    kept
}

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

/// Returns the number of the last deployment, or 0 if there was none.
pub(in crate::control::stack) fn last_revision(state: &State, stack: &str) -> u64 {
    revisions(state, stack).last().map_or(0, |last| last.number)
}

/// Returns the last deployment that was not undone and is not itself an undo.
pub(in crate::control::stack) fn last_to_undo(state: &State, stack: &str) -> Result<u64, Status> {
    let kept = revisions(state, stack);
    let undone: HashSet<u64> = kept.iter().map(|kept| kept.undoes).collect();
    let mut candidates = kept.iter().rev().filter(|kept| kept.undoes == 0);
    let last = candidates.find(|kept| !undone.contains(&kept.number));
    last.map(|kept| kept.number).ok_or_else(|| {
        let status = Status::failed_precondition(format!(
            "stack {stack} has no deployment that can be undone: `swarm stack history {stack}` shows them"
        ));
        with_cause(status, Cause::ObjectNotFound)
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
    let mut wanted = DesiredStack {
        stack: stack.to_owned(),
        is_undo: true,
        ..DesiredStack::default()
    };
    let of_it = revisions(state, stack).into_iter();
    let of_it = of_it.filter(|kept| kept.number == number);
    for change in of_it.flat_map(|kept| &kept.changes) {
        match change.before.clone() {
            Some(Before::Service(spec)) => {
                wanted
                    .claims
                    .insert(change.name.clone(), change.volume_claims.clone());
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
    wanted.plan(state, now, budget)
}
