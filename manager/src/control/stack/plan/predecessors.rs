//! Takes over the undo records of unsuccessful deployments, so that the rollback or undo of the next
//! one ends on a version that has served.

use std::sync::Arc;
use std::time::Duration;

use swarm_proto::defaults::UPDATE_MONITOR;
use swarm_proto::rollout::Phase;
use swarm_proto::time::since_epoch;
use swarm_proto::v1::stack_change::Before;
use swarm_proto::v1::{DeployedService, DeploymentOutcome, ObjectKind, StackChange, StackRevision};
use swarm_store::State;

use crate::deployments::records;
use crate::deployments::services::unrestored_files;

/// Extends the `changes` of a deployment, which `state` precedes, by those of its predecessors with
/// one of these `outcomes`. What another request has changed since stays, and so do the services of a
/// stack's first deployment.
pub(super) fn take_over(
    state: &State,
    stack: &str,
    outcomes: &[DeploymentOutcome],
    now: Duration,
    changes: &mut Vec<StackChange>,
) {
    let revisions = records::revisions(state, stack);
    let mut times = Vec::new();
    for parts in revisions.chunk_by(|a, b| a.number == b.number).rev() {
        let head = parts[0];
        let earlier = || parts.iter().flat_map(|part| &part.changes);
        let deployed = |change: &StackChange| {
            let mut services = parts.iter().flat_map(|part| &part.services);
            services.find(|it| it.name == change.name && change.kind == ObjectKind::Service.word())
        };
        let made_at = head.meta.and_then(|meta| meta.created_at);
        times.push(made_at);
        // A deployment and its record are one transaction, and so have the same time.
        let is_untouched = |change: &StackChange| {
            later_writes(state, change, deployed(change))
                .iter()
                .all(|at| times.contains(at))
        };
        let is_broken = match earlier().next() {
            // A retry changes no setting.
            None => parts
                .iter()
                .flat_map(|part| &part.services)
                .any(|it| !has_served(state, it, now)),
            Some(_) => earlier().any(|change| {
                deployed(change).is_some_and(|it| {
                    let has_gone_back = state
                        .service(&it.id)
                        .is_some_and(|service| service.rolled_back);
                    (has_gone_back || is_untouched(change)) && !has_served(state, it, now)
                })
            }),
        };
        // A version that differs only in the data of its files counts as converged.
        let mut services = parts
            .iter()
            .flat_map(|part| &part.services)
            .filter_map(|it| state.service(&it.id));
        let has_broken_files = services.any(|service| unrestored_files(state, service).is_some());
        if !(is_broken || has_broken_files)
            || !outcomes.contains(&records::outcome(head))
            || head.undoes != 0
            || head.rollout.as_ref().is_some_and(|it| it.reverted)
        {
            return;
        }
        let follows_release = records::follows_release(parts);
        let is_revertible = |change: &StackChange| match &change.before {
            Some(Before::Secret(spec)) => !spec.data.is_empty(),
            Some(_) => true,
            None => follows_release && change.kind == ObjectKind::Service.word(),
        };
        for change in earlier().filter(|change| is_revertible(change) && is_untouched(change)) {
            changes.retain(|it| (&it.kind, &it.name) != (&change.kind, &change.name));
            changes.push(StackChange {
                made_at: change.made_at.or(made_at),
                ..change.clone()
            });
        }
    }
}

/// Whether the version has converged, if only after its deployment had ended. Nothing shows that of a
/// service which was removed, or of a version that was replaced within the monitor period.
fn has_served(state: &State, version: &DeployedService, now: Duration) -> bool {
    let Some(service) = state.service(&version.id) else {
        return false;
    };
    let mut history = service
        .history
        .iter()
        .skip_while(|it| it.number != version.revision);
    let Some(replaced) = history.next() else {
        return version.assess(state, now).phase <= Phase::Superseded;
    };
    let until = history.next().map_or(service.revised_at, |next| next.since);
    let [since, until] = [replaced.since, until].map(|at| since_epoch(&at.unwrap_or_default()));
    !replaced.unconverged && until.saturating_sub(since) >= UPDATE_MONITOR
}

/// Returns when a deployment has removed the service with this ID, if one has.
fn removed_at(state: &State, id: &str) -> Option<prost_types::Timestamp> {
    let is_removal = |part: &&Arc<StackRevision>| {
        let parts = records::parts(state, &part.stack, part.number);
        part.changes.iter().any(|it| it.id == id)
            && parts
                .iter()
                .flat_map(|it| &it.services)
                .all(|it| it.id != id)
    };
    let created_at = |part: &Arc<StackRevision>| part.meta?.created_at;
    let times = state
        .stack_revisions()
        .filter(is_removal)
        .filter_map(created_at);
    times.min_by_key(since_epoch)
}

/// Returns the known times at which the object's spec was written, from `change` on. For a service
/// that another request has removed since, the time is `None`.
fn later_writes(
    state: &State,
    change: &StackChange,
    version: Option<&DeployedService>,
) -> Vec<Option<prost_types::Timestamp>> {
    if let Some(version) = version {
        let Some(service) = state.service(&version.id) else {
            return vec![removed_at(state, &version.id)];
        };
        let history = service.history.iter().map(|it| (it.number, it.since));
        let all = history.chain([(service.revision, service.revised_at)]);
        return all
            .filter(|(number, _)| *number > version.revision)
            .map(|(_, at)| at)
            .collect();
    }
    let name = change.name.as_str();
    let meta = match &change.before {
        Some(Before::Secret(_)) => state
            .secrets_after("")
            .find(|it| it.name() == name)
            .and_then(|it| it.meta),
        Some(Before::Config(_)) => state
            .configs_after("")
            .find(|it| it.name() == name)
            .and_then(|it| it.meta),
        Some(Before::Network(_)) => state
            .networks_after("")
            .find(|it| it.name() == name)
            .and_then(|it| it.meta),
        _ => state.service_by_name(name).and_then(|it| it.meta),
    };
    Vec::from_iter(meta.map(|meta| meta.updated_at))
}
