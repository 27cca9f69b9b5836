//! What every rollback has in common, whether a command or a failure starts it, and whether it
//! restores one service or a stack. Pure.
//!
//! A rollback checks its target, runs no job and waits for no dependency.

use std::time::Duration;

use prost_types::Timestamp;
use swarm_proto::actions::update;
use swarm_proto::privileges::check_allowed;
use swarm_proto::replace::concerns_tasks;
use swarm_proto::time::timestamp;
use swarm_proto::v1::{
    ObjectKind, Service, ServiceRevision, ServiceSpec, Transaction, UpdateState, UpdateStatus,
};
use swarm_store::{State, files_of};

use super::convergence::{history_mark, runs_once};
use crate::certificates::secret_named;
use crate::images;
use crate::migrations::first_start;
use crate::volumes::handover::successors;
use crate::volumes::refusals;

/// Why a service cannot return to an earlier version.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Obstacle {
    /// These objects, such as "secret key", no longer exist.
    #[error("{} {} been removed", .0.join(", "), if .0.len() == 1 { "has" } else { "have" })]
    Missing(Vec<String>),
    /// Another service now writes to the version's data.
    #[error("service {service} takes over {data}")]
    TakenOver { service: String, data: String },
    /// The deployment has removed this service, and its name is taken again.
    #[error("service {0} has been created again by other means")]
    Recreated(String),
    /// The cluster refuses the version, as for a privilege or a port.
    #[error("{0}")]
    Refused(String),
}

/// Returns the update that gives `service` the `spec` of the version `earlier`. The number of
/// replicas stays.
///
/// # Errors
/// Fails if that version could not run.
pub(crate) fn restore(
    state: &State,
    service: &Service,
    earlier: &ServiceRevision,
    mut spec: ServiceSpec,
    now: Duration,
) -> Result<Service, Obstacle> {
    spec.mode = service.spec.as_ref().and_then(|current| current.mode);
    check_complete(state, &spec)?;
    let cluster = state.cluster().map(|cluster| &**cluster);
    check_allowed(cluster, service.spec.as_ref(), &spec)
        .map_err(|(_, message)| Obstacle::Refused(message))?;
    if let Some((other, data)) = successors(state, service, spec.task.as_deref()).next() {
        return Err(Obstacle::TakenOver {
            service: other.name().to_owned(),
            data: data.to_owned(),
        });
    }
    let mut restored = Service {
        spec: Some(spec),
        revision: service.revision + 1,
        // Omit the spec history from the transaction: the state machine maintains it.
        previous_spec: None,
        history: history_mark(state, service, now),
        ..service.clone()
    };
    refusals::check_rollback(state, service, &restored).map_err(|conflict| {
        Obstacle::Refused(format!("{conflict}, unless you first scale it to 1"))
    })?;
    first_start::settle(state, &mut restored)
        .map_err(|refusal| Obstacle::Refused(refusal.to_string()))?;
    mark(
        state,
        Some(service),
        &mut restored,
        earlier.runs_once,
        timestamp(now),
    );
    // Another service may have taken a port or a route of that version.
    let trial = Transaction {
        actions: vec![update(restored.clone())],
        ..Transaction::default()
    };
    state
        .apply(state.index() + 1, &trial)
        .map_err(|rejection| Obstacle::Refused(rejection.message))?;
    Ok(restored)
}

/// Marks the service `new`, which replaces `old`, as rolled back. It then skips its hooks and
/// dependencies, and if it is a job or a one-shot service, it does not run again. `ran_once` is what was
/// recorded about that when the version was replaced; release 0.5.0 recorded nothing.
pub(crate) fn mark(
    state: &State,
    old: Option<&Service>,
    new: &mut Service,
    ran_once: bool,
    at: Timestamp,
) {
    new.rolled_back = true;
    new.update_status = None;
    let specs = old.and_then(|old| old.spec.as_ref()).zip(new.spec.as_ref());
    if specs.is_none_or(|(old, new)| concerns_tasks(old, new)) {
        // Whether the replaced version was dormant says nothing about this one.
        new.restored_revision = 0;
        if ran_once || runs_once(state, new) {
            new.restored_revision = new.revision;
        }
    }
    if new.is_dormant() {
        new.runs.iter_mut().for_each(|run| run.replace(Some(at)));
    }
}

/// Returns the status with which a rollback begins that a failure has started.
pub(crate) fn status_after_failure(cause: String) -> UpdateStatus {
    UpdateStatus {
        state: UpdateState::RollbackStarted.into(),
        rollback_cause: cause.clone(),
        message: cause,
        ..UpdateStatus::default()
    }
}

/// Fails if a network, secret, config or pushed image of `spec` has been removed, so that its
/// tasks could not start or its routes would have no certificate or users.
pub(crate) fn check_complete(state: &State, spec: &ServiceSpec) -> Result<(), Obstacle> {
    let mut missing = Vec::new();
    for attachment in spec.task.iter().flat_map(|task| &task.networks) {
        let network = state.network(&attachment.target);
        if network.is_none_or(|network| network.removing) {
            let name = network.map_or(&*attachment.target, |network| network.name());
            missing.push(format!("network {name}"));
        }
    }
    for kind in [ObjectKind::Secret, ObjectKind::Config] {
        let files = spec
            .container()
            .into_iter()
            .flat_map(|it| files_of(it, kind));
        let gone = files.filter(|file| state.file(kind, &file.id).is_none());
        missing.extend(gone.map(|file| format!("{} {}", kind.word(), file.name)));
    }
    let of_routes = spec.routes().iter().flat_map(|route| route.secrets());
    let gone = of_routes.filter(|name| secret_named(state, name).is_none());
    missing.extend(gone.map(|name| format!("secret {name}")));
    missing.extend(missing_image(state, spec));
    if missing.is_empty() {
        return Ok(());
    }
    missing.sort();
    missing.dedup();
    Err(Obstacle::Missing(missing))
}

/// Names the pushed image of `spec` if the cluster no longer has it.
pub(crate) fn missing_image(state: &State, spec: &ServiceSpec) -> Option<String> {
    let digest = images::digest_in_cluster(spec)?;
    let exists = state.images().any(|image| image.digest == digest);
    (!exists).then_some(format!("image {}", spec.container()?.image))
}
