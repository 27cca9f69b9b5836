//! Plans the changes that bring a stack to its desired state. Pure: each step is tried on a copy of
//! the state.

mod differences;
pub(super) mod history;

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::sync::Arc;
use std::time::Duration;

use prost_types::Timestamp;
use swarm_proto::id::random_id;
use swarm_proto::metadata::{with_field, with_object};
use swarm_proto::v1::stack_change::Before;
use swarm_proto::v1::stack_part::Part;
use swarm_proto::v1::{
    Annotations, Config, FileSpec, Network, NetworkSpec, ObjectKind, Secret, Service, ServiceSpec,
    StackAction, StackChange, StackPlan, StackStep, StoreAction, Transaction, VolumeClaim, object,
};
use swarm_store::{ProposeError, State};
use tonic::Status;

pub use self::differences::differences;
use super::super::files::{content_differs, is_replaced};
use super::super::references::Budget;
use super::super::{
    create, dual_stack, error, expecting, ignored, network, pull_rules, remove, service, update,
    validate,
};
use crate::clock::{since_epoch, timestamp};

/// Docker's label for the stack that an object belongs to.
const NAMESPACE: &str = "com.docker.stack.namespace";

/// The desired state of a stack.
#[derive(Clone, Debug, Default)]
pub(super) struct DesiredStack {
    pub(super) stack: String,
    /// Whether to remove the stack's objects that are not listed here.
    prune: bool,
    pub(super) dry_run: bool,
    /// Whether a user with limits deploys the stack.
    pub(super) is_limited: bool,
    /// The warnings about options without effect.
    warnings: Vec<String>,
    networks: Vec<NetworkSpec>,
    files: Vec<(ObjectKind, FileSpec)>,
    pub services: Vec<ServiceSpec>,
    /// Kinds and names of objects to remove.
    gone: BTreeSet<(String, String)>,
    /// Whether this undoes a deployment. The stack's other objects are then left alone.
    is_undo: bool,
    /// For an undo, the volume ownership records to restore, by service name.
    claims: BTreeMap<String, Vec<VolumeClaim>>,
}

/// The actions of a deployment, and its undo record.
#[derive(Debug, Default)]
pub(super) struct Plan {
    pub(super) stack: String,
    pub(super) actions: Vec<StoreAction>,
    pub(super) changes: Vec<StackChange>,
    steps: Vec<StackStep>,
    pub warnings: Vec<String>,
}

impl DesiredStack {
    pub(super) fn add(&mut self, part: Part) {
        match part {
            Part::Head(head) => {
                self.stack = head.name;
                self.prune = head.prune;
                self.dry_run = head.dry_run;
            }
            // The client warns about unknown driver options, with their place in the file.
            Part::Network(spec) => self.networks.push(spec),
            Part::Secret(spec) => self.files.push((ObjectKind::Secret, spec)),
            Part::Config(spec) => self.files.push((ObjectKind::Config, spec)),
            Part::Service(mut spec) => {
                let warnings = ignored::strip(&mut spec);
                self.warnings.extend(about_service(spec.name(), warnings));
                self.services.push(spec);
            }
        }
    }

    /// Runs the checks that need no cluster state.
    pub(super) fn check(&self) -> Result<(), Status> {
        let plain = |c: char| c.is_ascii_alphanumeric() || "-_".contains(c);
        let begins_well = self.stack.starts_with(|c: char| c.is_ascii_alphanumeric());
        if !begins_well || !self.stack.chars().all(plain) || self.stack.len() > 128 {
            return Err(Status::invalid_argument(format!(
                "invalid stack name: {:?}: use only letters, digits, \"-\" and \"_\", as in \"shop\"",
                self.stack
            )));
        }
        for spec in &self.services {
            let checked = validate::service_spec(spec).map_err(error::invalid);
            checked.map_err(|status| of_service(spec.name(), status))?;
        }
        find_cycle(&self.services).map_or(Ok(()), |name| {
            let message = format!("service {name} is part of a dependency cycle");
            let refused = with_field(Status::invalid_argument(message), "depends_on");
            Err(with_object(refused, ObjectKind::Service, name))
        })
    }

    /// Plans the deployment against `state`.
    pub(super) fn plan(
        &self,
        state: &Arc<State>,
        now: Duration,
        budget: &mut Budget,
    ) -> Result<Plan, Status> {
        let mut planner = Planner {
            stack: &self.stack,
            state: State::clone(state),
            at: timestamp(now),
            planned: Plan {
                stack: self.stack.clone(),
                warnings: self.warnings.clone(),
                ..Plan::default()
            },
            renewed: HashSet::new(),
            is_undo: self.is_undo,
            is_limited: self.is_limited,
            budget,
        };
        planner.remove_services(self)?;
        for spec in &self.networks {
            let planned = planner.network(spec);
            planned.map_err(|status| with_object(status, ObjectKind::Network, spec.name()))?;
        }
        for (kind, spec) in &self.files {
            let planned = planner.file(*kind, spec);
            planned.map_err(|status| with_object(status, *kind, spec.name()))?;
        }
        for spec in &self.services {
            let claims = self.claims.get(spec.name()).map_or(&[][..], Vec::as_slice);
            let planned = planner.service(spec, claims);
            planned.map_err(|status| with_object(status, ObjectKind::Service, spec.name()))?;
        }
        planner.renew_others()?;
        planner.remove_others(self)?;
        Ok(planner.planned)
    }

    /// Whether to remove an object of the stack. An object missing from the Compose file is kept
    /// unless `prune` is set.
    fn should_remove(&self, kind: ObjectKind, name: &str) -> bool {
        let of_networks = || self.networks.iter().any(|spec| spec.name() == name);
        let is_wanted = match kind {
            ObjectKind::Service => self.services.iter().any(|spec| spec.name() == name),
            ObjectKind::Network => of_networks(),
            kind => (self.files.iter()).any(|(of, spec)| *of == kind && spec.name() == name),
        };
        let asked = (kind.word().to_owned(), name.to_owned());
        !is_wanted && (self.prune || self.gone.contains(&asked))
    }
}

/// Names the service in an error's message and metadata.
fn of_service(name: &str, status: Status) -> Status {
    let message = format!("service {name}: {}", status.message());
    let status = Status::with_metadata(status.code(), message, status.metadata().clone());
    with_object(status, ObjectKind::Service, name)
}

fn about_service(name: &str, warnings: Vec<String>) -> impl Iterator<Item = String> {
    (warnings.into_iter()).map(move |text| format!("service {name}: {text}"))
}

/// Finds a service that is part of a dependency cycle.
fn find_cycle(services: &[ServiceSpec]) -> Option<&str> {
    let needs: BTreeMap<&str, Vec<&str>> = services
        .iter()
        .map(|spec| {
            let others = spec.depends_on.iter().map(|other| other.service.as_str());
            (spec.name(), others.collect())
        })
        .collect();
    needs.keys().copied().find(|&first| {
        let mut seen = HashSet::new();
        let mut to_see = vec![first];
        while let Some(name) = to_see.pop() {
            for &other in needs.get(name).into_iter().flatten() {
                if other == first {
                    return true;
                }
                if seen.insert(other) {
                    to_see.push(other);
                }
            }
        }
        false
    })
}

struct Planner<'a> {
    stack: &'a str,
    /// A copy of the state with the planned actions applied.
    state: State,
    at: Timestamp,
    planned: Plan,
    /// Services whose tasks must be replaced because one of their secrets or configs changed.
    renewed: HashSet<String>,
    /// Whether this plan undoes a deployment.
    is_undo: bool,
    is_limited: bool,
    budget: &'a mut Budget,
}

impl Planner<'_> {
    /// Applies the actions to the copy and adds them to the plan.
    fn act(&mut self, actions: Vec<StoreAction>) -> Result<(), Status> {
        let transaction = Transaction {
            actions,
            proposed_at: Some(self.at),
            ..Transaction::default()
        };
        let tried = self.state.apply(self.state.index() + 1, &transaction);
        let refused = |rejection| error::propose(ProposeError::Rejected(rejection));
        self.state = tried.map_err(refused)?.state;
        self.planned.actions.extend(transaction.actions);
        Ok(())
    }

    fn step(&mut self, action: StackAction, kind: ObjectKind, name: &str, detail: String) {
        self.planned.steps.push(StackStep {
            action: action.into(),
            kind: kind.into(),
            name: name.to_owned(),
            id: String::new(),
            detail,
        });
    }

    /// Records the object's previous spec for a later undo.
    fn record_undo(&mut self, kind: ObjectKind, name: &str, before: Option<Before>) {
        self.planned.changes.push(StackChange {
            name: name.to_owned(),
            kind: kind.word().to_owned(),
            before,
            volume_claims: Vec::new(),
        });
    }

    /// Saves the service's volume ownership records in the latest undo entry.
    fn record_claims(&mut self, old: &Service) {
        if let Some(change) = self.planned.changes.last_mut() {
            change.volume_claims = old.task_claims();
        }
    }

    /// Rejects an object that does not belong to this stack.
    fn check_owner(
        &self,
        kind: ObjectKind,
        name: &str,
        annotations: Option<&Annotations>,
    ) -> Result<(), Status> {
        let owner = annotations.and_then(|known| known.labels.get(NAMESPACE));
        if owner.is_some_and(|owner| owner == self.stack) {
            return Ok(());
        }
        let kind = kind.word();
        Err(Status::failed_precondition(format!(
            "{kind} {name} already exists and does not belong to stack {}: remove it, or declare it as \"external\"",
            self.stack
        )))
    }

    fn labelled(&self, annotations: Option<Annotations>) -> Option<Annotations> {
        let mut annotations = annotations.unwrap_or_default();
        let (key, value) = (NAMESPACE.to_owned(), self.stack.to_owned());
        annotations.labels.insert(key, value);
        Some(annotations)
    }

    fn network(&mut self, spec: &NetworkSpec) -> Result<(), Status> {
        let (kind, name) = (ObjectKind::Network, spec.name());
        let new = network::creation(
            &self.state,
            NetworkSpec {
                annotations: self.labelled(spec.annotations.clone()),
                ..spec.clone()
            },
        )?;
        let Some(there) = self.state.network_by_name(name).cloned() else {
            self.act(vec![create(object::Object::Network(new))])?;
            self.step(StackAction::Create, kind, name, String::new());
            self.record_undo(kind, name, None);
            return Ok(());
        };
        let has: Vec<_> = there.cidrs().collect();
        let (old, spec) = (
            there.spec.clone().unwrap_or_default(),
            new.spec.unwrap_or_default(),
        );
        self.check_owner(kind, name, old.annotations.as_ref())?;
        let [first, wanted] = [&old, &spec].map(|spec| {
            let mut pools = spec.ipam.clone().unwrap_or_default().configs;
            for pool in &mut pools {
                pool.auxiliary_addresses
                    .retain(|name, _| !name.starts_with(network::OF_NODE));
            }
            pools
        });
        // Ignore labels, which other clients may have written. Treat an unset value as equal to its
        // default.
        let settings = [
            ("driver", "driver", old.kind() != spec.kind()),
            ("enable_ipv4", "no_ipv4", old.no_ipv4 != spec.no_ipv4),
            ("enable_ipv6", "ipv6", old.ipv6 != spec.ipv6),
            (
                "driver_opts",
                "driver_opts",
                old.driver_opts != spec.driver_opts,
            ),
            ("internal", "internal", old.internal != spec.internal),
            (
                "attachable",
                "attachable",
                old.attachable != spec.attachable,
            ),
            (
                "ipam",
                "ipam",
                !first.iter().all(|pool| wanted.contains(pool)),
            ),
        ];
        if let Some((setting, field, _)) = settings.iter().find(|(.., differs)| *differs) {
            let message = format!(
                "network {name} already exists with a different {setting}, which cannot be changed: give the new one another name, or remove the stack first"
            );
            return Err(with_field(Status::failed_precondition(message), field));
        }
        // Refuse to add a subnet: a deployment must be undoable, and subnets cannot be removed.
        if let Some(new) = wanted.iter().find(|pool| {
            !pool
                .subnet
                .parse()
                .is_ok_and(|subnet| has.contains(&subnet))
        }) {
            let message = format!(
                "network {name} already exists with a different ipam: first run `swarm network update --subnet-add {} {name}`",
                new.subnet
            );
            return Err(with_field(
                Status::failed_precondition(message),
                "ipam.configs",
            ));
        }
        // If the Compose file sets no network policy, keep the current one.
        if spec.policy == old.policy || (spec.policy.is_none() && !self.is_undo) {
            self.step(StackAction::Keep, kind, name, String::new());
            return Ok(());
        }
        network::check_node_levels(&self.state)?;
        let mut changed = Network::clone(&there);
        changed.spec.get_or_insert_default().policy = spec.policy;
        self.act(vec![update(object::Object::Network(changed))])?;
        self.step(StackAction::Update, kind, name, "policy".to_owned());
        self.record_undo(kind, name, Some(Before::Network(old)));
        Ok(())
    }

    /// Plans a secret or config. A spec without data keeps the current data.
    fn file(&mut self, kind: ObjectKind, spec: &FileSpec) -> Result<(), Status> {
        let name = spec.name();
        let id = self.state.resolve(kind, name).ok();
        let old = id
            .as_ref()
            .and_then(|id| self.state.file(kind, id).cloned());
        let old = old.filter(|old| old.name() == name);
        let mut spec = FileSpec {
            annotations: self.labelled(spec.annotations.clone()),
            ..spec.clone()
        };
        if spec.data.is_empty() {
            let Some(old) = &old else {
                return Err(Status::failed_precondition(format!(
                    "{} {name} was removed, and its data is not retained: deploy the stack's file again, or create it first",
                    kind.word()
                )));
            };
            if self.is_undo {
                self.planned.warnings.push(format!(
                    "{} {name} keeps its current data: the previous data is not retained",
                    kind.word()
                ));
            }
            spec.data.clone_from(&old.data);
            spec.template_driver.clone_from(&old.template_driver);
        }
        validate::file(kind, &spec).map_err(error::invalid)?;
        let (Some(old), Some(id)) = (old, id) else {
            let id = random_id();
            self.act(vec![create(file_object(kind, id, 0, spec))])?;
            self.step(StackAction::Create, kind, name, String::new());
            self.record_undo(kind, name, None);
            return Ok(());
        };
        self.check_owner(kind, name, old.annotations.as_ref())?;
        if old == spec {
            self.step(StackAction::Keep, kind, name, String::new());
            return Ok(());
        }
        let has_new_data = content_differs(&old, &spec);
        if has_new_data {
            let users = self.state.services();
            let users = users.filter(|user| is_replaced(user.spec.as_ref(), kind, &id));
            let users: Vec<String> = users.map(|user| user.id.clone()).collect();
            self.renewed.extend(users);
        }
        let version = match kind {
            ObjectKind::Secret => self.state.secret(&id).map(|known| known.version()),
            _ => self.state.config(&id).map(|known| known.version()),
        };
        self.act(vec![update(file_object(
            kind,
            id,
            version.unwrap_or(0),
            spec,
        ))])?;
        let detail = if has_new_data { "data" } else { "labels" };
        self.step(StackAction::Update, kind, name, detail.to_owned());
        self.record_undo(kind, name, Some(before_file(kind, old)));
        Ok(())
    }

    /// Plans the creation or update of a service. For an undo, `claims` are the volume ownership
    /// records to restore.
    fn service(&mut self, spec: &ServiceSpec, claims: &[VolumeClaim]) -> Result<(), Status> {
        let (kind, name) = (ObjectKind::Service, spec.name());
        let named = |status| of_service(name, status);
        let mut spec = ServiceSpec {
            annotations: self.labelled(spec.annotations.clone()),
            ..spec.clone()
        };
        let old = self.state.service_by_name(name).cloned();
        // An undo restores the ports and pull rules as they were stored.
        if !self.is_undo {
            let warnings = pull_rules::warnings(&self.state, &spec);
            self.planned.warnings.extend(about_service(name, warnings));
            pull_rules::assign(&self.state, self.is_limited, old.as_deref(), &mut spec);
            dual_stack::assign(&self.state, old.as_deref(), &mut spec);
        }
        let Some(old) = old else {
            let (mut new, network) =
                service::creation(&self.state, spec, self.budget).map_err(named)?;
            new.volume_claims = claims.to_vec();
            let actions = network.into_iter();
            let actions = actions.chain([create(object::Object::Service(new))]);
            self.act(actions.collect()).map_err(named)?;
            self.step(StackAction::Create, kind, name, String::new());
            self.record_undo(kind, name, None);
            return Ok(());
        };
        let old_spec = old.spec.clone().unwrap_or_default();
        self.check_owner(kind, name, old_spec.annotations.as_ref())?;
        // Keep the replica count that the autoscaler chose.
        if let (Some(range), Some(now)) = (spec.autoscale(), old_spec.replicated()) {
            spec.replicate(now.replicas.unwrap_or(1), Some(range));
        }
        let forced = old_spec.task.as_ref().map_or(0, |task| task.force_update);
        let is_renewed = self.renewed.remove(&old.id);
        if let Some(task) = &mut spec.task
            && task.force_update != forced + u64::from(is_renewed)
        {
            task.force_update = forced + u64::from(is_renewed);
        }
        let (mut new, network) = service::change(
            &self.state,
            Service::clone(&old),
            spec,
            since_epoch(&self.at),
            self.budget,
        )
        .map_err(named)?;
        for claim in claims {
            if !new
                .volume_claims
                .iter()
                .any(|known| known.source == claim.source)
            {
                new.volume_claims.push(claim.clone());
            }
        }
        let new_spec = new.spec.clone().unwrap_or_default();
        if new_spec == old_spec {
            self.step(StackAction::Keep, kind, name, String::new());
            return Ok(());
        }
        let actions = network.into_iter();
        let actions = actions.chain([update(object::Object::Service(new))]);
        self.act(actions.collect()).map_err(named)?;
        self.step(
            StackAction::Update,
            kind,
            name,
            differences(&old_spec, &new_spec),
        );
        let before = with_names(&self.state, old_spec);
        self.record_undo(kind, name, Some(Before::Service(before)));
        self.record_claims(&old);
        Ok(())
    }

    /// Replaces the tasks of services outside the stack that use a secret or config changed by this
    /// deployment.
    fn renew_others(&mut self) -> Result<(), Status> {
        for id in std::mem::take(&mut self.renewed) {
            if let Some(old) = self.state.service(&id) {
                let new = service::with_new_tasks(old);
                if let Some(spec) = &new.spec {
                    let state = &self.state;
                    let checked = self
                        .budget
                        .check_sizes(spec, |kind, id| state.file(kind, id));
                    checked.map_err(|reason| {
                        of_service(spec.name(), Status::invalid_argument(reason))
                    })?;
                }
                self.act(vec![update(object::Object::Service(new))])?;
            }
        }
        Ok(())
    }

    fn remove(
        &mut self,
        kind: ObjectKind,
        id: &str,
        name: &str,
        before: Before,
    ) -> Result<(), Status> {
        let removed = self.act(vec![remove(kind, id, 0)]);
        removed.map_err(|status| with_object(status, kind, name))?;
        self.step(StackAction::Remove, kind, name, String::new());
        self.record_undo(kind, name, Some(before));
        Ok(())
    }

    /// Plans the removal of services. Runs first, because other services may need their ports.
    fn remove_services(&mut self, wanted: &DesiredStack) -> Result<(), Status> {
        let all: Vec<Arc<Service>> = self.state.services().cloned().collect();
        for old in all {
            let spec = old.spec.clone().unwrap_or_default();
            let is_ours = belongs(spec.annotations.as_ref(), self.stack);
            if is_ours && wanted.should_remove(ObjectKind::Service, old.name()) {
                let before = Before::Service(with_names(&self.state, spec));
                self.remove(ObjectKind::Service, &old.id, old.name(), before)?;
                self.record_claims(&old);
            } else if is_ours
                && !wanted.is_undo
                && !wanted.services.iter().any(|spec| spec.name() == old.name())
            {
                let detail = "not in the file: --prune removes it".to_owned();
                self.step(StackAction::Keep, ObjectKind::Service, old.name(), detail);
            }
        }
        Ok(())
    }

    /// Plans the removal of networks, secrets and configs. Runs last, once no service uses them.
    fn remove_others(&mut self, wanted: &DesiredStack) -> Result<(), Status> {
        let networks: Vec<Arc<Network>> = self.state.networks_after("").cloned().collect();
        for old in networks.iter().filter(|old| !old.removing) {
            let spec = old.spec.clone().unwrap_or_default();
            let is_ours = belongs(spec.annotations.as_ref(), self.stack);
            if is_ours && wanted.should_remove(ObjectKind::Network, old.name()) {
                let (kind, before) = (ObjectKind::Network, Before::Network(spec));
                let removed = self.remove(kind, &old.id, old.name(), before);
                if wanted.services.is_empty() {
                    removed?;
                } else if removed.is_err() {
                    // The network is still used by tasks that this deployment is about to replace.
                    let detail = "still in use: the next deployment can remove it".to_owned();
                    self.step(StackAction::Keep, kind, old.name(), detail);
                }
            }
        }
        let secrets = self.state.secrets_after("");
        let secrets = secrets.map(|old| (ObjectKind::Secret, old.id.clone(), old.spec.clone()));
        let configs = self.state.configs_after("");
        let configs = configs.map(|old| (ObjectKind::Config, old.id.clone(), old.spec.clone()));
        let files: Vec<_> = secrets.chain(configs).collect();
        for (kind, id, spec) in files {
            let spec = spec.unwrap_or_default();
            let is_ours = belongs(spec.annotations.as_ref(), self.stack);
            if is_ours && wanted.should_remove(kind, spec.name()) {
                let name = spec.name().to_owned();
                self.remove(kind, &id, &name, before_file(kind, spec))?;
            }
        }
        Ok(())
    }
}

fn belongs(annotations: Option<&Annotations>, stack: &str) -> bool {
    let owner = annotations.and_then(|known| known.labels.get(NAMESPACE));
    owner.is_some_and(|owner| owner == stack)
}

fn file_object(kind: ObjectKind, id: String, version: u64, spec: FileSpec) -> object::Object {
    let (spec, meta) = (Some(spec), expecting(version));
    match kind {
        ObjectKind::Secret => object::Object::Secret(Secret { id, meta, spec }),
        _ => object::Object::Config(Config { id, meta, spec }),
    }
}

/// Returns the undo record of a secret or config. The record omits a secret's data.
fn before_file(kind: ObjectKind, mut spec: FileSpec) -> Before {
    if kind == ObjectKind::Secret {
        spec.data.clear();
        return Before::Secret(spec);
    }
    Before::Config(spec)
}

/// Makes the spec refer to networks, secrets and configs by name, because they may be recreated
/// with new IDs before the spec is restored.
fn with_names(state: &State, mut spec: ServiceSpec) -> ServiceSpec {
    let Some(task) = &mut spec.task else {
        return spec;
    };
    for network in &mut task.networks {
        if let Some(known) = state.network(&network.target) {
            known.name().clone_into(&mut network.target);
        }
    }
    if let Some(container) = &mut task.container {
        for file in container.secrets.iter_mut().chain(&mut container.configs) {
            file.id.clear();
        }
    }
    spec
}

impl Plan {
    /// Converts the plan to its API form, with the IDs that the objects have in `state`.
    pub(super) fn shown(self, state: &State, revision: u64) -> StackPlan {
        let mut steps = self.steps;
        for step in &mut steps {
            step.id = state.resolve(step.kind(), &step.name).unwrap_or_default();
        }
        StackPlan {
            steps,
            revision,
            warnings: self.warnings,
        }
    }
}
