//! Object-level authorization: which objects a user may see and change. Pure.
//!
//! Access to methods is checked by role before this module runs. This module checks each action of
//! a write, regardless of the request that produced it. A service is authorized by what its tasks
//! could access ([`Effects`]), not by the text of its spec.

pub(super) mod effects;
pub(super) mod grants;
mod names;
mod routes;
#[cfg(test)]
mod tests;
mod volumes;

use std::collections::BTreeMap;
use std::sync::Arc;

use futures::TryStreamExt as _;
use swarm_identity::Principal;
use swarm_identity::principal::Permission;
use swarm_proto::defaults::STACK_LABEL;
use swarm_proto::metadata::{with_field, with_object};
use swarm_proto::routes::is_route_port;
use swarm_proto::task_state::is_terminal;
use swarm_proto::v1::object::Object as Kind;
use swarm_proto::v1::store_action::Action;
use swarm_proto::v1::{
    Annotations, Object, ObjectKind, PortConfig, Rights, Service, ServiceSpec, StoreAction,
};
use swarm_store::{State, uses};
use tonic::Status;

use self::effects::{
    Effects, admin_network, changes_backup_commands, changes_code, rollback_target,
};
use self::names::Names;
use self::volumes::Volumes;
use super::watch::MessageStream;
use super::{ports, revisions};
use crate::volumes::record;

fn annotations(object: &Kind) -> Option<&Annotations> {
    match object {
        Kind::Service(service) => service.spec.as_ref()?.annotations.as_ref(),
        Kind::Network(network) => network.spec.as_ref()?.annotations.as_ref(),
        Kind::Secret(secret) => secret.spec.as_ref()?.annotations.as_ref(),
        Kind::Config(config) => config.spec.as_ref()?.annotations.as_ref(),
        Kind::Task(task) => task.service_annotations.as_deref(),
        _ => None,
    }
}

fn stack_of(object: &Object) -> Option<&str> {
    let named = annotations(object.object.as_ref()?)?;
    named.labels.get(STACK_LABEL).map(String::as_str)
}

/// Whether the object is in the user's access scope. Nodes, the cluster object and the ingress
/// network are in every scope.
fn is_within(rights: &Rights, object: &Object) -> bool {
    match &object.object {
        _ if !rights.are_limited() => true,
        Some(Kind::Cluster(_) | Kind::Node(_)) => true,
        Some(Kind::Network(network)) => rights.see_network(network),
        Some(Kind::ClusterVolume(volume)) => record::is_visible(volume, rights),
        Some(Kind::ClusterImage(image)) => rights.cover(&image.labels),
        Some(Kind::StackRevision(revision)) => {
            // Whatever a limited user has deployed has the labels of that user's role.
            let author = revision.rollout.as_ref().and_then(|it| it.rights.as_ref());
            let mut labels = author.map_or_else(BTreeMap::new, |author| author.labels.clone());
            labels.insert(STACK_LABEL.to_owned(), revision.stack.clone());
            rights.cover(&labels)
        }
        other => other
            .as_ref()
            .and_then(annotations)
            .is_some_and(|named| rights.cover(&named.labels)),
    }
}

/// Filters the state to the objects in the user's access scope.
pub(super) fn seen(state: Arc<State>, rights: &Rights) -> Arc<State> {
    if rights.are_limited() {
        Arc::new(state.only(|object| is_within(rights, &object.into())))
    } else {
        state
    }
}

/// Filters a watch stream to the objects in the user's access scope.
pub(super) fn watched(messages: MessageStream, principal: Arc<Principal>) -> MessageStream {
    Box::pin(messages.map_ok(move |mut message| {
        message.events.retain(|event| {
            event
                .object
                .iter()
                .all(|object| is_within(&principal.rights, object))
        });
        message
    }))
}

/// Returns whether [`check`] would pass, without logging a refusal.
pub(super) fn allows(state: &State, principal: &Principal, actions: &[StoreAction]) -> bool {
    if principal.has(Permission::Admin) {
        return true;
    }
    let deployer = Deployer::new(state, &principal.rights);
    principal.has(Permission::Deploy) && actions.iter().all(|action| deployer.may(action).is_ok())
}

/// Rejects a write if the user may not perform one of its actions.
pub(super) fn check(
    state: &State,
    principal: &Principal,
    actions: &[StoreAction],
) -> Result<(), Status> {
    if principal.has(Permission::Admin) {
        return Ok(());
    }
    principal.check(Permission::Deploy, "a change")?;
    let deployer = Deployer::new(state, &principal.rights);
    for action in actions {
        let Err(Denial { why, field }) = deployer.may(action) else {
            continue;
        };
        tracing::warn!(
            who = principal.author.name,
            from = principal.author.from,
            why,
            "change refused"
        );
        let mut denied = Status::permission_denied(principal.denial_message(&why));
        if let Some(field) = field {
            denied = with_field(denied, field);
        }
        return Err(match &action.action {
            Some(Action::Create(new) | Action::Update(new)) => {
                with_object(denied, new.kind(), name_of(new))
            }
            _ => denied,
        });
    }
    Ok(())
}

/// Whether a deployer with `rights` could perform `action`.
pub(super) fn deployer_may(state: &State, rights: &Rights, action: &StoreAction) -> bool {
    Deployer::new(state, rights).may(action).is_ok()
}

/// Rejects a stack that has any object outside the user's access scope. Even a dry run would reveal
/// object names, and show whether the user correctly guessed a secret's data.
pub(super) fn check_stack(state: &State, principal: &Principal, stack: &str) -> Result<(), Status> {
    use ObjectKind::{Config, Network, Secret, Service};
    let rights = &principal.rights;
    let is_another =
        |object: Object| stack_of(&object) == Some(stack) && !is_within(rights, &object);
    let mut objects = [Service, Network, Secret, Config]
        .into_iter()
        .flat_map(|kind| state.objects_of(kind));
    if rights
        .labels
        .get(STACK_LABEL)
        .is_some_and(|own| own != stack)
        || (rights.are_limited() && objects.any(|object| is_another((&object).into())))
    {
        return Err(Status::permission_denied(principal.denial_message(
            &format!("stack {stack} does not have the labels of your role"),
        )));
    }
    Ok(())
}

/// The checks for a user with the deploy role.
struct Deployer<'a> {
    state: &'a State,
    rights: &'a Rights,
    names: Names<'a>,
    volumes: Volumes<'a>,
}

/// The reason for a denial, and the field of the spec that causes it, if there is one.
struct Denial {
    why: String,
    field: Option<&'static str>,
}

impl Denial {
    fn new(why: String) -> Self {
        Self { why, field: None }
    }

    fn in_field(self, field: &'static str) -> Self {
        let field = Some(field);
        Self { field, ..self }
    }
}

fn out_of_scope(object: &Object) -> String {
    let (kind, name) = (object.kind().word(), name_of(object));
    format!("{kind} {name} does not have the labels of your role")
}

fn for_admins<T>(what: &str) -> Result<T, Denial> {
    Err(Denial::new(format!("{what} needs the admin role")))
}

impl<'a> Deployer<'a> {
    fn new(state: &'a State, rights: &'a Rights) -> Self {
        Self {
            state,
            rights,
            names: Names::new(state, rights),
            volumes: Volumes::new(state, rights),
        }
    }

    fn may(&self, action: &StoreAction) -> Result<(), Denial> {
        match &action.action {
            // Allow creating the default ingress network, which publishing the first port does
            // implicitly.
            Some(Action::Create(Object {
                object: Some(Kind::Network(network)),
            })) if network.spec == Some(ports::default_ingress(network.name().to_owned())) => {
                Ok(())
            }
            // Only `CreateRun` and `UpdateRun` write these, and they authorize the command.
            Some(Action::Create(new) | Action::Update(new)) if matches!(&new.object, Some(Kind::Task(task)) if task.is_one_off()) => {
                self.may_have(new)
            }
            // Only `RenewCertificate` writes these.
            Some(
                Action::Create(Object {
                    object: Some(Kind::Certificate(record)),
                })
                | Action::Update(Object {
                    object: Some(Kind::Certificate(record)),
                }),
            ) => self.may_renew(&record.host),
            // A record of an image is written only by a push, which sets its labels and its user.
            Some(Action::Create(new) | Action::Update(new))
                if new.kind() == ObjectKind::ClusterImage =>
            {
                self.may_have(new)
            }
            Some(Action::Create(new) | Action::Update(new)) => {
                let old = self.may_touch(new.kind(), new.id())?;
                self.may_write(new)?;
                self.may_name(new, old.as_ref())
            }
            Some(Action::Remove(removed)) => removed
                .r#ref
                .iter()
                .try_for_each(|old| self.may_touch(old.kind(), &old.id).map(drop)),
            // This action commits the parts of a large transaction, which were authorized when they
            // were stored.
            Some(Action::ApplyStaged(_)) => Ok(()),
            _ => for_admins("this change"),
        }
    }

    /// Checks that every service on the host name is in the user's access scope. A host name without
    /// a route is in no limited scope.
    fn may_renew(&self, host: &str) -> Result<(), Denial> {
        let mut routes = self
            .state
            .routes()
            .filter(|it| it.1.host == host)
            .peekable();
        let is_own = routes.peek().is_some()
            && routes.all(|(service, _)| is_within(self.rights, &service.into()));
        if is_own || !self.rights.are_limited() {
            Ok(())
        } else {
            Err(Denial::new(format!(
                "the host name {} does not belong only to services with the labels of your role",
                host.escape_debug()
            )))
        }
    }

    /// Checks that the user may change, remove and use the object with this ID. Returns the object,
    /// if it exists.
    fn may_touch(&self, kind: ObjectKind, id: &str) -> Result<Option<Object>, Denial> {
        let old = match kind {
            ObjectKind::Network => self.state.network(id).map(Object::from),
            ObjectKind::Service => self.state.service(id).map(Object::from),
            ObjectKind::Secret => self.state.secret(id).map(Object::from),
            ObjectKind::Config => self.state.config(id).map(Object::from),
            ObjectKind::ClusterImage => self.state.image(id).map(Object::from),
            ObjectKind::StackRevision | ObjectKind::StagedPart => None,
            other => return for_admins(&format!("changing a {}", other.word())),
        };
        old.iter().try_for_each(|old| self.may_have(old))?;
        Ok(old)
    }

    /// Checks that the object is in the user's access scope, and is not a network that only admins
    /// may use.
    fn may_have(&self, object: &Object) -> Result<(), Denial> {
        if !is_within(self.rights, object) {
            return Err(Denial::new(out_of_scope(object)));
        }
        match &object.object {
            Some(Kind::Network(network)) => admin_network(network).map_or(Ok(()), for_admins),
            _ => Ok(()),
        }
    }

    fn may_write(&self, new: &Object) -> Result<(), Denial> {
        match &new.object {
            Some(Kind::StagedPart(part)) => {
                part.actions.iter().try_for_each(|action| self.may(action))
            }
            Some(Kind::StackRevision(_)) => Ok(()),
            _ if !is_within(self.rights, new) => {
                let labels = self.rights.labels.iter();
                let labels = labels.map(|(key, value)| format!("the label {key}={value}"));
                let labels = labels.collect::<Vec<_>>().join(" and ");
                Err(Denial::new(format!("{}: add {labels}", out_of_scope(new))))
            }
            Some(Kind::Service(service)) => self.may_have(new).and_then(|()| self.may_run(service)),
            Some(Kind::Secret(_) | Kind::Config(_)) => {
                self.may_have(new).and_then(|()| self.may_change_file(new))
            }
            _ => self.may_have(new),
        }
    }

    /// Checks the name of a new object, and the stack label if it changed. A user who could set
    /// another team's stack label would receive that stack's secrets at its next deployment.
    fn may_name(&self, new: &Object, old: Option<&Object>) -> Result<(), Denial> {
        if let Some(stack) = stack_of(new).filter(|stack| old.and_then(stack_of) != Some(stack)) {
            self.names.check_stack(stack).map_err(Denial::new)?;
        }
        match old {
            Some(_) => Ok(()),
            None => self
                .names
                .check_object(new.kind(), name_of(new))
                .map_err(Denial::new)
                .and_then(|()| self.may_take_name(new.kind(), name_of(new)))
                .map_err(|denial| denial.in_field("annotations.name")),
        }
    }

    /// Authorizes a change to a secret or config as if it changed each service that uses it,
    /// because the file may contain code that the service runs.
    fn may_change_file(&self, file: &Object) -> Result<(), Denial> {
        for user in self.state.services() {
            let uses_it = |spec: &&ServiceSpec| uses(Some(spec), file.kind(), file.id());
            if let Some(spec) = user.spec.as_ref().filter(uses_it) {
                self.may_touch(ObjectKind::Service, &user.id)?;
                self.may_get(&user.id, spec, true)?;
                self.may_roll_back_to(&user.id, rollback_target(Some(&**user), user))?;
            }
            for earlier in [user.history.last(), user.rollback_revision()] {
                let earlier = earlier.and_then(|earlier| earlier.spec.as_deref());
                self.may_roll_back_to(&user.id, earlier.filter(uses_it))?;
            }
        }
        Ok(())
    }

    /// Checks the creation or update of a service. A user with the deploy role may scale a service
    /// that an admin made privileged. Other changes are denied, because they could run the user's
    /// own code with those privileges.
    fn may_run(&self, new: &Service) -> Result<(), Denial> {
        let old = self.state.service(&new.id).map(|old| &**old);
        let Some(spec) = new.spec.as_ref().filter(|_| !is_only_scaled(old, new)) else {
            return Ok(());
        };
        let before = old.and_then(|old| old.spec.as_ref());
        check_unprivileged(&Effects::of(self.state, &new.id, before))?;
        let has_new_code = before.is_none_or(|before| changes_code(before, spec));
        self.may_get(&new.id, spec, has_new_code)?;
        // Also check the spec that a rollback would restore: the user could trigger the rollback by
        // making the update fail.
        let target = rollback_target(old, new);
        self.may_roll_back_to(&new.id, target.filter(|target| Some(*target) != before))
    }

    fn may_roll_back_to(&self, service_id: &str, spec: Option<&ServiceSpec>) -> Result<(), Denial> {
        let checked = spec.map_or(Ok(()), |spec| self.may_get(service_id, spec, true));
        checked.map_err(|Denial { why, .. }| {
            Denial::new(format!(
                "{why} (in the version that a rollback would restore)"
            ))
        })
    }

    /// Checks the privileges and files of each task whose backup commands `spec` changes. A service's
    /// current labels also apply to the tasks that still have an earlier spec.
    fn may_command_tasks(&self, service_id: &str, spec: &ServiceSpec) -> Result<(), Denial> {
        let Some(before) = self
            .state
            .service(service_id)
            .and_then(|old| old.spec.as_ref())
        else {
            return Ok(());
        };
        let mut affected = self.state.tasks_of_service(service_id).filter(|task| {
            !is_terminal(task.state())
                && changes_backup_commands(before, spec, task.spec.as_deref())
        });
        let checked = affected.try_for_each(|task| -> Result<(), Denial> {
            let of_task = ServiceSpec {
                task: task.spec.clone(),
                ..ServiceSpec::default()
            };
            let has = Effects::of(self.state, service_id, Some(&of_task));
            for (kind, id) in &has.files {
                self.may_touch(*kind, id)?;
            }
            check_unprivileged(&has)
        });
        checked.map_err(|Denial { why, .. }| {
            Denial::new(format!(
                "{why} (in an earlier task: change the backup labels after it has ended)"
            ))
        })
    }

    /// Checks that `spec` adds no published port that would take the requests of routes on one
    /// address of a node.
    fn may_publish(&self, old: Option<&Service>, spec: &ServiceSpec) -> Result<(), Denial> {
        let before = old
            .and_then(|old| old.spec.as_ref())
            .map_or(&[][..], ServiceSpec::ports);
        let takes_routes = |port: &PortConfig| {
            is_route_port(port) && !port.address.is_empty() && !before.contains(port)
        };
        if spec.ports().iter().any(takes_routes) && self.state.routes().next().is_some() {
            for_admins("publishing port 80 or 443 in a cluster with routes")
        } else {
            Ok(())
        }
    }

    /// Checks that the user may give a service the access that `spec` requests. The service may
    /// keep the networks, remote log destination and volumes of its current spec. Set `with_files`
    /// if [`changes_code`] holds: the user must then also have access to the secrets and configs.
    fn may_get(
        &self,
        service_id: &str,
        spec: &ServiceSpec,
        with_files: bool,
    ) -> Result<(), Denial> {
        let old = self.state.service(service_id).map(|old| &**old);
        let had = Effects::of(
            self.state,
            service_id,
            old.and_then(|old| old.spec.as_ref()),
        );
        let gets = Effects::of(self.state, service_id, Some(spec));
        for network in gets.networks.iter().filter(|id| !had.networks.contains(id)) {
            let checked = self.may_touch(ObjectKind::Network, network);
            checked.map_err(|denial| denial.in_field("task.networks"))?;
        }
        check_unprivileged(&gets)?;
        let checked = self.may_route(old, spec);
        checked.map_err(|denial| denial.in_field("routes"))?;
        let checked = self.may_publish(old, spec);
        checked.map_err(|denial| denial.in_field("endpoint.ports"))?;
        if gets.remote_log.is_some() && gets.remote_log != had.remote_log {
            return for_admins("a log driver that connects from the node to a network address")
                .map_err(|denial| denial.in_field("task.log_driver"));
        }
        for (kind, id) in gets.files.iter().filter(|_| with_files) {
            let field = match kind {
                ObjectKind::Secret => "task.container.secrets",
                _ => "task.container.configs",
            };
            let checked = self.may_touch(*kind, id);
            checked.map_err(|denial| denial.in_field(field))?;
        }
        self.may_command_tasks(service_id, spec)?;
        let mut volumes = gets.volumes.iter();
        volumes.try_for_each(|volume| {
            let checked = self
                .volumes
                .check(old, volume, had.volumes.contains(volume));
            checked.map_err(|why| Denial::new(why).in_field("task.container.mounts"))
        })
    }
}

fn name_of(object: &Object) -> &str {
    let named = object.object.as_ref().and_then(annotations);
    named.map_or("", |named| &named.name)
}

/// Whether `new` has the spec of `old`, apart from the number of replicas.
fn is_only_scaled(old: Option<&Service>, new: &Service) -> bool {
    old.zip(new.spec.as_ref())
        .is_some_and(|(old, spec)| old.spec == new.spec || revisions::is_scaled(old, spec))
}

fn check_unprivileged(effects: &Effects<'_>) -> Result<(), Denial> {
    effects
        .privilege
        .as_ref()
        .map_or(Ok(()), |(privilege, field)| {
            for_admins(&format!("a service with {privilege}"))
                .map_err(|denial| denial.in_field(field))
        })
}
