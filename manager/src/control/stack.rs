//! Deploys all objects of a stack atomically, and undoes deployments.
//!
//! A deployment is planned on a copy of the state ([`plan`]), then written as one transaction. A
//! transaction that exceeds the size of a log entry is staged in parts, which are applied together.

pub(super) mod advice;
mod outcomes;
mod plan;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::Duration;

use prost::Message as _;
use swarm_proto::actions::{create, remove};
use swarm_proto::defaults::TRANSACTION_MAX;
use swarm_proto::id::random_id;
use swarm_proto::time::since_epoch;
use swarm_proto::v1::stack_part::Part;
use swarm_proto::v1::{
    ApplyStaged, DeploymentOutcome, ObjectKind, Rollout, StackPart, StackPlan, StackRevision,
    StagedPart, StoreAction, UndoStackRequest, object, store_action,
};
use swarm_store::State;
use tonic::{Code, Status, Streaming};

use self::plan::{DesiredStack, Plan, check_timeout, history};
use super::Control;
use super::references::Budget;
use crate::deployments::records::{self, Verdict};

/// Number of deployments per stack that can be undone.
const HISTORY_MAX: u64 = 10;
/// Maximum encoded size of a stack, in bytes.
const STACK_MAX: usize = 64 << 20;
/// Maximum number of objects in a stack.
const OBJECTS_MAX: usize = 10_000;
/// Maximum size in bytes of one part of a transaction that is split over several log entries,
/// unless a single action is larger.
const PART: usize = 512 << 10;
/// Age at which an uncommitted part of a split transaction counts as abandoned.
const ABANDONED: Duration = Duration::from_secs(600);
/// Time for which the history of a removed stack is retained.
const HISTORY_RETENTION: Duration = Duration::from_secs(30 * 24 * 3600);
/// Maximum attempts of a deployment that conflicts with concurrent changes to its objects.
const ATTEMPTS: usize = 10;

impl Control {
    pub(super) async fn deploy_stack(
        &self,
        mut parts: Streaming<StackPart>,
    ) -> Result<StackPlan, Status> {
        let mut wanted = DesiredStack::default();
        wanted.rights = self.rights();
        let (mut bytes, mut count) = (0, 0);
        while let Some(StackPart { part }) = parts.message().await? {
            let part = part.ok_or_else(|| {
                Status::invalid_argument("the deploy request contains an empty part of the stack")
            })?;
            bytes += match &part {
                Part::Head(_) => 0,
                Part::Network(spec) => spec.encoded_len(),
                Part::Secret(spec) | Part::Config(spec) => spec.encoded_len(),
                Part::Service(spec) => spec.encoded_len(),
            };
            count += 1;
            if bytes > STACK_MAX || count > OBJECTS_MAX {
                return Err(Status::resource_exhausted(format!(
                    "the stack is larger than {} MiB or has more than {OBJECTS_MAX} objects: split it into several stacks",
                    STACK_MAX >> 20
                )));
            }
            wanted.add(part);
        }
        wanted.check()?;
        self.execute(&wanted.stack, wanted.dry_run, 0, |state, now, budget| {
            let mut plan = wanted.plan(state, now, budget)?;
            // After a real deployment, clients ask for these with the warnings about volumes.
            if wanted.dry_run {
                for spec in &wanted.services {
                    plan.warnings.extend(super::binds::warnings(state, spec));
                }
                let overlaps = self.writer_warnings(state, &plan.actions);
                plan.warnings.extend(overlaps);
            }
            Ok(plan)
        })
        .await
    }

    pub(super) async fn undo_stack(&self, request: UndoStackRequest) -> Result<StackPlan, Status> {
        check_timeout(request.timeout)?;
        let state = self.state().await?;
        if let Some(principal) = &self.principal {
            super::rights::check_stack(&state, principal, &request.name)?;
        }
        let now = (self.clock)();
        // A script that repeats a failed command must not go back another release.
        let failed = history::failed_undo(&state, &request.name);
        let (undone, first_undone) = match failed {
            Some(failed) => (failed.undoes, failed.undoes),
            None => {
                let undone = history::last_to_undo(&state, &request.name, now)?;
                (
                    undone,
                    history::first_undone(&state, &request.name, undone, now),
                )
            }
        };
        self.execute(
            &request.name,
            request.dry_run,
            first_undone,
            |state, now, budget| {
                let mut plan = match failed {
                    Some(failed) => history::repeat(state, failed)?,
                    None => history::undo(state, &request.name, undone, now, budget)?,
                };
                plan.options.timeout = request.timeout;
                plan.confirm_undo(state, first_undone, &request.confirmed)?;
                Ok(plan)
            },
        )
        .await
    }

    /// Plans a deployment and commits it together with its undo record. If the deployment is an
    /// undo, `undoes` is the number of the earliest deployment being undone; otherwise it is 0.
    async fn execute(
        &self,
        stack: &str,
        dry_run: bool,
        undoes: u64,
        plan: impl Fn(&Arc<State>, Duration, &mut Budget) -> Result<Plan, Status>,
    ) -> Result<StackPlan, Status> {
        let mut budget = Budget::default();
        for attempt in 1.. {
            let state = self.state().await?;
            if let Some(principal) = &self.principal {
                super::rights::check_stack(&state, principal, stack)?;
            }
            let now = (self.clock)();
            let mut planned = plan(&state, now, &mut budget)?;
            // Check permissions even for a dry run, and before any part of the transaction is
            // written.
            self.check_rights(&state, &planned.actions)?;
            // Like a rollback, an undo is never blocked by existing volumes.
            if undoes == 0 {
                let file = Vec::from_iter(planned.services.iter().map(|it| it.name.as_str()));
                self.check_volumes(&state, &planned.actions, &file)?;
                let warnings = self.review_certificates(&state, &planned.actions)?;
                planned.warnings.extend(warnings);
            }
            self.record_grants(&state, &mut planned.actions, undoes != 0);
            let last = records::latest(&state, stack);
            let outcome = last.map(records::outcome).unwrap_or_default();
            let last_number = last.map_or(0, |last| last.number);
            if dry_run || !planned.is_recorded(undoes, outcome) {
                let awaited = if outcome.is_open() { last_number } else { 0 };
                return Ok(planned.shown(&state, 0, awaited));
            }
            let number = last_number + 1;
            let rollout = self.begin_rollout(&state, planned.options.clone());
            if let Some(last) = last.filter(|_| outcome.is_open()) {
                let note = format!("deployment {number} began before its end");
                let verdict = Verdict::new(DeploymentOutcome::Superseded, Some(note));
                planned.actions.push(verdict.record(last, now));
            }
            planned.record_history(&state, number, undoes, rollout);
            let expired =
                history::expired(&state, now.saturating_sub(HISTORY_RETENTION)).into_iter();
            let expired = expired.filter(|kept| kept.stack != planned.stack);
            let expired = expired.map(|kept| remove(ObjectKind::StackRevision, &kept.id, 0));
            planned.actions.extend(expired);
            let actions = std::mem::take(&mut planned.actions);
            match self.write_all(&state, actions, now).await {
                Err(status) if may_be_outdated(&status) && attempt < ATTEMPTS => {}
                written => return Ok(planned.shown(&*written?, number, number)),
            }
        }
        unreachable!("the last attempt returns")
    }

    /// Commits the actions atomically. If they exceed one Raft log entry, stores them in several
    /// parts first, then applies all parts with one final entry.
    async fn write_all(
        &self,
        state: &State,
        actions: Vec<StoreAction>,
        now: Duration,
    ) -> Result<Arc<State>, Status> {
        let size: usize = actions.iter().map(|action| action.encoded_len() + 8).sum();
        if size < TRANSACTION_MAX - 1024 {
            return self.commit(actions).await;
        }
        let abandoned = state.staged_parts().filter(|part| {
            let made = part.meta.and_then(|meta| meta.created_at);
            made.is_none_or(|made| since_epoch(&made) + ABANDONED < now)
        });
        let abandoned: Vec<String> = abandoned.map(|part| part.id.clone()).collect();
        self.remove_parts(&abandoned).await;
        let mut ids = Vec::new();
        let written = async {
            for actions in in_parts(actions) {
                let id = random_id();
                ids.push(id.clone());
                let part = StagedPart {
                    id,
                    actions,
                    ..StagedPart::default()
                };
                self.write(vec![create(part)]).await?;
            }
            let all = store_action::Action::ApplyStaged(ApplyStaged { ids: ids.clone() });
            self.write(vec![all.into()]).await
        };
        let written = written.await;
        // Clean up the stored parts. This is safe even if the commit's outcome is unknown, because
        // a successful commit has already deleted them.
        if written.is_err() {
            self.remove_parts(&ids).await;
        }
        written
    }

    /// Removes the stored parts of a split transaction, best effort. The next split transaction
    /// removes any that remain.
    async fn remove_parts(&self, ids: &[String]) {
        for id in ids {
            let _ = self
                .write(vec![remove(ObjectKind::StagedPart, id, 0)])
                .await;
        }
    }
}

/// Returns whether a write was rejected for a reason that a concurrent change can cause. Planning
/// again either succeeds, or fails with an error that names the object and field.
fn may_be_outdated(status: &Status) -> bool {
    matches!(
        status.code(),
        Code::Aborted
            | Code::AlreadyExists
            | Code::FailedPrecondition
            | Code::InvalidArgument
            | Code::NotFound
    )
}

/// Splits `items` into parts of at most [`PART`] bytes, unless a single one is larger.
fn in_parts<T: prost::Message>(items: Vec<T>) -> Vec<Vec<T>> {
    let mut parts: Vec<Vec<T>> = Vec::new();
    let mut size = usize::MAX;
    for item in items {
        let length = item.encoded_len();
        if size.saturating_add(length) > PART {
            parts.push(Vec::new());
            size = 0;
        }
        size += length;
        parts.last_mut().expect("one was just added").push(item);
    }
    parts
}

impl Plan {
    /// Whether the plan counts as a deployment, after one with the outcome `last`. Even without a
    /// change, an undo does, so that the next undo goes further back, and so does a retry.
    fn is_recorded(&self, undoes: u64, last: DeploymentOutcome) -> bool {
        use DeploymentOutcome::{Running, Succeeded, Unspecified};
        let is_retry =
            !self.services.is_empty() && !matches!(last, Unspecified | Running | Succeeded);
        !self.actions.is_empty() || undoes != 0 || is_retry
    }

    /// Adds actions that record the deployment and prune the oldest ones.
    fn record_history(&mut self, state: &State, number: u64, undoes: u64, rollout: Rollout) {
        let mut rollout = Some(rollout);
        let mut changes = in_parts(std::mem::take(&mut self.changes)).into_iter();
        let mut services = in_parts(std::mem::take(&mut self.services)).into_iter();
        let count = changes.len().max(services.len()).max(1);
        let kept = (0..).take(count).map(|part| StackRevision {
            id: random_id(),
            meta: None,
            stack: self.stack.clone(),
            number,
            part,
            undoes,
            changes: changes.next().unwrap_or_default(),
            services: services.next().unwrap_or_default(),
            rollout: rollout.take(),
        });
        let new = kept.map(object::Object::StackRevision);
        self.actions.extend(new.map(create));
        let old = records::revisions(state, &self.stack).into_iter();
        let old = old.filter(|old| old.number + HISTORY_MAX <= number);
        self.actions
            .extend(old.map(|old| remove(ObjectKind::StackRevision, &old.id, 0)));
    }
}
