//! What distinguishes the automatic rollback of a deployment from an undo: it keeps later changes
//! and the tasks of the old version, restores the data of secrets, and runs no job.

use std::collections::BTreeMap;
use std::time::Duration;

use prost_types::Timestamp;
use swarm_proto::replace::concerns_tasks;
use swarm_proto::time::since_epoch;
use swarm_proto::v1::stack_change::Before;
use swarm_proto::v1::{
    DeployedService, ObjectKind, Service, ServiceSpec, StackChange, StackRevision, TaskState,
    UpdateState, UpdateStatus,
};
use swarm_store::State;

use crate::deployments::records;
use crate::deployments::services::{runs_once, unused_counter};
use crate::orchestrator::view::{created_at, is_live};
use crate::volumes::overlap::common_data;

/// Maximum number of stale tasks that a service lists. With more, all of its tasks are replaced.
const STALE_MAX: usize = 1000;

/// Adds to an undo record what only a rollback needs. `state` precedes the deployment.
pub(super) fn prepare(state: &State, change: &mut StackChange) {
    if let Some((id, _)) = find(state, change) {
        change.id = id;
    }
    match &mut change.before {
        Some(Before::Service(spec)) => {
            change.runs_once |= spec.is_job();
            change.runs_once |= state
                .service(&change.id)
                .is_some_and(|old| runs_once(state, old));
        }
        Some(Before::Secret(spec)) if change.made_at.is_none() => {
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

/// The rollback of one running deployment.
#[derive(Clone, Debug)]
pub(super) struct Rollback {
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
    pub(super) fn of(state: &State, head: &StackRevision) -> Self {
        let parts = records::parts(state, &head.stack, head.number);
        let services = parts.iter().flat_map(|part| &part.services);
        let changes = parts.iter().flat_map(|part| &part.changes);
        Self {
            number: head.number,
            index: head.version(),
            began: changes
                .clone()
                .filter_map(|it| it.made_at.as_ref())
                .map(since_epoch)
                .fold(records::since(head), Duration::min),
            services: services.map(|it| (it.name.clone(), it.clone())).collect(),
            changes: changes
                .map(|it| ((it.kind.clone(), it.name.clone()), it.clone()))
                .collect(),
        }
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

    fn deployed(&self, change: &StackChange) -> Option<&DeployedService> {
        self.services
            .get(&change.name)
            .filter(|_| change.kind == ObjectKind::Service.word())
    }

    fn was_changed_later(&self, state: &State, change: &StackChange) -> bool {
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

    fn runs_once(&self, name: &str) -> bool {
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
        let (Some(deployed), Some(current)) = (self.services.get(service.name()), &service.spec)
        else {
            return Vec::new();
        };
        if current.mode != deployed.mode {
            spec.mode = current.mode;
        }
        let counter = spec.force_update();
        let stale: Vec<String> = state
            .tasks_of_service(&service.id)
            .filter(|task| is_live(task) && task.spec.iter().any(|it| it.force_update == counter))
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
        if stale.len() > limit || current.force_update() > deployed.force_update {
            spec.task.get_or_insert_default().force_update = unused_counter(service);
            return Vec::new();
        }
        stale
    }

    /// Marks the service `new`, which replaces `old`, as restored.
    pub(super) fn mark(&self, old: Option<&Service>, new: &mut Service, at: Timestamp) {
        // Scaling back is no new version.
        if old.is_some_and(|old| old.revision == new.revision) {
            return;
        }
        new.rolled_back = true;
        if !self.runs_once(new.name()) {
            let message = format!("rolled back with deployment {} of its stack", self.number);
            new.update_status = Some(UpdateStatus {
                state: UpdateState::RollbackStarted.into(),
                rollback_cause: message.clone(),
                message,
                ..UpdateStatus::default()
            });
            return;
        }
        let specs = old.and_then(|old| old.spec.as_ref()).zip(new.spec.as_ref());
        if specs.is_none_or(|(old, new)| concerns_tasks(old, new)) {
            new.restored_revision = new.revision;
            new.update_status = None;
        }
        if new.is_dormant() {
            new.runs.iter_mut().for_each(|run| run.replace(Some(at)));
        }
    }
}
