//! What a deployment needs to know about one service. Pure.

use std::time::Duration;

use swarm_proto::replace::is_up_to_date;
use swarm_proto::rollout::Phase;
use swarm_proto::time::since_epoch;
use swarm_proto::v1::{DeployedService, ObjectKind, Service, ServiceRevision, ServiceSpec};
use swarm_store::{State, files_of};

use crate::orchestrator::view::{created_at, is_live, is_serving};

/// Describes the service's current version.
pub(crate) fn deployed(state: &State, service: &Service) -> DeployedService {
    DeployedService::of(service, state.services().map(|other| &**other))
}

/// Whether a deployment of the service's current spec can succeed only with new tasks.
pub(crate) fn needs_retry(state: &State, service: &Service, now: Duration) -> bool {
    let mut tasks = state.tasks_of_service(&service.id);
    match deployed(state, service).assess(state, now).phase {
        Phase::Failed => true,
        Phase::Failing => !tasks.any(|task| is_serving(task) && is_up_to_date(task, service)),
        _ => unrestored_files(state, service).is_some(),
    }
}

/// Returns a `force_update` counter that no task has. After a rollback, the next higher one may
/// belong to tasks with other data.
pub(crate) fn unused_counter(service: &Service) -> u64 {
    service
        .specs()
        .map(ServiceSpec::force_update)
        .max()
        .unwrap_or(0)
        .wrapping_add(1)
}

/// Returns a warning if the service was rolled back from new data of its secrets or configs, which
/// still have that data.
#[must_use]
pub fn unrestored_files(state: &State, service: &Service) -> Option<String> {
    let given_up = service
        .history
        .last()
        .filter(|_| service.rolled_back && !service.is_job())?;
    let counter = service.spec.as_ref()?.force_update();
    let is_forced = |it: &ServiceRevision| it.spec.iter().any(|spec| spec.force_update() > counter);
    let live = state
        .tasks_of_service(&service.id)
        .filter(|task| is_live(task));
    let from = live
        .map(|task| created_at(task))
        .chain(given_up.since.as_ref().map(since_epoch))
        .min()?;
    let period = from..since_epoch(service.revised_at.as_ref()?);
    let mut names = Vec::new();
    for kind in [ObjectKind::Secret, ObjectKind::Config] {
        for file in files_of(service.container()?, kind) {
            let meta = match kind {
                ObjectKind::Secret => state.secret(&file.id).and_then(|secret| secret.meta),
                _ => state.config(&file.id).and_then(|config| config.meta),
            };
            let changed =
                meta.and_then(|meta| meta.updated_at.filter(|at| Some(*at) != meta.created_at));
            // After a retry, the data has come with an earlier revision than the last.
            let was_given_up = |at| {
                (is_forced(given_up) && period.contains(&since_epoch(&at)))
                    || service
                        .history
                        .iter()
                        .any(|it| is_forced(it) && it.since == Some(at))
            };
            if changed.is_some_and(was_given_up) {
                names.push(format!("{} {}", kind.word(), file.name));
            }
        }
    }
    (!names.is_empty()).then(|| {
        format!(
            "the rollback did not restore {}, so {} may not survive a restart: deploy the earlier data",
            names.join(", "),
            service.name()
        )
    })
}
