//! Protects what a service needs besides the objects of its current spec, which the store protects:
//! those of the version that its update can return to, and those of its running tasks.

use std::time::Duration;

use swarm_proto::v1::{ObjectKind, Service, ServiceSpec, TaskSpec};
use swarm_store::{State, files_of};
use tonic::Status;

use crate::orchestrator::convergence::fallback_version;
use crate::orchestrator::view::{is_live, on_lost_node};

/// Rejects the removal of a network, secret or config that a service still needs.
pub(super) fn check_removal(
    state: &State,
    kind: ObjectKind,
    id: &str,
    now: Duration,
) -> Result<(), Status> {
    let object = Object::new(state, kind, id);
    let is_current = |service: &Service| service.spec.iter().any(|it| object.is_used_by(it));
    // The store's refusal names all such services, in Docker's words.
    if state.services().any(|service| is_current(service)) {
        return Ok(());
    }
    let (kind, name) = (kind.word(), object.name);
    for service in state.services() {
        let user = service.name();
        // The history is searched first, because that is cheaper than judging the update.
        if service.specs().any(|spec| object.is_used_by(spec))
            && fallback_version(state, service, now).is_some_and(|spec| object.is_used_by(spec))
        {
            return Err(Status::failed_precondition(format!(
                "{kind} {name} is in use by the previous version of service {user}, to which its update can still return: remove it after the update"
            )));
        }
        // The store protects the networks of tasks.
        let running = state.tasks_of_service(&service.id).find(|task| {
            object.kind != ObjectKind::Network
                && is_live(task)
                && !on_lost_node(state, task)
                && task.spec.iter().any(|spec| object.is_used_by_task(spec))
        });
        if let Some(task) = running {
            return Err(Status::failed_precondition(format!(
                "{kind} {name} is in use by task {} of service {user}: remove it when that task has been replaced",
                task.id
            )));
        }
    }
    Ok(())
}

/// The object that is to be removed.
struct Object<'a> {
    kind: ObjectKind,
    id: &'a str,
    name: &'a str,
}

impl<'a> Object<'a> {
    fn new(state: &'a State, kind: ObjectKind, id: &'a str) -> Self {
        let name = match kind {
            ObjectKind::Network => state.network(id).map(|network| network.name()),
            _ => state.file(kind, id).map(|file| file.name()),
        };
        Self {
            kind,
            id,
            name: name.unwrap_or(id),
        }
    }

    fn is_used_by(&self, spec: &ServiceSpec) -> bool {
        let mut of_routes = spec.routes().iter().flat_map(|route| route.secrets());
        spec.task.iter().any(|task| self.is_used_by_task(task))
            || (self.kind == ObjectKind::Secret && of_routes.any(|name| name == self.name))
    }

    fn is_used_by_task(&self, spec: &TaskSpec) -> bool {
        if self.kind == ObjectKind::Network {
            return spec.networks.iter().any(|it| it.target == self.id);
        }
        let mut files = spec.container.iter().flat_map(|it| files_of(it, self.kind));
        files.any(|file| file.id == self.id)
    }
}
