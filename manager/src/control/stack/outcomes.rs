//! Writes the outcomes of deployments, with the rollbacks that they call for, and serves the history.

use std::sync::Arc;
use std::time::Duration;

use swarm_identity::Principal;
use swarm_proto::time::since_epoch;
use swarm_proto::v1::{
    ClientCertificate, DeploymentOutcome, GetStackHistoryRequest, Rollout, StackDeployment,
    StackHistory, StackRevision, StoreAction, Transaction,
};
use swarm_store::State;
use tonic::Status;

use super::advice::Revertible;
use super::plan::history;
use crate::control::{Control, full_disk, rights};
use crate::deployments::records::{self, Verdict};

/// Maximum time for which a request for the history waits for another outcome.
const WAIT_MAX: Duration = Duration::from_secs(10);

impl Control {
    /// Completes the record of a deployment that the caller begins with `options`.
    pub(super) fn begin_rollout(&self, state: &State, options: Rollout) -> Rollout {
        let remote = self
            .principal
            .as_ref()
            .filter(|user| !user.author.from.is_empty());
        Rollout {
            outcome: DeploymentOutcome::Running.into(),
            author: self.author(state),
            rights: Some(self.rights()),
            has_certificate: remote
                .is_some_and(|user| certificate(state, &user.author.name).is_some()),
            keeps_secrets: true,
            ..options
        }
    }

    /// Records the verdict on the deployment `head`, in one transaction with its rollback if it
    /// calls for one. A rollback that is not possible or not permitted fails the deployment.
    pub(crate) async fn conclude_deployment(
        &self,
        head: &StackRevision,
        mut verdict: Verdict,
    ) -> Result<(), Status> {
        let (state, now) = (self.consensus.store().state(), (self.clock)());
        if verdict.outcome == DeploymentOutcome::RollingBack {
            match self.plan_rollback(&state, head, &mut verdict.notes) {
                Ok((author, mut actions)) => {
                    actions.push(verdict.record(head, now));
                    return author.write_all(&state, actions, now).await.map(drop);
                }
                Err(status) => {
                    verdict.outcome = DeploymentOutcome::Failed;
                    verdict
                        .notes
                        .push(format!("not rolled back: {}", status.message()));
                }
            }
        }
        let is_automatic = head.rollout.iter().any(|it| it.rollback_on_failure);
        if verdict.outcome == DeploymentOutcome::Failed && !is_automatic {
            verdict.notes.extend(way_back(&state, head, &verdict, now));
        }
        self.commit(vec![verdict.record(head, now)]).await.map(drop)
    }

    /// Returns the API bound to the deployment's author, and the actions of the rollback. Both the
    /// rights that the author had and those that the author has now must allow them.
    fn plan_rollback(
        &self,
        state: &Arc<State>,
        head: &StackRevision,
        notes: &mut Vec<String>,
    ) -> Result<(Self, Vec<StoreAction>), Status> {
        let rollout = head.rollout.clone().unwrap_or_default();
        let former = Principal {
            author: rollout.author.unwrap_or_default(),
            rights: rollout.rights.unwrap_or_default(),
        };
        let mut current = former.clone();
        if rollout.has_certificate {
            let name = &former.author.name;
            let known = certificate(state, name).ok_or_else(|| {
                Status::permission_denied(format!(
                    "the certificate of {name} has been revoked: run `swarm stack rollback {}`",
                    head.stack
                ))
            })?;
            current.rights = known.rights.clone().unwrap_or_default();
        }
        let mut plan = history::roll_back(state, head, (self.clock)())?;
        for principal in [&former, &current] {
            rights::check(state, principal, &plan.actions)?;
        }
        full_disk::check(&plan.actions)?;
        let author = Self {
            principal: Some(Arc::new(former)),
            ..self.clone()
        };
        author.record_grants(state, &mut plan.actions, true);
        author.check_rights(state, &plan.actions)?;
        notes.append(&mut plan.warnings);
        Ok((author, plan.actions))
    }

    pub(in crate::control) async fn get_stack_history(
        &self,
        request: GetStackHistoryRequest,
    ) -> Result<StackHistory, Status> {
        let mut state = self.state().await?;
        let awaited = records::parts(&state, &request.name, request.awaited)
            .first()
            .map(|head| Arc::clone(head));
        if let Some(head) = awaited.filter(|head| records::outcome(head) == request.known_outcome())
        {
            let _permits = self.admit_watch()?;
            let changed = tokio::time::timeout(WAIT_MAX, self.record_changed(&head));
            let _ = self.stopping.run_until_cancelled(changed).await;
            state = self.state().await?;
        }
        let now = (self.clock)();
        let revisions = records::revisions(&state, &request.name);
        let deployments = revisions.chunk_by(|a, b| a.number == b.number);
        Ok(StackHistory {
            deployments: deployments.filter_map(|parts| shown(parts, now)).collect(),
            records_outcomes: true,
        })
    }

    /// Waits until the record is changed or removed.
    async fn record_changed(&self, head: &StackRevision) {
        let store = self.consensus.store();
        let mut state = store.state();
        while state
            .stack_revision(&head.id)
            .is_some_and(|now| now.meta == head.meta)
        {
            state = store.wait_for(state.index() + 1).await;
        }
    }
}

/// Names the command that reverts the deployment `head`, once the `verdict` is recorded.
fn way_back(
    state: &State,
    head: &StackRevision,
    verdict: &Verdict,
    now: Duration,
) -> Option<String> {
    let recording = Transaction {
        actions: vec![verdict.clone().record(head, now)],
        ..Transaction::default()
    };
    let after = state.apply(state.index() + 1, &recording).ok()?.state;
    let failed = Revertible::of(&after, &head.stack, now).filter(|it| it.has_failed(&after))?;
    Some(format!(
        "`{}` restores the previous release",
        failed.command()
    ))
}

fn certificate<'a>(state: &'a State, name: &str) -> Option<&'a ClientCertificate> {
    state
        .cluster()?
        .client_certificates
        .iter()
        .find(|known| known.name == name)
}

/// Converts the parts of a record to the API form, which has no specs and no data.
fn shown(parts: &[&Arc<StackRevision>], now: Duration) -> Option<StackDeployment> {
    let head = parts.first()?;
    let at = head.meta.and_then(|meta| meta.created_at);
    let duration = head.rollout.as_ref().zip(at).and_then(|(rollout, at)| {
        let end = rollout.ended_at.as_ref().map_or(now, since_epoch);
        prost_types::Duration::try_from(end.saturating_sub(since_epoch(&at))).ok()
    });
    let rollout = head.rollout.clone().unwrap_or_default();
    let changes = parts.iter().flat_map(|part| &part.changes);
    let services = parts.iter().flat_map(|part| &part.services);
    let mut images: Vec<String> = services.map(|service| service.image.clone()).collect();
    images.sort();
    images.dedup();
    Some(StackDeployment {
        number: head.number,
        at,
        undoes: head.undoes,
        objects: changes
            .map(|change| format!("{} {}", change.kind, change.name))
            .collect(),
        author: rollout.author.unwrap_or_default().name,
        images,
        duration,
        outcome: rollout.outcome,
        message: rollout.message,
        failed_task_id: rollout.failed_task_id,
    })
}

#[cfg(test)]
mod tests;
