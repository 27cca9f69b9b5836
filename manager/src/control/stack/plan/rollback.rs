//! The rollback of a deployment: it keeps the tasks of the old version, restores the data of secrets
//! if the record still has it, and runs no job.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use prost_types::Timestamp;
use swarm_proto::time::since_epoch;
use swarm_proto::v1::stack_change::Before;
use swarm_proto::v1::{DeployedService, ObjectKind, Service, ServiceSpec, StackChange, TaskState};
use swarm_store::{State, files_of};

use crate::deployments::records;
use crate::deployments::services::unused_counter;
use crate::orchestrator::convergence::runs_once;
use crate::orchestrator::rollback::{self, Obstacle};
use crate::orchestrator::view::{created_at, is_live};
use crate::volumes::overlap::common_data;

/// Maximum number of stale tasks that a service lists. With more, all of its tasks are replaced.
const STALE_MAX: usize = 1000;

/// Adds to an undo record what a rollback needs besides the spec. `state` precedes the deployment.
pub(super) fn prepare(state: &State, change: &mut StackChange, keeps_secrets: bool) {
    if let Some((id, _)) = find(state, change).filter(|_| change.before.is_some()) {
        change.id = id;
    }
    match &mut change.before {
        // A change that was taken over describes an earlier version than the one in `state`.
        _ if change.made_at.is_some() => {}
        Some(Before::Service(spec)) => {
            let old = state.service(&change.id);
            change.runs_once = spec.is_job() || old.is_some_and(|old| runs_once(state, old));
        }
        Some(Before::Secret(spec)) if keeps_secrets => {
            if let Some(old) = state.file(ObjectKind::Secret, &change.id) {
                spec.data.clone_from(&old.data);
            }
        }
        _ => {}
    }
}

/// Returns the ID and version of the object that has the kind and name of `change`.
fn find(state: &State, change: &StackChange) -> Option<(String, u64)> {
    use ObjectKind::{Config, Network, Secret};
    let kind = [Config, Network, Secret]
        .into_iter()
        .find(|kind| kind.word() == change.kind);
    let id = state
        .resolve(kind.unwrap_or(ObjectKind::Service), &change.name)
        .ok()?;
    let (name, version) = match kind {
        Some(Config) => state.config(&id).map(|it| (it.name(), it.version())),
        Some(Secret) => state.secret(&id).map(|it| (it.name(), it.version())),
        Some(_) => state.network(&id).map(|it| (it.name(), it.version())),
        None => state.service(&id).map(|it| (it.name(), it.version())),
    }?;
    (name == change.name).then_some((id, version))
}

/// Whether a recorded deployment or rollback has written the service.
fn was_deployed(state: &State, service: &Service) -> bool {
    let mut versions = state.stack_revisions().flat_map(|part| &part.services);
    service.rolled_back || versions.any(|version| version.id == service.id)
}

/// Whether the change has removed a secret whose data the record no longer has.
fn is_lost_secret(state: &State, change: &StackChange) -> bool {
    matches!(&change.before, Some(Before::Secret(spec)) if spec.data.is_empty())
        && find(state, change).is_none()
}

/// Returns the kinds and names of the objects that a recorded spec refers to.
fn references(spec: &ServiceSpec) -> Vec<(ObjectKind, &str)> {
    let networks = spec.task.iter().flat_map(|task| &task.networks);
    let mut all: Vec<_> = networks
        .map(|it| (ObjectKind::Network, it.target.as_str()))
        .collect();
    for kind in [ObjectKind::Secret, ObjectKind::Config] {
        let files = spec
            .container()
            .into_iter()
            .flat_map(|it| files_of(it, kind));
        all.extend(files.map(|file| (kind, file.name.as_str())));
    }
    let of_routes = spec.routes().iter().flat_map(|route| route.secrets());
    all.extend(of_routes.map(|name| (ObjectKind::Secret, name)));
    all
}

/// What has started a rollback.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Trigger {
    /// A user's command. As the latest request, it also reverts later changes of the same objects.
    Command,
    /// The failure of the deployment. What users have changed since stays.
    Failure,
}

/// The rollback of one deployment.
#[derive(Clone, Debug)]
pub(super) struct Rollback {
    trigger: Trigger,
    number: u64,
    /// The store index at which the deployment was written.
    index: u64,
    /// The time of the earliest change to revert.
    began: Duration,
    /// The services as the deployment left them, by name.
    services: BTreeMap<String, DeployedService>,
    /// The undo records, by kind and name.
    changes: BTreeMap<(String, String), StackChange>,
}

impl Rollback {
    /// Describes the rollback of the deployment `number`, which reverts `changes`.
    pub(super) fn of(
        state: &State,
        stack: &str,
        number: u64,
        changes: Vec<StackChange>,
        trigger: Trigger,
    ) -> Self {
        let parts = records::parts(state, stack, number);
        let made_at = parts.first().and_then(|head| head.meta?.created_at);
        let services = parts.iter().flat_map(|part| &part.services);
        Self {
            trigger,
            number,
            index: parts.first().map_or(0, |head| head.version()),
            began: changes
                .iter()
                .filter_map(|it| it.made_at)
                .chain(made_at)
                .map(|at| since_epoch(&at))
                .min()
                .unwrap_or_default(),
            services: services.map(|it| (it.name.clone(), it.clone())).collect(),
            changes: changes
                .into_iter()
                .map(|it| ((it.kind.clone(), it.name.clone()), it))
                .collect(),
        }
    }

    pub(super) fn is_automatic(&self) -> bool {
        self.trigger == Trigger::Failure
    }

    /// Returns the changes to revert, and notes about what is left as it is.
    pub(super) fn select(&self, state: &State) -> (Vec<&StackChange>, Vec<String>) {
        let (mut reverted, mut notes) = (Vec::new(), Vec::new());
        for change in self.changes.values() {
            let StackChange { kind, name, .. } = change;
            if self.was_changed_later(state, change) {
                notes.push(format!("{kind} {name} keeps a later change"));
                continue;
            }
            if let Some(successor) = self.kept_successor(state, change) {
                notes.push(format!(
                    "service {name} stays removed, because {successor} writes to its data"
                ));
                continue;
            }
            if is_lost_secret(state, change) {
                notes.push(format!(
                    "secret {name} stays removed: its data is not retained"
                ));
                continue;
            }
            if self.is_mid_run(state, change) {
                notes.push(format!("the running task of {name} is left to finish"));
                // Removing a service that the deployment has created would stop the task.
                if change.before.is_none() {
                    continue;
                }
            }
            reverted.push(change);
        }
        (reverted, notes)
    }

    /// Fails if a service to restore needs an object that neither exists nor is restored with it, or if
    /// another service has its name now.
    pub(super) fn check_target(&self, state: &State) -> Result<(), Obstacle> {
        let (reverted, _) = self.select(state);
        let mut missing = BTreeSet::new();
        for change in &reverted {
            let Some(Before::Service(spec)) = &change.before else {
                continue;
            };
            let is_recreated = |now: &Arc<Service>| {
                !change.id.is_empty() && now.id != change.id && !was_deployed(state, now)
            };
            if self.deployed(change).is_none()
                && state
                    .service_by_name(&change.name)
                    .is_some_and(is_recreated)
            {
                return Err(Obstacle::Recreated(change.name.clone()));
            }
            for (kind, name) in references(spec) {
                let is_restored = reverted
                    .iter()
                    .any(|it| it.kind == kind.word() && it.name == name && it.before.is_some());
                if !is_restored && state.resolve(kind, name).is_err() {
                    missing.insert(format!("{} {name}", kind.word()));
                }
            }
            missing.extend(rollback::missing_image(state, spec));
        }
        if missing.is_empty() {
            return Ok(());
        }
        Err(Obstacle::Missing(missing.into_iter().collect()))
    }

    fn deployed(&self, change: &StackChange) -> Option<&DeployedService> {
        self.services
            .get(&change.name)
            .filter(|_| change.kind == ObjectKind::Service.word())
    }

    fn was_changed_later(&self, state: &State, change: &StackChange) -> bool {
        if self.trigger == Trigger::Command {
            return false;
        }
        match self.deployed(change) {
            Some(deployed) => state
                .service(&deployed.id)
                .is_none_or(|now| deployed.is_superseded(now)),
            None => find(state, change).is_some_and(|(id, version)| {
                version > self.index && !state.network(&id).is_some_and(|network| network.removing)
            }),
        }
    }

    /// Returns a service that the deployment has created on the data of a pruned one, and that stays.
    fn kept_successor(&self, state: &State, pruned: &StackChange) -> Option<&str> {
        let (Some(Before::Service(old)), None) =
            (&pruned.before, state.service_by_name(&pruned.name))
        else {
            return None;
        };
        let mut created = self
            .changes
            .values()
            .filter(|it| it.before.is_none() && self.deployed(it).is_some());
        let found = created.find(|change| {
            let new = state
                .service_by_name(&change.name)
                .and_then(|it| it.spec.as_ref());
            self.was_changed_later(state, change)
                && new.is_some_and(|new| common_data(old, new).is_some())
        });
        found.map(|change| &*change.name)
    }

    fn is_mid_run(&self, state: &State, change: &StackChange) -> bool {
        let once = self
            .deployed(change)
            .filter(|it| it.must_complete || change.runs_once);
        once.is_some_and(|deployed| {
            state
                .tasks_of_service(&deployed.id)
                .any(|task| is_live(task) && task.state() >= TaskState::Starting)
        })
    }

    fn change(&self, kind: ObjectKind, name: &str) -> Option<&StackChange> {
        self.changes.get(&(kind.word().to_owned(), name.to_owned()))
    }

    /// Returns the ID that a pruned object had, by which the old tasks refer to it.
    pub(super) fn former_id(&self, kind: ObjectKind, name: &str) -> Option<String> {
        self.change(kind, name)
            .map(|change| change.id.clone())
            .filter(|id| !id.is_empty())
    }

    fn ran_once(&self, name: &str) -> bool {
        self.change(ObjectKind::Service, name)
            .is_some_and(|change| change.runs_once)
    }

    /// Adapts the `spec` to restore to what has happened to the service since. Its `force_update`
    /// counter, and so the old tasks, stay if possible. Returns those that may have the wrong data.
    pub(super) fn adapt(
        &self,
        state: &State,
        service: &Service,
        spec: &mut ServiceSpec,
        restores_files: bool,
    ) -> Vec<String> {
        let Some(current) = &service.spec else {
            return Vec::new();
        };
        let deployed = self.services.get(service.name());
        if self.is_automatic() && deployed.is_some_and(|it| it.mode != current.mode) {
            spec.mode = current.mode;
        }
        let counter = spec.force_update();
        let old_tasks: Vec<_> = state
            .tasks_of_service(&service.id)
            .filter(|task| is_live(task) && task.spec.iter().any(|it| it.force_update == counter))
            .collect();
        if old_tasks.is_empty() && !restores_files {
            // No task is replaced only to get the same data again.
            spec.task.get_or_insert_default().force_update = current.force_update();
            return Vec::new();
        }
        let stale: Vec<String> = old_tasks
            .into_iter()
            .filter(|task| {
                (restores_files && created_at(task) >= self.began)
                    || service.stale_tasks.contains(&task.id)
            })
            .map(|task| task.id.clone())
            .collect();
        // A service that has already rolled itself back needs a change to begin another update.
        let limit = if current.force_update() == counter {
            0
        } else {
            STALE_MAX
        };
        let was_forced_later = self.is_automatic()
            && deployed.is_some_and(|it| current.force_update() > it.force_update);
        if stale.len() > limit || was_forced_later {
            spec.task.get_or_insert_default().force_update = unused_counter(service);
            return Vec::new();
        }
        stale
    }

    /// Marks the service `new`, which replaces `old`, as restored.
    pub(super) fn mark(
        &self,
        state: &State,
        old: Option<&Service>,
        new: &mut Service,
        at: Timestamp,
    ) {
        // Scaling back is no new version. Without a record, a client would see a failed update.
        if old.is_some_and(|old| old.revision == new.revision) {
            return;
        }
        let ran_once = self.ran_once(new.name());
        rollback::mark(state, old, new, ran_once, at);
        if self.is_automatic() && !ran_once && !new.is_job() && !new.is_dormant() {
            let cause = format!("rolled back with deployment {} of its stack", self.number);
            new.update_status = Some(rollback::status_after_failure(cause));
        }
    }
}
