//! Plans the changes that bring a stack to its desired state. Pure: each step is tried on a copy of
//! the state.

mod addresses;
mod confirmation;
mod files;
pub(super) mod history;
mod networks;
mod predecessors;
mod removals;
mod rollback;
mod services;

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::sync::Arc;
use std::time::Duration;

use prost_types::Timestamp;
use swarm_proto::metadata::{with_field, with_object};
use swarm_proto::names::is_stack_name;
use swarm_proto::rollout;
use swarm_proto::time::{span, timestamp};
use swarm_proto::v1::DeploymentOutcome::{Failed, Running, Superseded};
use swarm_proto::v1::stack_change::Before;
use swarm_proto::v1::stack_part::Part;
use swarm_proto::v1::{
    Annotations, DeployedService, FileSpec, MountGrant, NetworkSpec, ObjectKind, Rights, Rollout,
    Service, ServiceSpec, StackAction, StackChange, StackObject, StackPlan, StackStep, StoreAction,
    Transaction,
};
use swarm_store::{ProposeError, State};
use tonic::Status;

use self::rollback::Rollback;
use super::super::references::Budget;
use super::super::routes::{Needs, unprotected};
use super::super::{error, ignored, rights, validate, viewer};
use crate::deployments::services::deployed;
use crate::routing::Routing;
use crate::scheduler::volume_affinity::sharers::warnings::of_deployment;

/// Docker's label for the stack that an object belongs to.
const NAMESPACE: &str = "com.docker.stack.namespace";

/// The desired state of a stack.
#[derive(Clone, Debug, Default)]
pub(super) struct DesiredStack {
    pub(super) stack: String,
    /// Whether to remove the stack's objects that are not listed here.
    prune: bool,
    /// The objects of profiles that are not enabled. They stay as they are.
    disabled: Vec<StackObject>,
    pub(super) dry_run: bool,
    /// The rights of the user who deploys the stack.
    pub(super) rights: Rights,
    /// The warnings about options without effect.
    warnings: Vec<String>,
    networks: Vec<NetworkSpec>,
    files: Vec<(ObjectKind, FileSpec)>,
    pub services: Vec<ServiceSpec>,
    /// Kinds and names of objects to remove.
    gone: BTreeSet<(String, String)>,
    /// For a rollback, the mount grants to restore, by service name.
    grants: BTreeMap<String, Vec<MountGrant>>,
    /// Set if this reverts a deployment. The stack's other objects are then left alone.
    rollback: Option<Rollback>,
    /// The timeout, and whether to roll back on failure.
    options: Rollout,
}

/// The actions of a deployment, and its undo record.
#[derive(Debug, Default)]
pub(super) struct Plan {
    pub(super) stack: String,
    pub(super) actions: Vec<StoreAction>,
    pub(super) changes: Vec<StackChange>,
    /// The services to wait for.
    pub(super) services: Vec<DeployedService>,
    /// The timeout, and whether to roll back on failure.
    pub(super) options: Rollout,
    at: Timestamp,
    steps: Vec<StackStep>,
    pub warnings: Vec<String>,
    /// As in [`StackPlan`].
    undoes: u64,
    fingerprint: String,
}

impl DesiredStack {
    pub(super) fn add(&mut self, part: Part) {
        match part {
            Part::Head(head) => {
                self.stack = head.name;
                self.prune = head.prune;
                self.disabled = head.disabled;
                self.dry_run = head.dry_run;
                self.options.timeout = head.timeout;
                self.options.rollback_on_failure = head.rollback_on_failure;
            }
            Part::Network(spec) => {
                self.warnings.extend(ignored::of_network(&spec));
                self.networks.push(spec);
            }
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
        check_timeout(self.options.timeout)?;
        if !is_stack_name(&self.stack) {
            return Err(Status::invalid_argument(format!(
                "invalid stack name: {:?}: use only letters, digits, \"-\" and \"_\", as in \"shop\"",
                self.stack
            )));
        }
        for spec in &self.services {
            viewer::check_placeholders(None, spec)?;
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
        if let Some(rollback) = &self.rollback {
            rollback.check_target(state).map_err(|obstacle| {
                Status::failed_precondition(format!(
                    "the previous release of stack {} cannot be restored, because {obstacle}: remove that obstacle, or deploy the earlier file",
                    self.stack
                ))
            })?;
        }
        let mut planner = Planner {
            stack: &self.stack,
            state: State::clone(state),
            at: timestamp(now),
            planned: Plan {
                stack: self.stack.clone(),
                warnings: self.warnings.clone(),
                options: self.options.clone(),
                at: timestamp(now),
                ..Plan::default()
            },
            renewed: HashSet::new(),
            rollback: self.rollback.as_ref(),
            rights: &self.rights,
            budget,
        };
        planner.remove_services(self)?;
        for spec in &self.networks {
            let planned = planner.network(spec, &self.services);
            planned.map_err(|status| with_object(status, ObjectKind::Network, spec.name()))?;
        }
        for (kind, spec) in &self.files {
            let planned = planner.file(*kind, spec);
            planned.map_err(|status| with_object(status, *kind, spec.name()))?;
        }
        for spec in services::in_order(state, &self.services) {
            let grants = self.grants.get(spec.name()).map_or(&[][..], Vec::as_slice);
            let planned = planner.service(spec, grants);
            planned.map_err(|status| with_object(status, ObjectKind::Service, spec.name()))?;
        }
        for (kind, spec) in &self.files {
            let checked = planner.check_route_secret(*kind, spec.name());
            checked.map_err(|status| with_object(status, *kind, spec.name()))?;
        }
        planner.check_renames(state, self)?;
        planner.renew_others()?;
        planner.remove_others(self)?;
        let (after, mut planned) = (planner.state, planner.planned);
        // Nothing may hold up the rollback of a failed deployment.
        let is_automatic = self.rollback.as_ref().is_some_and(Rollback::is_automatic);
        let is_written =
            |name: &str| !is_automatic && self.services.iter().any(|spec| spec.name() == name);
        let unmet = Needs::of(&after).since(&Needs::of(state), is_written)?;
        planned.warnings.extend(unmet);
        let [old, new] =
            [Arc::clone(state), Arc::new(after.clone())].map(|it| rights::seen(it, &self.rights));
        planned
            .warnings
            .extend(of_deployment(&old, &new, &self.stack));
        let [old, new] = [state, &after].map(|it| Routing::of(it.routes().map(|it| it.1)));
        planned
            .warnings
            .extend(old.lost_rules(&new).into_iter().map(unprotected));
        let services = self
            .services
            .iter()
            .filter_map(|spec| after.service_by_name(spec.name()));
        planned.services = services.map(|service| deployed(&after, service)).collect();
        if self.rollback.is_none() {
            self.prepare_rollback(state, now, &mut planned.changes);
        }
        Ok(planned)
    }

    /// Completes the undo records of this deployment, which `state` precedes.
    fn prepare_rollback(&self, state: &State, now: Duration, changes: &mut Vec<StackChange>) {
        if self.options.rollback_on_failure {
            let unsuccessful = [Running, Failed, Superseded];
            predecessors::take_over(state, &self.stack, &unsuccessful, now, changes);
        } else if !changes.is_empty() {
            // A command goes back one step, unless that is known to have failed.
            predecessors::take_over(state, &self.stack, &[Failed], now, changes);
        }
        // The removal of a stack deletes the data of its secrets at once.
        let keeps_secrets = self.options.rollback_on_failure || !self.services.is_empty();
        for change in changes {
            rollback::prepare(state, change, keeps_secrets);
            change.found_unconverged = predecessors::finds_unconverged(state, change, now);
        }
    }

    /// Whether to remove an object of the stack. An object missing from the Compose file is kept
    /// unless `prune` is set.
    fn should_remove(&self, kind: ObjectKind, name: &str) -> bool {
        let of_networks = || self.networks.iter().any(|spec| spec.name() == name);
        let is_wanted = match kind {
            ObjectKind::Service => self.services.iter().any(|spec| spec.name() == name),
            ObjectKind::Network => of_networks(),
            kind => self
                .files
                .iter()
                .any(|(of, spec)| *of == kind && spec.name() == name),
        };
        let asked = (kind.word().to_owned(), name.to_owned());
        !is_wanted && !self.is_disabled(kind, name) && (self.prune || self.gone.contains(&asked))
    }

    fn is_disabled(&self, kind: ObjectKind, name: &str) -> bool {
        self.disabled
            .iter()
            .any(|it| it.kind() == kind && it.name == name)
    }
}

pub(super) fn check_timeout(timeout: Option<prost_types::Duration>) -> Result<(), Status> {
    let checked = timeout.map(|it| rollout::check_timeout(span(Some(&it), Duration::ZERO)));
    checked
        .transpose()
        .map(drop)
        .map_err(Status::invalid_argument)
}

/// Names the service in an error's message and metadata.
fn of_service(name: &str, status: Status) -> Status {
    let message = format!("service {name}: {}", status.message());
    let status = Status::with_metadata(status.code(), message, status.metadata().clone());
    with_object(status, ObjectKind::Service, name)
}

fn about_service(name: &str, warnings: Vec<String>) -> impl Iterator<Item = String> {
    warnings
        .into_iter()
        .map(move |text| format!("service {name}: {text}"))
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
    rollback: Option<&'a Rollback>,
    rights: &'a Rights,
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
            detail,
            ..StackStep::default()
        });
    }

    /// Records the object's previous spec for a later undo.
    fn record_undo(&mut self, kind: ObjectKind, name: &str, before: Option<Before>) {
        self.planned.changes.push(StackChange {
            name: name.to_owned(),
            kind: kind.word().to_owned(),
            before,
            ..StackChange::default()
        });
    }

    /// Saves the service's mount grants in the latest undo entry.
    fn record_grants(&mut self, old: &Service) {
        if let Some(change) = self.planned.changes.last_mut() {
            change.mount_grants = old.task_grants();
        }
    }

    /// Rejects an object that does not belong to this stack.
    fn check_owner(
        &self,
        kind: ObjectKind,
        name: &str,
        annotations: Option<&Annotations>,
    ) -> Result<(), Status> {
        if belongs(annotations, self.stack) {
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
}

fn belongs(annotations: Option<&Annotations>, stack: &str) -> bool {
    let owner = annotations.and_then(|known| known.labels.get(NAMESPACE));
    owner.is_some_and(|owner| owner == stack)
}

impl Plan {
    /// Converts the plan to its API form, with the IDs that the objects have in `state`.
    pub(super) fn shown(self, state: &State, revision: u64, awaited: u64) -> StackPlan {
        let mut steps = self.steps;
        for step in &mut steps {
            step.id = state.resolve(step.kind(), &step.name).unwrap_or_default();
        }
        StackPlan {
            steps,
            revision,
            awaited,
            at: Some(self.at),
            warnings: self.warnings,
            undoes: self.undoes,
            fingerprint: self.fingerprint,
        }
    }
}
