//! Tracks the services of a deployment and their tasks from watch events. No I/O.

use std::collections::BTreeMap;
use std::time::Duration;

use swarm_proto::replace::is_up_to_date;
use swarm_proto::rollout::{Assessment, Objects};
use swarm_proto::task_model::fills_slot;
use swarm_proto::time::since_epoch;
use swarm_proto::v1::object::Object;
use swarm_proto::v1::{
    DeployedService, Meta, ObjectKind, Service, StackAction, StackPlan, StackStep, Task, TaskState,
    WatchAction, WatchMessage,
};

#[derive(Debug, Default)]
pub(super) struct Tracker {
    wanted: Vec<DeployedService>,
    services: BTreeMap<String, Service>,
    /// The tasks, by service ID and their own ID.
    tasks: BTreeMap<String, BTreeMap<String, Task>>,
    has_snapshot: bool,
    is_rolling_back: bool,
    /// A lower bound of the managers' time at the start of the wait. This host's clock may differ.
    epoch: Duration,
}

impl Tracker {
    /// Tracks the services of `plan`, given the stack's services, by ID, before and after it.
    pub(super) fn new(
        plan: &StackPlan,
        before: &BTreeMap<String, Service>,
        after: BTreeMap<String, Service>,
    ) -> Self {
        let version = |step: &StackStep| {
            let Some(service) = after.get(&step.id) else {
                return DeployedService {
                    id: step.id.clone(),
                    name: step.name.clone(),
                    ..DeployedService::default()
                };
            };
            let mut deployed = DeployedService::of(service, after.values());
            // An update can fail and be rolled back before the service is first read. That takes
            // two versions, whereas `stack rollback` takes one.
            let is_newer = before
                .get(&step.id)
                .is_some_and(|old| old.revision + 1 < service.revision);
            deployed.revision -= u64::from(service.rolled_back && is_newer);
            deployed
        };
        let wanted: Vec<DeployedService> = plan
            .steps
            .iter()
            .filter(|step| is_awaited(step))
            .map(version)
            .collect();
        Self {
            tasks: wanted
                .iter()
                .map(|it| (it.id.clone(), BTreeMap::new()))
                .collect(),
            wanted,
            epoch: plan.at.as_ref().map_or(Duration::ZERO, since_epoch),
            services: after,
            ..Self::default()
        }
    }

    pub(super) fn ids(&self) -> Vec<String> {
        self.tasks.keys().cloned().collect()
    }

    pub(super) fn services(&self) -> impl Iterator<Item = &Service> {
        self.services.values()
    }

    /// Returns the managers' time, `elapsed` after the start of the wait.
    pub(super) fn now(&self, elapsed: Duration) -> Duration {
        self.epoch.saturating_add(elapsed)
    }

    /// Assesses the services against their current specs from now on.
    pub(super) fn follow_rollback(&mut self) {
        self.is_rolling_back = true;
    }

    /// Applies a message of the watch. `None` announces a new snapshot.
    pub(super) fn take(&mut self, message: Option<WatchMessage>, elapsed: Duration) {
        let Some(message) = message else {
            self.has_snapshot = false;
            self.services.clear();
            self.tasks.values_mut().for_each(BTreeMap::clear);
            return;
        };
        self.has_snapshot |= message.snapshot_done;
        for event in message.events {
            let exists = event.action() != WatchAction::Remove;
            match event.object.and_then(|it| it.object) {
                Some(Object::Service(service)) if self.tasks.contains_key(&service.id) => {
                    self.observe_time(service.meta, elapsed);
                    set(
                        &mut self.services,
                        service.id.clone(),
                        exists.then_some(service),
                    );
                }
                Some(Object::Task(task)) => {
                    self.observe_time(task.meta, elapsed);
                    if let Some(tasks) = self.tasks.get_mut(&task.service_id) {
                        set(tasks, task.id.clone(), exists.then_some(task));
                    }
                }
                _ => {}
            }
        }
    }

    fn observe_time(&mut self, meta: Option<Meta>, elapsed: Duration) {
        if let Some(at) = meta.and_then(|meta| meta.updated_at) {
            self.epoch = self.epoch.max(since_epoch(&at).saturating_sub(elapsed));
        }
    }

    /// Assesses each service, in the order of the plan; `None` until the snapshot is complete.
    pub(super) fn assess(&self, elapsed: Duration) -> Option<Vec<Assessment>> {
        let one = |wanted: &DeployedService| {
            let service = self.services.get(&wanted.id);
            let revision = match service {
                Some(it) if self.is_rolling_back => it.revision,
                // The stack's rollback can follow the service's own, and arrive before its record.
                Some(it) if it.rolled_back && it.revision > wanted.revision => it.revision - 1,
                _ => wanted.revision,
            };
            let wanted = DeployedService {
                revision,
                // A rollback may restore another number of replicas.
                mode: wanted
                    .mode
                    .filter(|_| !self.is_rolling_back && !service.is_some_and(|it| it.rolled_back)),
                ..wanted.clone()
            };
            wanted.assess(self, self.now(elapsed))
        };
        self.has_snapshot
            .then(|| self.wanted.iter().map(one).collect())
    }

    /// Returns the up-to-date tasks that should run or belong to a job.
    pub(super) fn current_tasks(&self) -> impl Iterator<Item = &Task> {
        self.tasks
            .values()
            .flat_map(BTreeMap::values)
            .filter(|task| {
                (fills_slot(task) || task.run > 0)
                    && self
                        .services
                        .get(&task.service_id)
                        .is_some_and(|service| is_up_to_date(task, service))
            })
    }

    pub(super) fn has_failed(&self, task_id: &str) -> bool {
        !task_id.is_empty()
            && self
                .tasks
                .values()
                .filter_map(|tasks| tasks.get(task_id))
                .any(|task| task.state() == TaskState::Failed)
    }
}

impl Objects for Tracker {
    fn all_services(&self) -> Vec<&Service> {
        self.services().collect()
    }

    fn tasks_of(&self, service_id: &str) -> Vec<&Task> {
        self.tasks
            .get(service_id)
            .into_iter()
            .flat_map(BTreeMap::values)
            .collect()
    }

    fn find_service(&self, id: &str) -> Option<&Service> {
        self.services.get(id)
    }
}

/// Whether the step is about a service of the file. A kept one with a detail is not in the file.
fn is_awaited(step: &StackStep) -> bool {
    step.kind() == ObjectKind::Service
        && match step.action() {
            StackAction::Create | StackAction::Update => true,
            StackAction::Keep => step.detail.is_empty(),
            StackAction::Remove => false,
        }
}

fn set<T>(objects: &mut BTreeMap<String, T>, id: String, object: Option<T>) {
    match object {
        Some(object) => objects.insert(id, object),
        None => objects.remove(&id),
    };
}

#[cfg(test)]
mod tests {
    use swarm_proto::rollout::Phase;
    use swarm_proto::v1::ServiceSpec;

    use super::*;

    /// See <https://github.com/sudo-bmitch/docker-stack-wait/issues/1>.
    #[test]
    fn without_a_record_only_the_rollback_of_this_deployment_is_a_failure() {
        let rolled_back = |revision| {
            let mut spec = ServiceSpec::default();
            spec.replicate(0, None);
            let service = Service {
                id: "s".to_owned(),
                spec: Some(spec),
                revision,
                rolled_back: true,
                ..Service::default()
            };
            BTreeMap::from([("s".to_owned(), service)])
        };
        for (action, after, phase) in [
            (StackAction::Keep, 3, Phase::Done),
            (StackAction::Update, 4, Phase::Done),
            (StackAction::Update, 5, Phase::Failed),
        ] {
            let step = StackStep {
                id: "s".to_owned(),
                kind: ObjectKind::Service.into(),
                action: action.into(),
                ..StackStep::default()
            };
            let plan = StackPlan {
                steps: vec![step],
                ..StackPlan::default()
            };
            let mut tracker = Tracker::new(&plan, &rolled_back(3), rolled_back(after));
            let elapsed = Duration::from_secs(60);
            assert!(tracker.assess(elapsed).is_none());
            tracker.take(
                Some(WatchMessage {
                    snapshot_done: true,
                    ..WatchMessage::default()
                }),
                elapsed,
            );
            assert_eq!(tracker.assess(elapsed).unwrap()[0].phase, phase);
        }
    }
}
