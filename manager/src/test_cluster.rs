//! Test fixture: an in-memory cluster with simulated time and agents.

pub(crate) mod volumes;

use std::ops::{Deref, DerefMut};
use std::time::Duration;

use swarm_proto::task_model::is_wanted;
use swarm_proto::v1::store_action::Action;
use swarm_proto::v1::{
    AssessServicesRequest, AssessServicesResponse, AssessedService, ContainerSpec, GlobalMode,
    Node, NodeAvailability, NodeSpec, NodeState, ObjectKind, Placement, ReplicatedMode, Service,
    ServiceMode, StoreAction, Task, TaskState, TaskStatus, TaskStatusUpdate, service_mode,
};
use swarm_store::{State, testing};

use crate::dry_run::{DryRun, healthy_agent};
use crate::leader::ActionGroup;

/// Tasks with this image fail as soon as they start.
pub(crate) const BAD_IMAGE: &str = "bad";
/// The `expect` message for writes, which cannot conflict in these tests.
const NO_CONFLICT: &str = "there are no concurrent writes";

pub(crate) struct TestCluster {
    dry_run: DryRun,
    /// Whether agents reject every task while preparing it, as for a port in use or a missing
    /// image.
    pub(crate) rejects_tasks: bool,
}

impl Deref for TestCluster {
    type Target = DryRun;

    fn deref(&self) -> &DryRun {
        &self.dry_run
    }
}

impl DerefMut for TestCluster {
    fn deref_mut(&mut self) -> &mut DryRun {
        &mut self.dry_run
    }
}

impl TestCluster {
    /// Creates a cluster with `nodes` READY nodes "n0", "n1" ….
    pub(crate) fn new(nodes: usize) -> Self {
        let first = testing::transaction([testing::create(testing::cluster("c"))]);
        let state = State::default().apply(1, &first).expect(NO_CONFLICT).state;
        let mut world = Self {
            dry_run: DryRun::new(state, Duration::from_secs(1_000_000)),
            rejects_tasks: false,
        };
        for at in 0..nodes {
            world.write([testing::create(testing::node(&format!("n{at}"), ""))]);
        }
        world
    }

    /// Like [`Self::new`], with nodes that report this release's feature level.
    pub(crate) fn upgraded(nodes: usize) -> Self {
        let mut world = Self::new(nodes);
        for at in 0..nodes {
            world.change_node(&format!("n{at}"), |node| {
                node.description.get_or_insert_default().feature_level = swarm_proto::level::LEVEL;
            });
        }
        world
    }

    pub(crate) fn write(&mut self, actions: impl IntoIterator<Item = StoreAction>) {
        self.dry_run.write(actions).expect(NO_CONFLICT);
    }

    /// Creates a replicated service, after applying `change` to it.
    pub(crate) fn service(&mut self, id: &str, replicas: u64, change: impl FnOnce(&mut Service)) {
        let mut service = testing::service(id, id, &[]);
        let spec = service.spec.as_mut().unwrap();
        spec.mode = replicated(replicas);
        spec.task.as_mut().unwrap().container = Some(ContainerSpec {
            image: "v1".into(),
            ..ContainerSpec::default()
        });
        change(&mut service);
        self.write([testing::create(service)]);
    }

    pub(crate) fn change_service(&mut self, id: &str, change: impl FnOnce(&mut Service)) {
        let mut service = Service::clone(self.state.service(id).unwrap());
        change(&mut service);
        self.write([testing::update(service)]);
    }

    pub(crate) fn scale(&mut self, id: &str, replicas: u64) {
        self.change_service(id, |service| {
            service.spec.as_mut().unwrap().mode = replicated(replicas);
        });
    }

    pub(crate) fn set_image(&mut self, id: &str, image: &str) {
        self.change_service(id, |service| {
            container(service).image = image.into();
        });
    }

    pub(crate) fn change_node(&mut self, id: &str, change: impl FnOnce(&mut Node)) {
        let mut node = Node::clone(self.state.node(id).unwrap());
        change(&mut node);
        self.write([testing::update(node)]);
    }

    pub(crate) fn set_availability(&mut self, id: &str, availability: NodeAvailability) {
        self.change_node(id, |node| {
            let spec = node.spec.get_or_insert_with(NodeSpec::default);
            spec.availability = availability.into();
        });
    }

    pub(crate) fn set_label(&mut self, id: &str, name: &str, value: &str) {
        self.change_node(id, |node| {
            let spec = node.spec.get_or_insert_with(NodeSpec::default);
            let annotations = spec.annotations.get_or_insert_default();
            annotations.labels.insert(name.into(), value.into());
        });
    }

    pub(crate) fn set_node_state(&mut self, id: &str, state: NodeState) {
        self.write([testing::observe(id, state)]);
    }

    pub(crate) fn remove_node(&mut self, id: &str) {
        self.write([testing::remove(ObjectKind::Node, id)]);
    }

    pub(crate) fn remove_service(&mut self, id: &str) {
        self.write([testing::remove(ObjectKind::Service, id)]);
    }

    /// Runs the orchestrator and scheduler until they are idle.
    pub(crate) fn managers(&mut self) {
        self.dry_run.run_managers().expect(NO_CONFLICT);
    }

    /// Runs one scheduler pass.
    pub(crate) fn schedule(&mut self) -> Vec<ActionGroup> {
        let DryRun {
            state,
            now,
            scheduler,
            ..
        } = &mut self.dry_run;
        scheduler.decide(state, *now)
    }

    /// Returns the simulated agent.
    fn next(&self) -> impl Fn(&Task) -> Option<TaskState> + use<> {
        let rejects_tasks = self.rejects_tasks;
        move |task| {
            // Each test decides how its hooks end.
            let next = healthy_agent(task).filter(|next| *next != TaskState::Complete)?;
            let container = task.spec.as_ref().and_then(|spec| spec.container.as_ref());
            let bad = container.is_some_and(|container| container.image == BAD_IMAGE);
            let wanted = is_wanted(task);
            Some(match task.state() {
                TaskState::Preparing if rejects_tasks && wanted => TaskState::Rejected,
                TaskState::Starting if bad && wanted => TaskState::Failed,
                _ => next,
            })
        }
    }

    /// Advances the tasks of every ready node by one step. Returns whether any task advanced.
    pub(crate) fn agents(&mut self) -> bool {
        let next = self.next();
        self.dry_run.step_agents(&next).expect(NO_CONFLICT)
    }

    pub(crate) fn report(&mut self, task_id: &str, state: TaskState) {
        self.dry_run.report(task_id, state).expect(NO_CONFLICT);
    }

    /// Reports the task as running and healthy, with other details, and runs the managers.
    pub(crate) fn observe(&mut self, task_id: &str, change: impl FnOnce(&mut TaskStatus)) {
        let mut status = self.state.task(task_id).unwrap().status.clone().unwrap();
        status.set_state(TaskState::Running);
        (status.healthy, status.order) = (true, status.order + 1);
        change(&mut status);
        let (task_id, status) = (task_id.to_owned(), Some(status));
        self.write([Action::TaskStatus(TaskStatusUpdate { task_id, status }).into()]);
        self.managers();
    }

    /// Returns what a command that has been waiting for the service is told.
    pub(crate) fn assess(&self, service: &str) -> AssessServicesResponse {
        let request = AssessServicesRequest {
            services: vec![AssessedService {
                r#ref: service.to_owned(),
                ..AssessedService::default()
            }],
            any_version: false,
            since: Some(Default::default()),
        };
        swarm_proto::rollout::judge(&request, self.state(), self.now, |_| true)
    }

    /// Begins a rolling drain of the node.
    pub(crate) fn drain(&mut self, id: &str) {
        self.change_node(id, |node| {
            let spec = node.spec.get_or_insert_default();
            spec.set_availability(NodeAvailability::Drain);
            spec.rolling_drain = true;
        });
    }

    pub(crate) fn pass_time(&mut self, seconds: u64) {
        self.now += Duration::from_secs(seconds);
    }

    /// Runs managers and agents until nothing changes, without advancing the time.
    pub(crate) fn settle(&mut self) {
        let next = self.next();
        self.dry_run.settle(&next).expect(NO_CONFLICT);
    }

    /// Advances the time, settling at each timer.
    pub(crate) fn settle_for(&mut self, seconds: u64) {
        let next = self.next();
        let span = Duration::from_secs(seconds);
        self.dry_run.settle_for(span, &next).expect(NO_CONFLICT);
    }

    /// Returns the tasks of a service, oldest first.
    pub(crate) fn tasks(&self, service: &str) -> Vec<Task> {
        let mut tasks: Vec<Task> = self
            .state
            .tasks_of_service(service)
            .map(|t| Task::clone(t))
            .collect();
        tasks.sort_by_key(|task| (orchestrator_created(task), task.id.clone()));
        tasks
    }

    /// Returns the tasks whose observed and desired states are both running, except stranded ones.
    pub(crate) fn running(&self, service: &str) -> Vec<Task> {
        let mut tasks = self.tasks(service);
        tasks.retain(|task| {
            task.state() == TaskState::Running
                && task.desired_state() == TaskState::Running
                && !task.phase().is_stranded()
        });
        tasks
    }
}

fn orchestrator_created(task: &Task) -> Duration {
    let at = task.meta.as_ref().and_then(|meta| meta.created_at.as_ref());
    at.map_or(Duration::ZERO, swarm_proto::time::since_epoch)
}

pub(crate) fn container(service: &mut Service) -> &mut ContainerSpec {
    task_spec(service).container.get_or_insert_default()
}

pub(crate) fn task_spec(service: &mut Service) -> &mut swarm_proto::v1::TaskSpec {
    let spec = service.spec.get_or_insert_default();
    spec.task.get_or_insert_default()
}

pub(crate) fn placement(service: &mut Service) -> &mut Placement {
    task_spec(service).placement.get_or_insert_default()
}

pub(crate) fn replicated(replicas: u64) -> Option<ServiceMode> {
    Some(ServiceMode {
        mode: Some(service_mode::Mode::Replicated(ReplicatedMode {
            replicas: Some(replicas),
            autoscale: None,
        })),
    })
}

pub(crate) fn global() -> Option<ServiceMode> {
    Some(ServiceMode {
        mode: Some(service_mode::Mode::Global(GlobalMode {})),
    })
}
