//! Takes over the undo records of unsuccessful deployments, so that the rollback or undo of the next
//! one ends on a version that has served.

use std::collections::HashMap;
use std::time::Duration;

use swarm_proto::rollout::Phase;
use swarm_proto::v1::stack_change::Before;
use swarm_proto::v1::{DeployedService, DeploymentOutcome, ObjectKind, StackChange};
use swarm_store::State;

use crate::deployments::records;
use crate::deployments::services::{deployed, unrestored_files};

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
    // For each service's name, its first change after the deployment that is being examined.
    let mut next_changes: HashMap<&str, &StackChange> = HashMap::new();
    for parts in revisions.chunk_by(|a, b| a.number == b.number).rev() {
        let head = parts[0];
        let earlier = || parts.iter().flat_map(|part| &part.changes);
        let version_of = |change: &StackChange| {
            let mut services = parts.iter().flat_map(|part| &part.services);
            services.find(|it| it.name == change.name && is_of_service(change))
        };
        let made_at = head.meta.and_then(|meta| meta.created_at);
        times.push(made_at);
        let is_untouched = |change: &StackChange| {
            let version = version_of(change);
            // A removed service has no history, but the next deployment's record shows its fate.
            let was_passed_on = is_of_service(change)
                && version.is_none_or(|it| state.service(&it.id).is_none())
                && next_changes.contains_key(change.name.as_str());
            // A deployment and its record are one transaction, and so have the same time.
            let writes = later_writes(state, change, version);
            was_passed_on || writes.iter().all(|at| times.contains(at))
        };
        let has_served = |version: &DeployedService| {
            let next_change = next_changes.get(version.name.as_str()).copied();
            has_served(state, version, next_change, now)
        };
        let is_broken = match earlier().next() {
            // A retry changes no setting.
            None => parts
                .iter()
                .flat_map(|part| &part.services)
                .any(|it| !has_served(it)),
            Some(_) => earlier().any(|change| {
                version_of(change).is_some_and(|it| {
                    let has_gone_back = state
                        .service(&it.id)
                        .is_some_and(|service| service.rolled_back);
                    (has_gone_back || is_untouched(change)) && !has_served(it)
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
            None => follows_release && is_of_service(change),
        };
        for change in earlier().filter(|change| is_revertible(change) && is_untouched(change)) {
            changes.retain(|it| (&it.kind, &it.name) != (&change.kind, &change.name));
            changes.push(StackChange {
                made_at: change.made_at.or(made_at),
                ..change.clone()
            });
        }
        let of_services = earlier().filter(|change| is_of_service(change));
        next_changes.extend(of_services.map(|change| (change.name.as_str(), change)));
    }
}

fn is_of_service(change: &StackChange) -> bool {
    change.kind == ObjectKind::Service.word()
}

/// Whether `change`, which `state` precedes, is that of a service whose version has not converged.
/// The deployment records this, because it may remove the service, and with it all evidence.
pub(super) fn finds_unconverged(state: &State, change: &StackChange, now: Duration) -> bool {
    let found = state
        .service_by_name(&change.name)
        .filter(|_| is_of_service(change));
    found.is_some_and(|service| !has_converged(state, &deployed(state, service), now))
}

fn has_converged(state: &State, current: &DeployedService, now: Duration) -> bool {
    current.assess(state, now).phase <= Phase::Superseded
}

/// Whether the version has converged, if only after its deployment had ended. For a version that was
/// replaced or removed, the answer is the one that was recorded then.
fn has_served(
    state: &State,
    version: &DeployedService,
    next_change: Option<&StackChange>,
    now: Duration,
) -> bool {
    let service = state.service(&version.id);
    if service.is_some_and(|service| service.revision == version.revision) {
        return has_converged(state, version, now);
    }
    let mut history = service.into_iter().flat_map(|service| &service.history);
    let is_marked = history.any(|it| it.number == version.revision && it.unconverged);
    !is_marked && next_change.is_none_or(|change| !change.found_unconverged)
}

/// Returns the known times at which the object's spec was written, from `change` on. For a service
/// that was removed since, the time is `None`.
fn later_writes(
    state: &State,
    change: &StackChange,
    version: Option<&DeployedService>,
) -> Vec<Option<prost_types::Timestamp>> {
    if let Some(version) = version {
        let Some(service) = state.service(&version.id) else {
            return vec![None];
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
