//! Restores a service's earlier spec after a failed update.

use swarm_proto::actions::update;
use swarm_proto::privileges::check_allowed;
use swarm_proto::v1::{
    FailureAction, ObjectKind, Service, ServiceRevision, ServiceSpec, Transaction, UpdateState,
    UpdateStatus,
};
use swarm_store::{State, files_of};

use super::status::{Operation, set_status};
use crate::certificates::secret_named;
use crate::orchestrator::convergence::history_mark;
use crate::orchestrator::dirty::config;
use crate::orchestrator::restored::is_restored;
use crate::orchestrator::slot::Pass;
use crate::routing::lost_rules;
use crate::volumes::succession::successors;

/// Rolls a failed update back if its failure action and `may_roll_back` say so, or else pauses it.
pub(super) fn roll_back_or_pause(
    pass: &mut Pass<'_>,
    status: &UpdateStatus,
    mut why: String,
    may_roll_back: bool,
) {
    let service = pass.service;
    let is_wanted = config(service).failure_action() == FailureAction::Rollback
        && !service.rolled_back
        && !is_restored(pass.state, service);
    if let Some(earlier) = service
        .rollback_revision()
        .filter(|_| is_wanted && may_roll_back)
    {
        let message = format!("update rolled back {why}");
        match roll_back(pass, earlier, &status.failed_task_id, message) {
            Ok(()) => return,
            Err(reason) => why = format!("{why}, and cannot be rolled back: {reason}"),
        }
    }
    let operation = Operation::of(service);
    let message = format!("{} paused {why}", operation.what);
    set_status(pass, status, operation.paused, message);
}

/// Restores an earlier spec, keeping the number of replicas.
///
/// # Errors
/// Fails with the reason if that spec is no longer allowed or possible.
fn roll_back(
    pass: &mut Pass<'_>,
    earlier: &ServiceRevision,
    failed_task_id: &str,
    mut message: String,
) -> Result<(), String> {
    let service = pass.service;
    let spec = earlier.spec.as_deref().cloned().map(|spec| ServiceSpec {
        mode: service.spec.as_ref().and_then(|spec| spec.mode),
        ..spec
    });
    if let Some(spec) = &spec {
        let cluster = pass.state.cluster().map(|cluster| &**cluster);
        check_allowed(cluster, service.spec.as_ref(), spec).map_err(|(_, message)| message)?;
        check_files_exist(pass.state, spec)?;
        if let Some((other, source)) = successors(pass.state, service, spec.task.as_deref()).next()
        {
            return Err(format!("service {} takes over {source}", other.name()));
        }
        let current = service.spec.as_ref().map_or(&[][..], ServiceSpec::routes);
        if let Some((address, _)) = lost_rules(pass.state, current, spec.routes()).first() {
            message += &format!("; this has also removed the access rules of {address}");
        }
    }
    let service = Service {
        spec,
        revision: service.revision + 1,
        rolled_back: true,
        previous_spec: None,
        history: history_mark(pass.state, service, pass.now),
        update_status: Some(UpdateStatus {
            state: UpdateState::RollbackStarted.into(),
            failed_task_id: failed_task_id.to_owned(),
            rollback_cause: message.clone(),
            message,
            ..UpdateStatus::default()
        }),
        ..Service::clone(service)
    };
    let actions = vec![update(service)];
    // Try the rollback on a copy of the state: another service may have taken a port of the old
    // spec, or a network may be gone.
    let trial = Transaction {
        actions: actions.clone(),
        ..Transaction::default()
    };
    let tried = pass.state.apply(pass.state.index() + 1, &trial);
    tried.map_err(|rejection| rejection.message)?;
    pass.decision.push(actions);
    Ok(())
}

/// Fails if a secret or config of `spec` has been removed, so that its tasks could not start or
/// its routes would have no certificate or users.
pub(super) fn check_files_exist(state: &State, spec: &ServiceSpec) -> Result<(), String> {
    for container in spec.task.iter().flat_map(|task| &task.container) {
        for kind in [ObjectKind::Secret, ObjectKind::Config] {
            let mut files = files_of(container, kind).iter();
            if let Some(gone) = files.find(|file| state.file(kind, &file.id).is_none()) {
                return Err(format!("{} {} has been removed", kind.word(), gone.name));
            }
        }
    }
    let mut names = spec.routes().iter().flat_map(|route| route.secrets());
    match names.find(|name| secret_named(state, name).is_none()) {
        Some(gone) => Err(format!("secret {gone} has been removed")),
        None => Ok(()),
    }
}
