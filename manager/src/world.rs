//! A cluster in memory for tests of decisions: state, time, agents that do as told.

use std::ops::{Deref, DerefMut};
use std::time::Duration;

use swarm_proto::v1::{
    ContainerSpec, GlobalMode, Node, NodeAvailability, NodeSpec, NodeState, ObjectKind, Placement,
    ReplicatedMode, Service, ServiceMode, StoreAction, Task, TaskState, service_mode,
};
use swarm_store::State;
use swarm_store::testing;

use crate::leader::ActionGroup;
use crate::rehearsal::{Rehearsal, without_trouble};

/// Tasks with this image fail as soon as they start.
pub(crate) const BAD_IMAGE: &str = "bad";
/// What cannot happen while nobody else writes.
const ALONE: &str = "nobody else writes";

pub(crate) struct World {
    rehearsal: Rehearsal,
    /// Agents cannot prepare any task: a port is taken, an image is not there.
    pub(crate) refuses: bool,
}

impl Deref for World {
    type Target = Rehearsal;

    fn deref(&self) -> &Rehearsal {
        &self.rehearsal
    }
}

impl DerefMut for World {
    fn deref_mut(&mut self) -> &mut Rehearsal {
        &mut self.rehearsal
    }
}

impl World {
    /// A cluster with `nodes` READY nodes "n0", "n1" ….
    pub(crate) fn new(nodes: usize) -> Self {
        let mut world = Self {
            rehearsal: Rehearsal::new(State::default(), Duration::from_secs(1_000_000)),
            refuses: false,
        };
        world.write([testing::create(testing::cluster("c"))]);
        for at in 0..nodes {
            world.write([testing::create(testing::node(&format!("n{at}"), ""))]);
        }
        world
    }

    pub(crate) fn write(&mut self, actions: impl IntoIterator<Item = StoreAction>) {
        self.rehearsal.write(actions).expect(ALONE);
    }

    /// Creates a replicated service "s" with these replicas, changed by `change`.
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

    /// The managers decide until there is nothing left to decide.
    pub(crate) fn managers(&mut self) {
        self.rehearsal.managers().expect(ALONE);
    }

    /// One look of the scheduler.
    pub(crate) fn schedule(&mut self) -> Vec<ActionGroup> {
        let Rehearsal {
            state,
            now,
            scheduler,
            ..
        } = &mut self.rehearsal;
        scheduler.decide(state, *now)
    }

    /// What agents do here.
    fn next(&self) -> impl Fn(&Task) -> Option<TaskState> + use<> {
        let refuses = self.refuses;
        move |task| {
            let next = without_trouble(task)?;
            let container = task.spec.as_ref().and_then(|spec| spec.container.as_ref());
            let bad = container.is_some_and(|container| container.image == BAD_IMAGE);
            let wanted = task.desired_state() <= TaskState::Running;
            Some(match task.state() {
                TaskState::Preparing if refuses && wanted => TaskState::Rejected,
                TaskState::Starting if bad && wanted => TaskState::Failed,
                _ => next,
            })
        }
    }

    /// Every agent that is reachable takes its tasks one step further. `true` if any did.
    pub(crate) fn agents(&mut self) -> bool {
        let next = self.next();
        self.rehearsal.agents(&next).expect(ALONE)
    }

    pub(crate) fn report(&mut self, task_id: &str, state: TaskState) {
        self.rehearsal.report(task_id, state).expect(ALONE);
    }

    pub(crate) fn pass_time(&mut self, seconds: u64) {
        self.now += Duration::from_secs(seconds);
    }

    /// Managers and agents, without time passing, until nothing moves.
    pub(crate) fn settle(&mut self) {
        let next = self.next();
        self.rehearsal.settle(&next).expect(ALONE);
    }

    /// Settles again and again while time passes.
    pub(crate) fn settle_for(&mut self, seconds: u64) {
        let next = self.next();
        let span = Duration::from_secs(seconds);
        self.rehearsal.settle_for(span, &next).expect(ALONE);
    }

    /// Tasks of a service, oldest first.
    pub(crate) fn tasks(&self, service: &str) -> Vec<Task> {
        let mut tasks: Vec<Task> = self
            .state
            .tasks_of_service(service)
            .map(|t| Task::clone(t))
            .collect();
        tasks.sort_by_key(|task| (orchestrator_created(task), task.id.clone()));
        tasks
    }

    /// Tasks that run and shall.
    pub(crate) fn running(&self, service: &str) -> Vec<Task> {
        let mut tasks = self.tasks(service);
        tasks.retain(|task| {
            task.state() == TaskState::Running && task.desired_state() == TaskState::Running
        });
        tasks
    }
}

fn orchestrator_created(task: &Task) -> Duration {
    let at = task.meta.as_ref().and_then(|meta| meta.created_at.as_ref());
    at.map_or(Duration::ZERO, crate::clock::since_epoch)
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
