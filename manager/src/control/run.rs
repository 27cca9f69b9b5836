//! Requests for the one-off tasks of `swarm service run`.

use swarm_identity::principal::Permission;
use swarm_proto::actions::{create, update};
use swarm_proto::hidden::program_name;
use swarm_proto::id::random_id;
use swarm_proto::names::task_short_name;
use swarm_proto::v1::object::Object as Kind;
use swarm_proto::v1::store_action::Action;
use swarm_proto::v1::{
    CreateRunRequest, Object, OneOff, Service, ServiceSpec, Task, TaskAccess, TaskSpec, TaskState,
    UpdateRunRequest,
};
use swarm_store::State;
use tonic::Status;

use super::service::service_id;
use super::{Control, error, found, validate, written};
use crate::orchestrator::one_off::{RUNS_MAX, new_task, other_writer};
use crate::orchestrator::renewal::with_new_tasks;
use crate::orchestrator::view::is_live;

impl Control {
    pub(super) async fn create_run(&self, request: CreateRunRequest) -> Result<Task, Status> {
        let state = self.state().await?;
        let id = service_id(&state, &request.service)?;
        let mut service = found(state.service(&id), "service", &id)?;
        self.authorize_command(&state, &mut service)?;
        let spec = task_spec(&service, request)?;
        let origin = OneOff {
            user: self.user().to_owned(),
            rights: Some(self.rights()),
            ..OneOff::default()
        };
        let id = random_id();
        let task = Task {
            id: id.clone(),
            ..new_task(&state, &service, spec, origin, (self.clock)())
        };
        admit(&state, &task)?;
        let access = access_by(&task);
        let mut actions = vec![create(task)];
        self.record_grants(&state, &mut actions, false);
        let state = self.commit_with(actions, Some(access)).await?;
        if let Some(principal) = &self.principal {
            principal.log(&format!("service run {}: task {id}", service.name()));
        }
        written(state.task(&id), "task", &id).map(|task| self.shown_task(task))
    }

    pub(super) async fn update_run(&self, request: UpdateRunRequest) -> Result<Task, Status> {
        use TaskState::{New, Ready, Running, Shutdown};
        let Ok(desired @ (New | Ready | Running | Shutdown)) =
            TaskState::try_from(request.desired_state)
        else {
            return Err(Status::invalid_argument(
                "the desired state must be READY, RUNNING or SHUTDOWN",
            ));
        };
        let decide = |state: &State| -> Result<_, Status> {
            let mut task = found(state.task(&request.task_id), "task", &request.task_id)?;
            self.check_creator(&task)?;
            if desired == New || !is_live(&task) {
                return Ok((Vec::new(), task));
            }
            task.set_desired_state(desired.max(task.desired_state()));
            task.one_off.get_or_insert_default().overdue = false;
            let renewal = update(Task {
                spec: None,
                ..task.clone()
            });
            Ok((vec![vec![renewal]], task))
        };
        let task = self.write_decided(|| async {}, decide).await?;
        Ok(self.shown_task(task))
    }

    fn user(&self) -> &str {
        self.principal
            .as_ref()
            .map_or("", |principal| &principal.author.name)
    }

    /// Checks that the caller could change the service's command, and gives `service` the mount
    /// grants that such a change would record.
    fn authorize_command(&self, state: &State, service: &mut Service) -> Result<(), Status> {
        let mut change = vec![update(Service {
            revision: service.revision + 1,
            ..with_new_tasks(service)
        })];
        self.record_grants(state, &mut change, false);
        self.check_rights(state, &change)?;
        if let Some(Action::Update(Object {
            object: Some(Kind::Service(changed)),
        })) = change.swap_remove(0).action
        {
            service.mount_grants = changed.mount_grants;
        }
        Ok(())
    }

    /// Checks that the task is a run, and that the caller is its creator or an admin. A name alone
    /// does not identify a user: a certificate can have the name of a local user.
    fn check_creator(&self, task: &Task) -> Result<(), Status> {
        let is_admin = self.principal.iter().all(|it| it.has(Permission::Admin));
        let is_creator =
            |run: &OneOff| run.user == self.user() && run.rights == Some(self.rights());
        match &task.one_off {
            Some(run) if run.hook.is_none() && (is_admin || is_creator(run)) => Ok(()),
            _ => Err(Status::permission_denied(format!(
                "permission denied: you have not started task {} with `swarm service run`",
                task.id
            ))),
        }
    }
}

/// Returns the service's task spec with the request's changes.
fn task_spec(service: &Service, request: CreateRunRequest) -> Result<TaskSpec, Status> {
    let overrides = request.spec.unwrap_or_default();
    if !overrides.image.is_empty() || overrides.privileged {
        return Err(Status::invalid_argument(
            "a run has the image and the privileges of its service: update the service to change them",
        ));
    }
    let mut task = overrides.applied_to(&service.task_spec().cloned().unwrap_or_default());
    let changed = ServiceSpec {
        task: Some(task.clone().into()),
        ..service.spec.clone().unwrap_or_default()
    };
    validate::service_update(service.spec.as_ref(), &changed).map_err(error::invalid)?;
    let host = task.host.get_or_insert_default();
    (host.open_stdin, host.stdin_once) = (request.stdin, request.stdin);
    host.terminal_rows = request.terminal_rows.min(u16::MAX.into());
    host.terminal_columns = request.terminal_columns.min(u16::MAX.into());
    let container = task.container.get_or_insert_default();
    container.tty = request.tty;
    if request.no_volumes {
        container.mounts.retain(|mount| !mount.is_written());
    }
    Ok(task)
}

/// Returns the audit's record of a run.
fn access_by(task: &Task) -> TaskAccess {
    let container = task.container();
    let words = container.map(|it| [it.command.as_slice(), &it.args].concat());
    TaskAccess {
        task_id: task.id.clone(),
        task_name: task_short_name(task),
        service_id: task.service_id.clone(),
        program: program_name(&words.unwrap_or_default()),
        terminal: container.is_some_and(|it| it.tty),
        ..TaskAccess::default()
    }
}

/// Rejects a task that would exceed the service's limit, or be a second writer of its data.
fn admit(state: &State, task: &Task) -> Result<(), Status> {
    let name = task.service_name();
    let others = state.one_offs_of_service(&task.service_id);
    if others.filter(|other| is_live(other)).count() >= RUNS_MAX {
        return Err(Status::resource_exhausted(format!(
            "service {name} already runs {RUNS_MAX} one-off tasks: wait for one to end"
        )));
    }
    match other_writer(state, task) {
        None => Ok(()),
        Some((other, mount)) => Err(Status::failed_precondition(format!(
            "task {} writes to {}, which a second writer could corrupt: use `swarm exec {name}`, add --no-volumes, scale {name} to 0 first, or allow both with the mount option `consistency=overlap`",
            task_short_name(other),
            mount.source
        ))),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use swarm_identity::Principal;
    use swarm_proto::v1::{OneOffSpec, PersonRole, RegistryAuth, UpdateServiceRequest};
    use tonic::Code;

    use super::*;
    use crate::control::testing::{Fixture, service_spec};

    fn deployer(fixture: &Fixture, name: &str) -> Control {
        let mut principal = Principal::admin(name);
        principal.rights.set_role(PersonRole::Deploy);
        Control {
            principal: Some(Arc::new(principal)),
            ..fixture.control.clone()
        }
    }

    fn run(service: &str) -> CreateRunRequest {
        CreateRunRequest {
            service: service.into(),
            ..CreateRunRequest::default()
        }
    }

    #[tokio::test]
    async fn a_run_needs_the_rights_for_a_new_command_and_belongs_to_its_creator() {
        let fixture = Fixture::new();
        let mut capable = service_spec("capable");
        let task = capable.task.get_or_insert_default();
        task.container.get_or_insert_default().capability_add = vec!["CAP_SYS_ADMIN".into()];
        for spec in [capable, service_spec("web")] {
            fixture.create_service(spec).await.unwrap();
        }
        let [ann, bob] = ["ann", "bob"].map(|name| deployer(&fixture, name));
        let refused = ann.create_run(run("capable")).await.unwrap_err();
        assert_eq!(refused.code(), Code::PermissionDenied);

        let start = UpdateRunRequest {
            task_id: ann.create_run(run("web")).await.unwrap().id,
            desired_state: TaskState::Running.into(),
        };
        let refused = bob.update_run(start.clone()).await.unwrap_err();
        assert_eq!(refused.code(), Code::PermissionDenied);
        let started = ann.update_run(start).await.unwrap();
        assert_eq!(started.desired_state(), TaskState::Running);
    }

    #[tokio::test]
    async fn hooks_need_allowed_privileges_and_survive_clients_that_do_not_know_them() {
        let fixture = Fixture::new();
        let with_hook = |privileged| {
            let mut spec = service_spec("web");
            spec.task.get_or_insert_default().pre_start = vec![OneOffSpec {
                args: vec!["migrate".into()],
                privileged,
                ..OneOffSpec::default()
            }];
            spec
        };
        let refused = fixture.create_service(with_hook(true)).await.unwrap_err();
        assert_eq!(refused.code(), Code::FailedPrecondition);
        let old = fixture.create_service(with_hook(false)).await.unwrap();
        let request = UpdateServiceRequest {
            replace_route_options: true,
            service_id: old.id.clone(),
            version: old.version(),
            spec: Some(service_spec("web")),
        };
        let new = fixture.control.update_service(request).await.unwrap();
        assert_eq!(new.into_inner().spec, old.spec);
    }

    #[tokio::test]
    async fn the_credentials_of_a_hook_are_hidden_and_kept_for_their_registry() {
        let fixture = Fixture::new();
        let with_hook = |image: &str, pull_auth| {
            let mut spec = service_spec("web");
            spec.task.get_or_insert_default().pre_start = vec![OneOffSpec {
                image: image.into(),
                pull_auth,
                ..OneOffSpec::default()
            }];
            spec
        };
        let first = with_hook("a.example/tool:1", Some(RegistryAuth::default()));
        let mut service = fixture.create_service(first).await.unwrap();
        for (image, is_kept) in [("a.example/tool:2", true), ("b.example/tool:2", false)] {
            let request = UpdateServiceRequest {
                replace_route_options: true,
                service_id: service.id.clone(),
                version: service.version(),
                spec: Some(with_hook(image, None)),
            };
            let response = fixture.control.update_service(request).await.unwrap();
            service = response.into_inner();
            assert_eq!(service.task_spec().unwrap().pre_start[0].pull_auth, None);
            let state = fixture.control.state().await.unwrap();
            let stored = state.service(&service.id).unwrap().task_spec().unwrap();
            let hook = stored.pre_start[0].applied_to(stored);
            assert_eq!(hook.container.unwrap().pull_auth.is_some(), is_kept);
        }
    }
}
