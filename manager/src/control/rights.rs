//! Which objects a person may see and change. Pure.
//!
//! Which methods a role may call is decided before. Here each action of a write is looked at, whatever request has made it.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures::TryStreamExt as _;
use swarm_identity::Person;
use swarm_identity::person::Need;
use swarm_proto::defaults::STACK_LABEL;
use swarm_proto::network::Driver;
use swarm_proto::v1::object::Object as Kind;
use swarm_proto::v1::store_action::Action;
use swarm_proto::v1::{
    Annotations, LogDriver, MountType, NetworkSpec, Object, ObjectKind, Rights, Service,
    ServiceSpec, StoreAction, TaskSpec,
};
use swarm_store::{State, files_of, uses};
use tonic::Status;

use super::watch::MessageStream;
use super::{ports, privileges, revisions};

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

/// Nodes, the cluster and its ingress network are everybody's.
fn is_within(rights: &Rights, object: &Object) -> bool {
    match &object.object {
        _ if !rights.are_limited() => true,
        Some(Kind::Cluster(_) | Kind::Node(_)) => true,
        Some(Kind::Network(network)) if network.is(|spec| spec.ingress) => true,
        Some(Kind::StackRevision(revision)) => rights.cover(&BTreeMap::from([(
            STACK_LABEL.to_owned(),
            revision.stack.clone(),
        )])),
        other => other
            .as_ref()
            .and_then(annotations)
            .is_some_and(|named| rights.cover(&named.labels)),
    }
}

/// The state without what is beyond the limits.
pub(super) fn seen(state: Arc<State>, rights: &Rights) -> Arc<State> {
    match rights.are_limited() {
        true => Arc::new(state.only(|object| is_within(rights, &object.into()))),
        false => state,
    }
}

/// The same of a watch.
pub(super) fn watched(messages: MessageStream, person: Arc<Person>) -> MessageStream {
    Box::pin(messages.map_ok(move |mut message| {
        message.events.retain(|event| {
            event
                .object
                .iter()
                .all(|object| is_within(&person.rights, object))
        });
        message
    }))
}

/// Refuses a write of which any action is not the person's to do.
pub(super) fn check(state: &State, person: &Person, actions: &[StoreAction]) -> Result<(), Status> {
    if person.has(Need::Admin) {
        return Ok(());
    }
    person
        .check(Need::Deploy, "a change")
        .map_err(Status::permission_denied)?;
    let deployer = Deployer {
        state,
        rights: &person.rights,
    };
    actions
        .iter()
        .try_for_each(|action| deployer.may(action))
        .map_err(|why| {
            tracing::warn!(
                who = person.author.name,
                from = person.author.from,
                why,
                "change refused"
            );
            Status::permission_denied(person.refusal(&why))
        })
}

/// Refuses a stack of which anything is beyond the limits. Even its plan tells names, and whether a secret was guessed.
pub(super) fn check_stack(state: &State, person: &Person, stack: &str) -> Result<(), Status> {
    use ObjectKind::{Config, Network, Secret, Service};
    let rights = &person.rights;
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
        return Err(Status::permission_denied(person.refusal(&format!(
            "stack {stack} does not have the labels of your role"
        ))));
    }
    Ok(())
}

/// A person with the role deploy. Errors say why not.
struct Deployer<'a> {
    state: &'a State,
    rights: &'a Rights,
}

fn for_admins<T>(what: &str) -> Result<T, String> {
    Err(format!("{what} needs the role admin"))
}

impl Deployer<'_> {
    fn may(&self, action: &StoreAction) -> Result<(), String> {
        match &action.action {
            // It comes with the first published port.
            Some(Action::Create(Object {
                object: Some(Kind::Network(network)),
            })) if network.spec == Some(ports::default_ingress(network.name().to_owned())) => {
                Ok(())
            }
            Some(Action::Create(new) | Action::Update(new)) => {
                let old = self.may_touch(new.kind(), new.id())?;
                self.may_join_stack(new, old.as_ref())?;
                self.may_write(new)
            }
            Some(Action::Remove(removed)) => removed
                .r#ref
                .iter()
                .try_for_each(|old| self.may_touch(old.kind(), &old.id).map(drop)),
            // Its parts were checked when they were written.
            Some(Action::ApplyStaged(_)) => Ok(()),
            _ => for_admins("this change"),
        }
    }

    /// What is there under this ID, if anything, may be changed, removed and used. Returns it.
    fn may_touch(&self, kind: ObjectKind, id: &str) -> Result<Option<Object>, String> {
        let old = match kind {
            ObjectKind::Network if self.state.ingress_network() == Some(id) => {
                return for_admins("the ingress network");
            }
            ObjectKind::Network => self.state.network(id).map(Object::from),
            ObjectKind::Service => self.state.service(id).map(Object::from),
            ObjectKind::Secret => self.state.secret(id).map(Object::from),
            ObjectKind::Config => self.state.config(id).map(Object::from),
            ObjectKind::StackRevision | ObjectKind::StagedPart => None,
            other => return for_admins(&format!("changing a {}", other.word())),
        };
        old.iter().try_for_each(|old| self.has_labels(old))?;
        Ok(old)
    }

    fn has_labels(&self, object: &Object) -> Result<(), String> {
        let name = object
            .object
            .as_ref()
            .and_then(annotations)
            .map_or("", |named| &named.name);
        match is_within(self.rights, object) {
            true => Ok(()),
            false => Err(format!(
                "{} {name} does not have the labels of your role",
                object.kind().word()
            )),
        }
    }

    fn may_write(&self, new: &Object) -> Result<(), String> {
        match &new.object {
            Some(Kind::StagedPart(part)) => {
                part.actions.iter().try_for_each(|action| self.may(action))
            }
            Some(Kind::StackRevision(_)) => Ok(()),
            Some(Kind::Network(network))
                if network.kind() == Driver::Macvlan || network.is(|spec| spec.ingress) =>
            {
                for_admins("a macvlan or ingress network")
            }
            // Its nodes would answer for any address on their link.
            Some(Kind::Network(network)) if network.is(NetworkSpec::is_routed) => {
                for_admins("a network with routed addresses")
            }
            Some(Kind::Service(service)) => {
                self.has_labels(new).and_then(|()| self.may_run(service))
            }
            Some(Kind::Secret(_) | Kind::Config(_)) => {
                self.has_labels(new).and_then(|()| self.may_feed(new))
            }
            _ => self.has_labels(new),
        }
    }

    /// A deployment writes its secrets into whatever has the stack's label. So a person with limits may use only labels of his own stacks.
    fn may_join_stack(&self, new: &Object, old: Option<&Object>) -> Result<(), String> {
        let limits = &self.rights.labels;
        let prefix = self.prefix();
        match stack_of(new) {
            Some(stack)
                if !limits.contains_key(STACK_LABEL)
                    && old.and_then(stack_of) != Some(stack)
                    && !format!("{stack}_").starts_with(&prefix) =>
            {
                Err(format!(
                    "stack {stack} must be called {}, or begin with {prefix}",
                    prefix.trim_end_matches('_')
                ))
            }
            _ => Ok(()),
        }
    }

    /// What the names of his volumes and stacks begin with: "shop_". Empty without limits.
    fn prefix(&self) -> String {
        let values = self.rights.labels.values();
        values.map(|value| format!("{value}_")).collect()
    }

    /// To change a secret or config is to change the services that use it: it may be their program.
    fn may_feed(&self, file: &Object) -> Result<(), String> {
        let uses_it = |spec: &&ServiceSpec| uses(Some(spec), file.kind(), file.id());
        for user in self.state.services() {
            if user.spec.iter().any(|spec| uses_it(&spec)) {
                self.may_touch(ObjectKind::Service, &user.id)?;
            }
            // A rollback puts that one back, without asking anybody.
            let before = user.history.last().and_then(|before| before.spec.as_ref());
            let specs = user.spec.iter().chain(before);
            specs.filter(uses_it).try_for_each(check_unprivileged)?;
        }
        Ok(())
    }

    /// What an admin has given a service, a deployer may scale. Another program in it would have it too.
    fn may_run(&self, service: &Service) -> Result<(), String> {
        let old = self.state.service(&service.id);
        if let (Some(old), Some(spec)) = (old, &service.spec)
            && (old.spec == service.spec || revisions::is_scaled(old, spec))
        {
            return Ok(());
        }
        // The old one too: an update that fails on purpose would bring it back.
        let mut specs = service
            .spec
            .iter()
            .chain(old.and_then(|old| old.spec.as_ref()));
        specs.try_for_each(check_unprivileged)?;
        let before = old.and_then(|old| task_of(old));
        let Some(task) = task_of(service).filter(|task| Some(*task) != before) else {
            return Ok(());
        };
        // What an admin has attached it to, it stays on.
        let had = |id: &str| {
            before
                .iter()
                .flat_map(|old| &old.networks)
                .any(|old| old.target == id)
        };
        for network in task.networks.iter().filter(|network| !had(&network.target)) {
            self.may_touch(ObjectKind::Network, &network.target)?;
        }
        for kind in [ObjectKind::Secret, ObjectKind::Config] {
            for file in task
                .container
                .iter()
                .flat_map(|container| files_of(container, kind))
            {
                self.may_touch(kind, &file.id)?;
            }
        }
        // Volumes are the nodes', and have no labels here. Their names say whose they are.
        let prefix = self.prefix();
        let mut mounts = task
            .container
            .iter()
            .flat_map(|container| &container.mounts);
        match mounts.find(|mount| !mount.source.is_empty() && !mount.source.starts_with(&prefix)) {
            Some(mount) => Err(format!(
                "the name of volume {} must begin with {prefix}",
                mount.source
            )),
            None => Ok(()),
        }
    }
}

fn task_of(service: &Service) -> Option<&TaskSpec> {
    service.spec.as_ref()?.task.as_deref()
}

fn check_unprivileged(spec: &ServiceSpec) -> Result<(), String> {
    spec.task
        .as_deref()
        .and_then(right_over_node)
        .map_or(Ok(()), |right| {
            for_admins(&format!("a service with {right}"))
        })
}

/// The first thing by which a task's program could become root of its node.
fn right_over_node(task: &TaskSpec) -> Option<&'static str> {
    if let Some(host) = &task.host {
        let network = (!host.network_mode.is_empty()).then_some("the host's network");
        if let Some(right) = privileges::needed(host).first().copied().or(network) {
            return Some(right);
        }
    }
    let container = task.container.as_ref()?;
    let mut destinations = task.log_driver.iter().flat_map(LogDriver::destination);
    [
        (!container.capability_add.is_empty(), "added capabilities"),
        (
            container
                .mounts
                .iter()
                .any(|mount| mount.r#type() == MountType::Bind),
            "a bind mount",
        ),
        (
            container
                .mounts
                .iter()
                .any(|mount| !mount.volume_options.is_empty()),
            "options of a volume",
        ),
        (
            destinations.any(|destination| destination.names_a_file()),
            "a log option that names a file of the host",
        ),
    ]
    .into_iter()
    .find_map(|(has, right)| has.then_some(right))
}
