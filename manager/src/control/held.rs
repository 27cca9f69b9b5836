//! Protects what a service's previous version needs to restart while its update is held back. The
//! store protects only what the current spec refers to.

use swarm_proto::v1::{ObjectKind, TaskSpec};
use swarm_store::{State, files_of};
use tonic::Status;

use crate::orchestrator::serving_task_if_gated;

/// Rejects the removal of a network, secret or config that only such a version uses.
pub(super) fn check_removal(state: &State, kind: ObjectKind, id: &str) -> Result<(), Status> {
    let uses = |spec: &TaskSpec| match kind {
        ObjectKind::Network => spec.networks.iter().any(|network| network.target == id),
        _ => spec
            .container
            .iter()
            .flat_map(|it| files_of(it, kind))
            .any(|file| file.id == id),
    };
    let user = state.services().find(|service| {
        let serving = serving_task_if_gated(state, service).and_then(|task| task.spec.as_deref());
        serving.is_some_and(uses) && !service.task_spec().is_some_and(uses)
    });
    user.map_or(Ok(()), |service| {
        Err(Status::failed_precondition(format!(
            "{} {id} is in use by the previous version of service {}, whose update has not begun: remove it after the update",
            kind.word(),
            service.name()
        )))
    })
}
